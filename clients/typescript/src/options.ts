import { InvalidArgumentError } from "./errors.js";
import {
  DISMISSAL_MAX_MS,
  KEY_MAX_BYTES,
  LEASE_MAX_MS,
  LEASE_MIN_MS,
  PERMITS_MAX,
  REASON_MAX_BYTES,
  SET_KEYS_MAX,
  TOKEN_MIN_BYTES,
  WAIT_MAX_MS,
} from "./limits.js";
import { printable } from "./printable.js";

/** Whether an acquire tolerates no other holder of a key, any number, or a limited number. */
export type Mode =
  | "exclusive"
  | "shared"
  | {
      /** The most holders at once, 1 to 65,535. Permits limit concurrency, but cannot be fenced. */
      permits: number;
    };

/** 1 to 128 bytes of UTF-8 without space, LF or CR, optionally with a mode of its own. */
export type Key =
  | string
  | {
      /** The name of the lock. */
      key: string;
      /** Overrides {@link AcquireOptions.mode}. */
      mode: Mode;
    };

/** One key, or up to 16 distinct keys in any order, which are granted atomically. */
export type Keys = Key | readonly Key[];

/** The parameters of an acquire. */
export interface AcquireOptions {
  /**
   * How long the lock may be held, counted from the grant: 1,000 to 250,000, rounded up to
   * whole seconds. A lease cannot be renewed.
   */
  leaseMs: number;
  /** The longest time in the queue, up to 255,000. The default of 0 tries once without queueing. */
  waitMs?: number | undefined;
  /**
   * The time that the work needs. A grant with less of its lease left is released, and the acquire
   * rejects with {@link NotAcquiredError}.
   */
  minWorkMs?: number | undefined;
  /** The mode of the keys that have none of their own, by default exclusive. */
  mode?: Mode | undefined;
  /** Lets a holder end the wait with {@link DismissedError}. */
  dismissible?: boolean | undefined;
  /**
   * Cancels a pending acquire, which rejects with the signal's reason. While the leader is
   * unreachable, a standard `AbortError` or `TimeoutError` is replaced by one with the same name,
   * the connection error in its message, and the reason as its `cause`.
   */
  signal?: AbortSignal | undefined;
  /**
   * Receives the position when the acquire joins the queue or resumes, and then at most once a
   * second as it changes. Waiters take turns, so slow callbacks skip positions. If it throws or
   * rejects while the acquire is pending, the acquire is canceled and rejects with that error.
   */
  onQueued?: ((position: QueuePosition) => void) | undefined;
}

/** A waiter's position in the queue of the key that it waits for now. */
export interface QueuePosition {
  /** The number of waiters ahead. */
  readonly ahead: number;
  /** From the key's recent grant rate. Undefined until the leader has granted the key to a waiter. */
  readonly estimatedWaitMs: number | undefined;
}

/** The parameters of {@link Ticket.releaseAndDismiss}. */
export interface DismissOptions {
  /** Keys of the ticket, in any mode. The default is a single key, or a set's exclusive keys. */
  keys?: string | readonly string[] | undefined;
  /**
   * For how long new acquires are dismissed too, up to 60,000; by default 0.
   * {@link Ticket.releaseAndReopen} or a leader change ends that early.
   */
  durationMs?: number | undefined;
}

/** A validated acquire. The keys are sorted by their UTF-8 bytes, as the server requires. */
export interface Terms {
  readonly keys: readonly string[];
  /** One for each key. As on the wire, 0 means no limit. */
  readonly maxHolders: readonly number[];
  readonly leaseMs: number;
  readonly waitMs: number;
  readonly minWorkMs: number;
  readonly dismissible: boolean;
  readonly watchesPosition: boolean;
}

export interface Dismissal {
  /** The bit `1 << i` selects the key at position i. */
  readonly mask: number;
  readonly durationMs: number;
  /** Empty to reopen the keys. */
  readonly reason: string;
}

const OPTION_TYPES: Record<keyof AcquireOptions, string> = {
  leaseMs: "number",
  waitMs: "number",
  minWorkMs: "number",
  mode: "string or object",
  dismissible: "boolean",
  signal: "object",
  onQueued: "function",
};

const KEY_TYPES = { key: "string", mode: OPTION_TYPES.mode };

export function check(condition: unknown, message: string): asserts condition {
  if (!condition) throw new InvalidArgumentError(message);
}

export function checkRange(name: string, value: unknown, min: number, max: number): number {
  if (typeof value === "number" && value >= min && value <= max) return value;
  const unit = name.endsWith("Ms") ? " of milliseconds" : "";
  throw new InvalidArgumentError(
    `${name} is ${value}, but must be a number${unit} from ${min} to ${max}`,
  );
}

/** Rejects unknown fields and wrong types. It never quotes a value, which could be a secret. */
export function checkFields(noun: string, fields: unknown, types: Record<string, string>): void {
  if (typeOf(fields) !== "object") throw new InvalidArgumentError(`the ${noun}s must be an object`);
  for (const name of Object.keys(fields as object)) {
    const value = (fields as Record<string, unknown>)[name];
    if (!Object.hasOwn(types, name)) {
      // A token can end up in the place of a name.
      const isSafe = name.length < TOKEN_MIN_BYTES || /^[a-z]+([A-Z_][a-z]+)+$/.test(name);
      const shown = isSafe ? ` ${printable(name)}` : "";
      throw new InvalidArgumentError(
        `unknown ${noun}${shown}; expected ${Object.keys(types).join(", ")}`,
      );
    }
    if (value !== undefined && !types[name]?.includes(typeOf(value))) {
      throw new InvalidArgumentError(`${name} must have type ${types[name]}`);
    }
  }
}

