import { createHash, randomBytes, X509Certificate } from "node:crypto";
import { readFileSync } from "node:fs";
import { isIPv4 } from "node:net";
import { hostname } from "node:os";
import { dirname, resolve } from "node:path";
import { type ConnectionOptions, createSecureContext } from "node:tls";
import { parse, TomlError } from "smol-toml";
import { InvalidArgumentError } from "./errors.js";
import * as limits from "./limits.js";
import { check, checkRange } from "./options.js";

/** The settings of a {@link Client}. Only `addresses` is required for a single node on loopback. */
export interface Config {
  /** The `host:port` of a single node, or of 3 or 5 nodes in slot order. */
  addresses: readonly string[];
  /** The output of `ticketing cluster fingerprint`. Omit it for a single node. */
  identity?: string | undefined;
  /** The client token, at least 16 bytes long. It may be omitted only on loopback. */
  token?: string | Uint8Array | undefined;
  /** Enables TLS with these options, such as `ca`. */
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
}

interface ConfigFile {
  connect?: string[];
  identity?: string;
  token_file?: string;
  tls_ca?: string;
  resume?: boolean;
}

const FILE_TYPES = new Map([
  ["connect", "array"],
  ["identity", "string"],
  ["token_file", "string"],
  ["tls_ca", "string"],
  ["resume", "boolean"],
]);

/**
 * Reads a `client.toml`, resolving relative paths against its directory. The environment variable
 * `TICKETING_CLIENT_TOKEN` overrides its token file.
 *
 * @throws {@link InvalidArgumentError} if a file is unreadable or invalid.
 */
export function loadConfig(path: string): Config {
  try {
    const { connect = [], identity, token_file, tls_ca, resume } = parseFile(path);
    const config: Config = { addresses: connect, identity, resume };
    config.token = process.env.TICKETING_CLIENT_TOKEN?.replace(/\n$/, "");
    if (token_file !== undefined) config.token ||= readToken(resolve(dirname(path), token_file));
    if (tls_ca !== undefined) config.tls = { ca: readCa(resolve(dirname(path), tls_ca)) };
    return config;
  } catch (error) {
    // The parser's message quotes the file, which could contain a secret.
    const detail =
      error instanceof TomlError ? `line ${error.line}: invalid TOML` : (error as Error).message;
    throw new InvalidArgumentError(`${path}: ${detail}`);
  }
}

function parseFile(path: string): ConfigFile {
  const file = parse(readFileSync(path, "utf8"));
  for (const [key, value] of Object.entries(file)) {
    const type = FILE_TYPES.get(key);
    check(type, `unknown key ${key}; expected one of ${[...FILE_TYPES.keys()].join(", ")}`);
    check(
      type === (Array.isArray(value) ? "array" : typeof value),
      `${key} must have type ${type}`,
    );
  }
  return file;
}

function readToken(path: string): Buffer {
  // Latin-1 preserves every byte.
  const token = readFileSync(path, "latin1").replace(/[ \t\n\f\r]+$/, "");
  check(token, `token file ${path} is empty`);
  return Buffer.from(token, "latin1");
}

function readCa(path: string): string {
  const pem = readFileSync(path, "utf8");
  try {
    new X509Certificate(pem);
  } catch {
    throw new InvalidArgumentError(`${path} contains no PEM certificate`);
  }
  return pem;
}

export interface Endpoint {
  address: string;
  host: string;
  port: number;
}

/** A validated config with its defaults. */
export class Settings {
  readonly clientId = randomBytes(16);
  readonly isCluster: boolean;
  readonly endpoints: Endpoint[];
  readonly fingerprint: Buffer;
  readonly domain: string;
  readonly token: Buffer;
  readonly tls: ConnectionOptions | undefined;
  readonly resume: boolean;
  readonly name: string;
  readonly silenceTimeoutMs: number;

  constructor(config: Config) {
    this.isCluster = config.identity !== undefined;
    this.endpoints = checkAddresses(config.addresses, this.isCluster);
    this.fingerprint = fingerprint(config.identity);
    this.domain = this.isCluster
      ? `cluster:${this.fingerprint.toString("hex")}`
      : `single:${config.addresses[0]}`;
    this.token = checkToken(Buffer.from(config.token ?? ""), this.endpoints);
    this.tls = config.tls && withContext(config.tls);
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
}

function checkAddresses(addresses: readonly string[], isCluster: boolean): Endpoint[] {
  check(Array.isArray(addresses), "addresses must be an array");
  const count = addresses.length;
  check(isCluster || count === 1, `${count} addresses: give one, or set the cluster's identity`);
  check(!isCluster || count === 3 || count === 5, `${count} addresses: a cluster has 3 or 5`);
  check(new Set(addresses).size === count, "an address is listed twice");
  return addresses.map((address) => {
    const [, ipv6, name, port] = /^(?:\[(\S+)\]|([^\s:]+)):(\d+)$/.exec(address) ?? [];
    const host = ipv6 ?? name;
    check(host, `address ${JSON.stringify(address)}: expected host:port`);
    return { address, host, port: checkRange(`the port of ${host}`, Number(port), 1, 65_535) };
  });
}

function fingerprint(identity: string | undefined): Buffer {
  if (identity === undefined) return createHash("sha256").update("ticketing/single/v3").digest();
  check(
    /^[0-9a-f]{64}$/i.test(identity),
    "the identity must be the 64 hex digits of `ticketing cluster fingerprint`",
  );
  return Buffer.from(identity, "hex");
}

function checkToken(token: Buffer, endpoints: Endpoint[]): Buffer {
  if (token.length >= limits.TOKEN_MIN_BYTES) return token;
  check(token.length === 0, `the client token must have at least ${limits.TOKEN_MIN_BYTES} bytes`);
  for (const { address, host } of endpoints) {
    const isLoopback = isIPv4(host) ? host.startsWith("127.") : ["localhost", "::1"].includes(host);
    check(isLoopback, `address ${address} is not on loopback, so set a client token`);
  }
  return token;
}

/** Parses the certificates once, instead of on every reconnect. */
function withContext(tls: ConnectionOptions): ConnectionOptions {
  try {
    return { secureContext: createSecureContext(tls), ...tls };
  } catch (error) {
    throw new InvalidArgumentError(`tls: ${(error as Error).message}`);
  }
}

function defaultName(): string {
  const pid = `:${process.pid}`;
  const host = hostname().replace(/[^ -~]/g, "");
  return host.slice(0, limits.NAME_MAX_BYTES - pid.length) + pid;
}
