import { InvalidArgumentError } from "./errors.js";
import { KEY_MAX_BYTES, LEASE_MAX_MS, SET_KEYS_MAX, WAIT_MAX_MS } from "./limits.js";

/**
 * One key, or up to 16 distinct keys in any order, which are granted atomically. A key is 1 to 128
 * bytes of UTF-8 without space, LF or CR.
 */
export type Keys = string | readonly string[];

/** The parameters of an acquire. */
export interface AcquireOptions {
  /**
   * How long the lock may be held, counted from the grant: up to 250,000, rounded up to whole
   * seconds. A lease cannot be renewed.
   */
  leaseMs: number;
  /** The longest time in the queue, up to 255,000. The default of 0 tries once without queueing. */
  waitMs?: number | undefined;
  /**
   * The time that the work needs. A grant with less of its lease left is released, and the acquire
   * rejects with {@link NotAcquiredError}.
   */
  minWorkMs?: number | undefined;
  /** Cancels the acquire. It has no effect once the lock is held. */
  signal?: AbortSignal | undefined;
  /**
   * Receives the approximate number of waiters ahead when the acquire joins the queue, and again
   * after a resume. If it throws or rejects while the acquire is pending, the acquire is canceled
   * and rejects with that error.
   */
  onQueued?: ((ahead: number) => void) | undefined;
}

export function check(condition: unknown, message: string): asserts condition {
  if (!condition) throw new InvalidArgumentError(message);
}

export function checkRange(name: string, value: unknown, min: number, max: number): number {
  if (typeof value === "number" && value >= min && value <= max) return value;
  throw new InvalidArgumentError(`${name} is ${value}, but must be a number from ${min} to ${max}`);
}

export function checkDurations(options: AcquireOptions) {
  const leaseMs = Math.ceil(checkRange("leaseMs", options?.leaseMs, 1, LEASE_MAX_MS) / 1000) * 1000;
  const waitMs = checkRange("waitMs", options.waitMs ?? 0, 0, WAIT_MAX_MS);
  const minWorkMs = checkRange("minWorkMs", options.minWorkMs ?? 0, 0, leaseMs);
  return { leaseMs, waitMs, minWorkMs };
}

/** Returns the keys sorted by their UTF-8 bytes, as the server requires. */
export function checkKeys(keys: Keys): readonly string[] {
  if (!Array.isArray(keys)) return [checkKey(keys)];
  checkRange("the number of keys", keys.length, 1, SET_KEYS_MAX);
  check(new Set(keys).size === keys.length, "the keys of a set must be distinct");
  return Array.from(keys, checkKey).sort((a, b) => Buffer.from(a).compare(Buffer.from(b)));
}

function checkKey(key: unknown): string {
  check(typeof key === "string", "a key must be a string");
  checkRange("the key's length in bytes", Buffer.byteLength(key), 1, KEY_MAX_BYTES);
  if (key.isWellFormed() && !/[ \n\r]/.test(key)) return key;
  throw new InvalidArgumentError(
    `key ${printable(key)} must be valid Unicode without space, LF or CR`,
  );
}

/** Quotes keys for a message. They often contain user input, which must not control a terminal. */
export function printable(keys: unknown): string {
  return `${JSON.stringify(keys)}`.replace(/\p{C}/gu, encodeURIComponent);
}
