import { createHash, createSecretKey, type KeyObject, randomBytes } from "node:crypto";
import { hostname } from "node:os";
import type { ConnectionOptions } from "node:tls";
import { type Endpoint, isLoopback, parseAddress } from "./address.js";
import { readConfigFile } from "./config-file.js";
import type { Hook } from "./events.js";
import { parseFile } from "./file.js";
import * as limits from "./limits.js";
import { check, checkFields, checkRange } from "./options.js";
import { parseCertificates } from "./pem.js";
import { environmentToken, parseToken } from "./token.js";
import { trim, WHITESPACE } from "./trim.js";
import { customTls, type TlsSource, trusting } from "./trust.js";

/** The settings of a {@link Client}. Only `connect` is required for a single node on loopback. */
export interface Config {
  /** The `host:port` of a single node, or of 1 to 16 nodes of a cluster in any order. */
  connect: readonly string[];
  /** The output of `ticketing cluster fingerprint`. Omit it for a single node. */
  identity?: string | undefined;
  /**
   * The client token, which may be omitted only on loopback. Blanks around its lines are ignored,
   * and at least 16 bytes must remain.
   */
  token?: string | Uint8Array | undefined;
  /** The file with the client token, read if there is no `token`. */
  tokenFile?: string | undefined;
  /**
   * Enables TLS, and trusts only the certificates in this PEM file: roots, intermediate CAs or the
   * servers' own. Before Node 20.18 and 22.9, only a self-signed one counts.
   */
  tlsCa?: string | undefined;
  /** Enables TLS with Node's own options. Their `ca` and `secureContext` conflict with `tlsCa`. */
  tls?: ConnectionOptions | undefined;
  /**
   * Lets an acquire keep its place in the queue when its connection or the leader fails. By default
   * such an acquire rejects with {@link IndeterminateError}.
   */
  resume?: boolean | undefined;
  /** The name shown to operators: up to 64 bytes of printable ASCII, by default `host:pid`. */
  name?: string | undefined;
  /** Closes a silent connection that has outstanding requests: 1 s to 1 h, by default 3 s. */
  silenceTimeoutMs?: number | undefined;
  /** The hook for metrics and logs. Without one, connection errors become process warnings. */
  onEvent?: Hook | undefined;
}

const SETTING_TYPES: Record<keyof Config, string> = {
  connect: "array",
  identity: "string",
  token: "string or bytes",
  tokenFile: "string",
  tlsCa: "string",
  tls: "object",
  resume: "boolean",
  name: "string",
  silenceTimeoutMs: "number",
  onEvent: "function",
};

/** The result can contain the token, so it must not reach the application. */
export function loadConfig(path: string, overrides: Partial<Config>): Config {
  checkFields("setting", overrides, SETTING_TYPES);
  const file = readConfigFile(path);
  const { connect = [], identity, token_file: tokenFile, tls_ca: tlsCa, resume } = file;
  const token = overrides.token ?? environmentToken();
  // An undefined override must not turn off TLS, for example.
  const given = Object.entries(overrides).filter(([, value]) => value !== undefined);
  return { connect, identity, token, tokenFile, tlsCa, resume, ...Object.fromEntries(given) };
}

/** A validated config with its defaults. */
export class Settings {
  readonly clientId = randomBytes(16);
  readonly isCluster: boolean;
  readonly seeds: readonly string[];
  readonly fingerprint: Buffer;
  readonly token: KeyObject | undefined;
  readonly onEvent: Hook | undefined;
  readonly tls: TlsSource | undefined;
  readonly resume: boolean;
  readonly name: string;
  readonly silenceTimeoutMs: number;

  constructor(config: Config) {
    checkFields("setting", config, SETTING_TYPES);
    this.isCluster = config.identity !== undefined;
    this.fingerprint = fingerprint(config.identity);
    this.token = readToken(config);
    this.seeds = checkSeeds(config.connect, this.isCluster);
    const endpoints = this.seeds.map((address) => JSON.stringify(this.endpoint(address)));
    check(new Set(endpoints).size === endpoints.length, "an address is listed twice");
    this.tls = readTls(config);
    this.onEvent = config.onEvent;
    this.resume = config.resume ?? false;
    this.name = config.name ?? defaultName();
    check(/^[ -~]*$/.test(this.name), "the name must be printable ASCII");
    checkRange("the name's length", this.name.length, 0, limits.NAME_MAX_BYTES);
    this.silenceTimeoutMs = config.silenceTimeoutMs ?? limits.SILENCE_DEFAULT_MS;
    checkRange(
      "silenceTimeoutMs",
      this.silenceTimeoutMs,
      limits.SILENCE_MIN_MS,
      limits.SILENCE_MAX_MS,
    );
  }

  /** Checks a configured or advertised address. */
  endpoint(address: string): Endpoint {
    const server = parseAddress(address);
    check(
      this.token || isLoopback(server),
      `address ${address} is not on loopback, so set a client token`,
    );
    return server;
  }

  domain(clusterId: string): string {
    return this.isCluster ? `cluster:${this.fingerprint.toString("hex")}` : `single:${clusterId}`;
  }
}

function checkSeeds(connect: readonly string[], isCluster: boolean): string[] {
  const count = checkRange(
    "the number of addresses in connect",
    connect?.length ?? 0,
    1,
    limits.SEEDS_MAX,
  );
  check(
    connect.every((address) => typeof address === "string"),
    "connect must list strings of the form host:port",
  );
  check(isCluster || count === 1, `${count} addresses: give one, or set the cluster's identity`);
  return connect.map((address) => trim(address, WHITESPACE));
}

function fingerprint(identity: string | undefined): Buffer {
  if (identity === undefined) return createHash("sha256").update("ticketing/single/v3").digest();
  const digits = trim(identity, WHITESPACE);
  check(
    /^[0-9a-f]{64}$/i.test(digits),
    "the identity must be the 64 hex digits of `ticketing cluster fingerprint`",
  );
  return Buffer.from(digits, "hex");
}

/** An empty `token` means none. */
function readToken({ token, tokenFile }: Config): KeyObject | undefined {
  if (token === undefined && tokenFile !== undefined) {
    return createSecretKey(parseFile("token_file", tokenFile, parseToken));
  }
  return token?.length ? createSecretKey(parseToken(Buffer.from(token))) : undefined;
}

function readTls({ tls, tlsCa }: Config): TlsSource | undefined {
  if (tlsCa === undefined) return tls && customTls(tls);
  check(
    !(tls?.ca || tls?.secureContext),
    "tls_ca conflicts with tls.ca and tls.secureContext; set only one",
  );
  return trusting(parseFile("tls_ca", tlsCa, parseCertificates), tls);
}

function defaultName(): string {
  const pid = `:${process.pid}`;
  const host = hostname().replace(/[^ -~]/g, "");
  return host.slice(0, limits.NAME_MAX_BYTES - pid.length) + pid;
}
