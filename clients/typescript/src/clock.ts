// A server's leases and timeouts run in real time, so a client must ignore fake timers. Jest replaces
// the globals. Sinon, Vitest and node:test also replace the exports of node:timers.

import timers from "node:timers";
import { scheduler } from "node:timers/promises";
import { promisify } from "node:util";

export interface Clock {
  /** Monotonic milliseconds. */
  now(): number;
  /** Returns a function that cancels the timeout. With `ref`, it keeps the process alive. */
  after(delayMs: number, action: () => void, ref?: boolean): () => void;
  /** Runs `action` soon, but outside the current call stack. */
  defer(action: () => void): void;
}

const { setTimeout, clearTimeout, setImmediate } = timers;

/** False if the timers were replaced before this module loaded: only Node's have this getter. */
const isGenuine = [setTimeout, setImmediate].every(
  (timer) => Object.getOwnPropertyDescriptor(timer, promisify.custom)?.get,
);

/** No test tool replaces these methods, but they are slower to cancel than timers. */
const fallback = Object.getPrototypeOf(scheduler);

export const realClock: Clock = {
  // Unlike performance.now and process.hrtime, this is never faked. It reads the same clock.
  now: () => process.uptime() * 1000,

  after(delayMs, action, ref = false) {
    const wholeMs = Math.max(Math.ceil(delayMs), 1);
    if (isGenuine) {
      const timeout = setTimeout(action, wholeMs);
      if (!ref) timeout.unref();
      return () => clearTimeout(timeout);
    }
    const controller = new AbortController();
    fallback.wait
      .call(scheduler, wholeMs, { ref, signal: controller.signal })
      .then(action, () => {});
    return () => controller.abort();
  },

  defer(action) {
    if (isGenuine) setImmediate(action);
    else fallback.yield.call(scheduler).then(action);
  },
};

/** Follows fake timers, so that a test can advance the time of the fake server. */
export const globalClock: Clock = {
  now: () => performance.now(),

  after(delayMs, action, ref = false) {
    const [timeout, clear] = [globalThis.setTimeout(action, delayMs), globalThis.clearTimeout];
    if (!ref) timeout.unref?.();
    return () => clear(timeout);
  },

  defer: (action) => void Promise.resolve().then(action),
};

/** Whether Sinon has faked Node's own `nextTick`. Jest only fakes a copy, which is harmless. */
export function isNextTickFaked(): boolean {
  return "clock" in process.nextTick && "clock" in timers.setTimeout;
}

/** Resolves after the event loop has had a turn. */
export function nextTurn(): Promise<void> {
  return new Promise(realClock.defer);
}

/**
 * A timeout that lets the event loop read its sockets before the action runs. Otherwise a reply
 * that arrived while the loop was blocked would be reported as missing.
 */
export class Timer {
  readonly #cancel: () => void;
  #isCanceled = false;

  /** All bytes that arrived before `firedAt` have been read. The current time can be much later. */
  constructor(delayMs: number, action: (firedAt: number) => void, ref = false) {
    const fire = () => {
      const firedAt = realClock.now();
      realClock.defer(() => this.#isCanceled || action(firedAt));
    };
    this.#cancel = realClock.after(delayMs, fire, ref);
  }

  cancel(): void {
    this.#isCanceled = true;
    this.#cancel();
  }
}
