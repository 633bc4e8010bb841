import {
  createHash,
  createSecretKey,
  type KeyObject,
  randomBytes,
  X509Certificate,
} from "node:crypto";
import { readFileSync } from "node:fs";
import { isIPv4 } from "node:net";
import { hostname } from "node:os";
import { dirname, resolve } from "node:path";
import { type ConnectionOptions, createSecureContext } from "node:tls";
import { parse, TomlError } from "smol-toml";
import { InvalidArgumentError } from "./errors.js";
import type { Hook } from "./events.js";
import * as limits from "./limits.js";
import { check, checkFields, checkRange } from "./options.js";

/** The settings of a {@link Client}. Only `connect` is required for a single node on loopback. */
export interface Config {
  /** The `host:port` of a single node, or of 1 to 16 nodes of a cluster in any order. */
  connect: readonly string[];
  /** The output of `ticketing cluster fingerprint`. Omit it for a single node. */
  identity?: string | undefined;
  /** The client token, at least 16 bytes long. It may be omitted only on loopback. */
  token?: string | Uint8Array | undefined;
  /** The file with the client token, read if there is no `token`. */
  tokenFile?: string | undefined;
  /** Enables TLS, and trusts only the certificates in this PEM file. */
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

interface ConfigFile {
  connect?: string[];
  identity?: string;
  token_file?: string;
  tls_ca?: string;
  resume?: boolean;
}

const FILE_TYPES: Record<keyof ConfigFile, string> = {
  connect: "array",
  identity: "string",
  token_file: "string",
  tls_ca: "string",
  resume: "boolean",
};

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
  const { connect = [], identity, token_file, tls_ca, resume } = parseFile(path);
  const [tokenFile, tlsCa] = [token_file, tls_ca].map(
    (file) => file && resolve(dirname(path), file),
  );
  const token = process.env.TICKETING_CLIENT_TOKEN?.replace(/\n$/, "") || undefined;
  // An undefined override must not turn off TLS, for example.
  const given = Object.entries(overrides).filter(([, value]) => value !== undefined);
  return { connect, identity, token, tokenFile, tlsCa, resume, ...Object.fromEntries(given) };
}

function parseFile(path: string): ConfigFile {
  const text = readFile("config file", path, "utf8");
  try {
    const file = parse(text);
    checkFields("key", file, FILE_TYPES);
    return file;
  } catch (error) {
    // The parser's message quotes the file, which could contain a secret.
    const detail =
      error instanceof TomlError ? `line ${error.line}: invalid TOML` : (error as Error).message;
    throw new InvalidArgumentError(`${path}: ${detail}`);
  }
}

/** Latin-1 preserves every byte. */
function readFile(setting: string, path: string, encoding: BufferEncoding = "latin1"): string {
  try {
    return readFileSync(path, encoding);
  } catch (error) {
    // The rest of Node's message quotes the path.
    const cause = (error as Error).message.split(/,| Received/)[0];
    throw new InvalidArgumentError(`${setting} ${redact(String(path))}: ${cause}`);
  }
}

/** Hides a value that may be a misplaced token or key: a long one with no extension or port. */
function redact(value: string): string {
  const isPlain = value.length < limits.TOKEN_MIN_BYTES || /[.:][a-z0-9]{1,9}\/?$/.test(value);
  return isPlain ? value : "<redacted>";
}

function readToken({ token, tokenFile }: Config): Buffer {
  if (token !== undefined || tokenFile === undefined) return Buffer.from(token ?? "");
  const text = readFile("token_file", tokenFile).replace(/[ \t\n\f\r]+$/, "");
  check(text, `token_file: ${tokenFile} is empty`);
  return Buffer.from(text, "latin1");
}

function readCa(path: string): string {
  const pem = readFile("tls_ca", path);
  try {
    new X509Certificate(pem);
  } catch {
    throw new InvalidArgumentError(`tls_ca: ${path} contains no PEM certificate`);
  }
  return pem;
}

export interface Endpoint {
  host: string;
  port: number;
}

/** A validated config with its defaults. */
export class Settings {
  readonly clientId = randomBytes(16);
  readonly isCluster: boolean;
  readonly seeds: readonly string[];
  readonly fingerprint: Buffer;
  readonly token: KeyObject | undefined;
  readonly onEvent: Hook | undefined;
  readonly tls: ConnectionOptions | undefined;
  readonly resume: boolean;
  readonly name: string;
  readonly silenceTimeoutMs: number;

  constructor(config: Config) {
    checkFields("setting", config, SETTING_TYPES);
    this.isCluster = config.identity !== undefined;
    this.fingerprint = fingerprint(config.identity);
    this.token = checkToken(readToken(config));
    this.seeds = checkSeeds(config.connect, this.isCluster);
    for (const address of this.seeds) this.endpoint(address);
    check(
      config.tlsCa === undefined || !(config.tls?.ca || config.tls?.secureContext),
      "tls_ca conflicts with tls.ca and tls.secureContext; set only one",
    );
    const tls =
      config.tlsCa === undefined ? config.tls : { ...config.tls, ca: readCa(config.tlsCa) };
    this.tls = tls && withContext(tls);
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
    check(!address.includes("@"), "an address must be host:port, without a user or password");
    const [, ipv6, name, port] = /^(?:\[(\S+)\]|([^\s:]+)):(\d+)$/.exec(address) ?? [];
    const host = ipv6 ?? name;
    check(host, `address ${JSON.stringify(redact(address))}: expected host:port`);
    const isLoopback = isIPv4(host) ? host.startsWith("127.") : ["localhost", "::1"].includes(host);
    check(this.token || isLoopback, `address ${address} is not on loopback, so set a client token`);
    return { host, port: checkRange(`the port of ${host}`, Number(port), 1, 65_535) };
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
  check(new Set(connect).size === count, "an address is listed twice");
  return [...connect];
}

function fingerprint(identity: string | undefined): Buffer {
  if (identity === undefined) return createHash("sha256").update("ticketing/single/v3").digest();
  check(
    /^[0-9a-f]{64}$/i.test(identity),
    "the identity must be the 64 hex digits of `ticketing cluster fingerprint`",
  );
  return Buffer.from(identity, "hex");
}

function checkToken(token: Buffer): KeyObject | undefined {
  if (token.length === 0) return undefined;
  check(
    token.length >= limits.TOKEN_MIN_BYTES,
    `the client token must have at least ${limits.TOKEN_MIN_BYTES} bytes`,
  );
  return createSecretKey(token);
}

/** Parses the certificates once, instead of on every reconnect. */
function withContext(tls: ConnectionOptions): ConnectionOptions {
  try {
    return { secureContext: createSecureContext(tls), ...tls };
  } catch (error) {
    // Node quotes an invalid value, which could be a key or passphrase.
    throw new InvalidArgumentError(`tls: ${(error as Error).message.split(" Received")[0]}`);
  }
}

function defaultName(): string {
  const pid = `:${process.pid}`;
  const host = hostname().replace(/[^ -~]/g, "");
  return host.slice(0, limits.NAME_MAX_BYTES - pid.length) + pid;
}
