import { inspect } from "node:util";
import { type Clock, nextTurn, realClock } from "./clock.js";
import type { ErrorOutcome } from "./errors.js";
import { Fifo } from "./fifo.js";
import { EVENTS_MAX, HOOK_FLUSH_MS, HOOK_SLICE_MS } from "./limits.js";

/** The argument of a {@link Hook}. */
export type ClientEvent =
  | {
      /** Once per acquire with valid arguments. */
      type: "acquire_ended";
      /** Sorted by their UTF-8 bytes. */
      keys: readonly string[];
      /** `canceled` stands for the caller's signal, or a failure of `onQueued`. */
      outcome: "acquired" | "canceled" | ErrorOutcome;
      /** From the call until its result. */
      waitMs: number;
    }
  | {
      /** Once per ticket, when its release ends or it is detached. */
      type: "lock_ended";
      /** Sorted by their UTF-8 bytes. */
      keys: readonly string[];
      /** `lost` if the lock may have ended before the work did. */
      outcome: "released" | "lost" | "unconfirmed" | "detached";
      /** Until the release started. */
      holdMs: number;
    }
  | {
      /** A connection is ready for requests. */
      type: "connected";
      /** The server's `host:port`. */
      address: string;
    }
  | {
      /** A connection ended, or an attempt to connect failed with a new cause. */
      type: "disconnected";
      /** The server's `host:port`. */
      address: string;
      /** A message for logs. */
      cause: string;
    };

/**
 * Receives events in order. If it returns a promise, up to 16,384 further events wait for that.
 * Dropped events and the hook's first failure become process warnings, and affect no call.
 */
export type Hook = (event: ClientEvent) => unknown;

/** Warns outside the caller's stack, because applications replace `process.emitWarning`. */
export function warn(warning: string | Error): void {
  Promise.resolve()
    .then(() => process.emitWarning(warning, "TicketingWarning"))
    .catch(() => {});
}

/** Calls the hook outside the library's I/O. */
export class Reporter {
  readonly #events = new Fifo<ClientEvent>();
  #draining: Promise<void> | undefined;
  #dropped = 0;
  #hasFailed = false;

  constructor(
    readonly hook: Hook | undefined,
    private readonly clock: Clock,
  ) {}

  report(event: ClientEvent): void {
    if (!this.hook) return;
    if (this.#events.size < EVENTS_MAX) this.#events.push(event);
    else if (this.#dropped++ === 0) warn("the onEvent hook is too slow; dropping events");
    this.#draining ??= this.#drain(this.hook);
  }

  /** Waits a limited time for the hook to catch up. */
  async flush(): Promise<void> {
    await new Promise<void>((resolve) => {
      const cancel = realClock.after(HOOK_FLUSH_MS, resolve, true);
      Promise.resolve(this.#draining).then(cancel).then(resolve);
    });
    this.#logDrops();
  }

  async #drain(hook: Hook): Promise<void> {
    await new Promise<void>(this.clock.defer);
    let yieldAt = realClock.now() + HOOK_SLICE_MS;
    for (let event = this.#events.shift(); event; event = this.#events.shift()) {
      try {
        await hook(event);
      } catch (error) {
        if (!this.#hasFailed)
          warn(`onEvent failed; further failures are not logged: ${inspect(error)}`);
        this.#hasFailed = true;
      }
      if (realClock.now() >= yieldAt) {
        await nextTurn();
        yieldAt = realClock.now() + HOOK_SLICE_MS;
      }
    }
    this.#draining = undefined;
    this.#logDrops();
  }

  #logDrops(): void {
    if (this.#dropped > 0)
      warn(`dropped ${this.#dropped} events, because the onEvent hook is too slow`);
    this.#dropped = 0;
  }
}
