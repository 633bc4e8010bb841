import { inspect } from "node:util";
import { onAbort } from "./abort.js";
import { Acquire, type Grant, Release } from "./call.js";
import type { Core } from "./core.js";
import { NotAcquiredError } from "./errors.js";
import { type AcquireOptions, checkDurations, checkKeys, type Keys } from "./options.js";
import { Ticket } from "./ticket.js";

/** Connects an acquire to its caller's promise, signal and callback. */
export class Waiter {
  readonly #call: Acquire;
  readonly #minWorkMs: number;
  readonly #signal: AcquireOptions["signal"];
  readonly #onQueued: AcquireOptions["onQueued"];
  #unsubscribe: (() => void) | undefined;

  constructor(
    private readonly core: Core,
    keys: Keys,
    options: AcquireOptions,
    private readonly resolve: (ticket: Ticket) => void,
    private readonly reject: (error: unknown) => void,
  ) {
    const { waitMs, leaseMs, minWorkMs } = checkDurations(options);
    this.#call = new Acquire(checkKeys(keys), waitMs, leaseMs, this);
    this.#minWorkMs = minWorkMs;
    this.#signal = options.signal;
    this.#onQueued = options.onQueued;
  }

  start(): void {
    const signal = this.#signal;
    signal?.throwIfAborted();
    this.core.acquire(this.#call);
    this.#unsubscribe = signal && onAbort(signal, () => this.core.fail(this.#call, signal.reason));
  }

  queued(ahead: number): void {
    const fail = (error: unknown) => {
      if (this.#call.stage === "ended") process.emitWarning(`onQueued failed: ${inspect(error)}`);
      else this.core.fail(this.#call, error);
    };
    try {
      // An async callback must not end the process with an unhandled rejection.
      const result: unknown = this.#onQueued?.(ahead);
      if (result instanceof Promise) result.catch(fail);
    } catch (error) {
      fail(error);
    }
  }

  /**
   * Each grant is delivered in its own macrotask. No other caller can then close the client or
   * block the event loop between the checks below and this caller's code.
   */
  succeed(grant: Grant): void {
    this.#unsubscribe?.();
    setImmediate(() => {
      try {
        this.resolve(this.#take(grant));
      } catch (error) {
        this.core.release(new Release(this.#call.keys, grant.token));
        this.reject(error);
      }
    });
  }

  fail(error: unknown): void {
    this.#unsubscribe?.();
    this.reject(error);
  }

  #take(grant: Grant): Ticket {
    this.#signal?.throwIfAborted();
    if (this.core.unusable()) throw this.core.unusable();
    const ticket = new Ticket(this.core, this.#call.keys, grant);
    const leftMs = ticket.timeLeftMs;
    if (leftMs > 0 && leftMs >= this.#minWorkMs) return ticket;
    const detail = `${leftMs} ms of the lease were left, and the work needs ${this.#minWorkMs} ms`;
    throw new NotAcquiredError("lease_too_short", `${detail}; use a longer lease`);
  }
}
