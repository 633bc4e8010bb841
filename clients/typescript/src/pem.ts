import { X509Certificate } from "node:crypto";
import { InvalidArgumentError } from "./errors.js";
import { check } from "./options.js";

const BEGIN = "-----BEGIN ";
const END = "-----END ";
const DASHES = "-----";
const BLANKS = /[ \t\f]/g;
const COMMENTS = /^(?:\xef\xbb\xbf)?[ \t\f]*#.*/gm;
/** An END line or a certificate's Base64, which belong inside a section. */
const REMAINS = /-----END |MII[A-Za-z0-9+/]{57}/;
const CERTIFICATE_LABEL = /^(?:PKCS7$|(?!.*REQUEST).*CERT)/i;

/** Returns all the certificates of a PEM file. Node's own reader stops at a damaged one in silence. */
export function parseCertificates(content: Buffer): X509Certificate[] {
  // Latin-1 preserves every byte.
  const text = content.toString("latin1").replaceAll("\r", "\n");
  check(
    !content.includes(0),
    "the file has DER or UTF-16 data; it must be PEM in UTF-8 " +
      "(`openssl x509 -inform der` converts DER)",
  );
  const [preamble = "", ...sections] = text.replace(COMMENTS, "").split(BEGIN);
  check(!REMAINS.test(preamble), "PEM section 1 lacks its BEGIN line");
  const certificates = sections.flatMap(
    (section, index) => parseSection(section, `PEM section ${index + 1}`) ?? [],
  );
  check(certificates.length > 0, "the file has no PEM certificate");
  return certificates;
}

/** Parses the text from one `BEGIN` to the next. A key or the like has no result. */
function parseSection(section: string, name: string): X509Certificate | undefined {
  const [start = "", end, surplusEnd] = section.split(END, 3);
  const [label = ""] = start.split(DASHES, 1);
  check(
    end?.startsWith(label + DASHES) && !label.includes("\n"),
    `${name} lacks its BEGIN or END line`,
  );
  check(
    surplusEnd === undefined && !REMAINS.test(end ?? ""),
    `${name} is followed by a section that lacks its BEGIN line`,
  );
  check(
    label === "CERTIFICATE" || !CERTIFICATE_LABEL.test(label),
    `${name} is not a plain CERTIFICATE; ` +
      "convert it with `openssl x509` or `openssl pkcs7 -print_certs`",
  );
  if (label !== "CERTIFICATE") return undefined;
  return parseDer(decodeBody(start.slice(label.length + DASHES.length), name), name);
}

function decodeBody(body: string, name: string): Buffer {
  const lines = body.replace(BLANKS, "").split("\n");
  check(
    lines[0] === "" && lines.at(-1) === "",
    `${name} has lost its line breaks; BEGIN and END need lines of their own`,
  );
  const base64 = lines.join("");
  // Node's decoder skips invalid characters.
  check(
    base64.length % 4 === 0 && !/[^A-Za-z0-9+/]/.test(base64.replace(/==?$/, "")),
    `${name} has invalid Base64`,
  );
  return Buffer.from(base64, "base64");
}

function parseDer(der: Buffer, name: string): X509Certificate {
  try {
    const certificate = new X509Certificate(der);
    // Node ignores any bytes after the certificate.
    if (certificate.raw.length === der.length) return certificate;
  } catch {
    // OpenSSL's message would only confuse.
  }
  throw new InvalidArgumentError(`${name} is not an X.509 certificate`);
}