export function checkAcquire(keys: Keys, options: AcquireOptions): Terms {
  checkFields("option", options, OPTION_TYPES);
  check(!options.signal || "aborted" in options.signal, "signal must be an AbortSignal");
  const requestedMs = checkRange("leaseMs", options.leaseMs, LEASE_MIN_MS, LEASE_MAX_MS);
  const leaseMs = Math.ceil(requestedMs / 1000) * 1000;
  const checked = checkKeys(keys, options.mode);
  return {
    keys: checked.keys,
    maxHolders: checked.maxHolders,
    leaseMs,
    waitMs: checkRange("waitMs", options.waitMs ?? 0, 0, WAIT_MAX_MS),
    minWorkMs: checkRange("minWorkMs", options.minWorkMs ?? 0, 0, leaseMs),
    dismissible: options.dismissible ?? false,
    watchesPosition: options.onQueued !== undefined,
  };
}

export function checkKeys(
  keys: Keys,
  mode: Mode = "exclusive",
): Pick<Terms, "keys" | "maxHolders"> {
  const list: readonly Key[] = Array.isArray(keys) ? keys : [keys];
  checkRange("the number of keys", list.length, 1, SET_KEYS_MAX);
  const sorted = [...list]
    .map((item) => {
      if (typeof item !== "object") return { key: checkKey(item), max: checkMode(mode) };
      checkFields("key field", item, KEY_TYPES);
      return { key: checkKey(item.key), max: checkMode(item.mode) };
    })
    .sort((a, b) => compareAsUtf8(a.key, b.key));
  const names = Object.freeze(sorted.map(({ key }) => key));
  check(new Set(names).size === names.length, "the keys of a set must be distinct");
  return { keys: names, maxHolders: sorted.map(({ max }) => max) };
}

export function checkFencingToken(token: number | bigint | string): bigint {
  const isExact = typeof token !== "number" || Number.isSafeInteger(token);
  check(
    isExact && /^[1-9]\d{0,19}$/.test(String(token)) && BigInt(token) < 2 ** 64,
    "the token must be a ticket's positive integer",
  );
  return BigInt(token);
}

export function checkDismissal(held: Terms, reason: string, options: DismissOptions): Dismissal {
  check(isReason(reason), "the reason must be 1 to 64 bytes without control characters");
  checkFields("option", options, { keys: "string or array", durationMs: "number" });
  const durationMs = checkRange("durationMs", options.durationMs ?? 0, 0, DISMISSAL_MAX_MS);
  return { mask: checkMask(held, options.keys), durationMs: Math.ceil(durationMs), reason };
}

export function checkReopening(held: Terms, options: Pick<DismissOptions, "keys">): Dismissal {
  checkFields("option", options, { keys: "string or array" });
  return { mask: checkMask(held, options.keys), durationMs: 0, reason: "" };
}

export function isReason(text: unknown): boolean {
  return (
    typeof text === "string" &&
    Buffer.byteLength(text) <= REASON_MAX_BYTES &&
    /^[^\p{Cc}\p{Cs}]+$/u.test(text)
  );
}

function typeOf(value: unknown): string {
  if (value === null) return "null";
  if (ArrayBuffer.isView(value)) return "bytes";
  return Array.isArray(value) ? "array" : typeof value;
}

/** UTF-8 sorts by code point, which differs from the UTF-16 order of `<`. */
function compareAsUtf8(a: string, b: string): number {
  let index = 0;
  while (index < a.length && a.charCodeAt(index) === b.charCodeAt(index)) index++;
  return (a.codePointAt(index) ?? -1) - (b.codePointAt(index) ?? -1);
}

function checkMask({ keys, maxHolders }: Terms, named: DismissOptions["keys"]): number {
  const byDefault = keys.filter((_, index) => keys.length === 1 || maxHolders[index] === 1);
  let mask = 0;
  for (const key of [named ?? byDefault].flat()) {
    check(
      keys.includes(key),
      `cannot dismiss or reopen ${printable(key)}: it is not one of the ticket's keys`,
    );
    mask |= 1 << keys.indexOf(key);
  }
  check(mask, "name at least one key to dismiss or reopen; a set's default is its exclusive keys");
  return mask;
}

function checkMode(mode: Mode): number {
  if (mode === "exclusive") return 1;
  if (mode === "shared") return 0;
  check(
    Number.isInteger(mode?.permits) && Object.keys(mode).length === 1,
    'mode must be "exclusive", "shared" or { permits: integer }',
  );
  return checkRange("permits", mode.permits, 1, PERMITS_MAX);
}

function checkKey(key: unknown): string {
  check(typeof key === "string", "a key must be a string");
  checkRange("the key's length in bytes", Buffer.byteLength(key), 1, KEY_MAX_BYTES);
  if (key.isWellFormed() && !/[ \n\r]/.test(key)) return key;
  throw new InvalidArgumentError(
    `key ${printable(key)} must be valid Unicode without space, LF or CR`,
  );
}
