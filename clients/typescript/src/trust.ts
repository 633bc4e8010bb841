import { X509Certificate } from "node:crypto";
import { isIP } from "node:net";
import { type ConnectionOptions, createSecureContext, type PeerCertificate } from "node:tls";
import { InvalidArgumentError } from "./errors.js";

/** Returns the TLS options for a new connection. */
export type TlsSource = () => ConnectionOptions;

/** Uses the application's options as they are. */
export function customTls(options: ConnectionOptions): TlsSource {
  const prepared = withContext(options);
  return () => prepared;
}

/** Trusts each of the `anchors` while it is valid. The application's `options` take precedence. */
export function trusting(anchors: X509Certificate[], options?: ConnectionOptions): TlsSource {
  let cached: { ca: string; prepared: ConnectionOptions } | undefined;
  const source = () => {
    // OpenSSL stops at the first anchor that it finds. If none is valid, its error says why.
    const valid = anchors.filter(isValidNow);
    const ca = (valid.length > 0 ? valid : anchors).join("");
    if (cached?.ca !== ca) {
      const defaults = { allowPartialTrustChain: true, checkServerIdentity };
      cached = { ca, prepared: withContext({ ...defaults, ...options, ca }) };
    }
    return cached.prepared;
  };
  // Report invalid options now, instead of on the first connection.
  source();
  return source;
}

function isValidNow({ validFrom, validTo }: X509Certificate): boolean {
  return Date.parse(validFrom) <= Date.now() && Date.now() <= Date.parse(validTo);
}

/** Unlike Node's own check, this one never uses the common name. */
function checkServerIdentity(host: string, { raw }: PeerCertificate): Error | undefined {
  const certificate = new X509Certificate(raw);
  const match = isIP(host)
    ? certificate.checkIP(host)
    : certificate.checkHost(host, { subject: "never", partialWildcards: false });
  return match ? undefined : new Error(`${host} is not in the certificate's subjectAltName`);
}

/** Parses the certificates once, instead of on every reconnect. */
function withContext(options: ConnectionOptions): ConnectionOptions {
  try {
    return { secureContext: createSecureContext(options), ...options };
  } catch (error) {
    // Node quotes an invalid value, which could be a key or passphrase.
    throw new InvalidArgumentError(`tls: ${(error as Error).message.split(" Received")[0]}`);
  }
}
