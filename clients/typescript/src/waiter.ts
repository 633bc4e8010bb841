import { inspect } from "node:util";
import { onAbort } from "./abort.js";
import type { Backend } from "./backend.js";
import { Acquire, type Grant, Release } from "./call.js";
import { realClock } from "./clock.js";
import { NotAcquiredError, TicketingError } from "./errors.js";
import { warn } from "./events.js";
import { type AcquireOptions, checkAcquire, type Keys, type QueuePosition } from "./options.js";
import { Ticket } from "./ticket.js";

/** Connects an acquire to its caller's promise, signal and callback, and to the hook. */
export class Waiter {
  readonly #call: Acquire;
  readonly #startedAt: number;
  readonly #signal: AcquireOptions["signal"];
  readonly #onQueued: AcquireOptions["onQueued"];
  #isCanceled = false;
  #unsubscribe: (() => void) | undefined;

  constructor(
    private readonly backend: Backend,
    keys: Keys,
    options: AcquireOptions,
    private readonly resolve: (ticket: Ticket) => void,
    private readonly reject: (error: unknown) => void,
  ) {
    this.#call = new Acquire(checkAcquire(keys, options), this);
    this.#startedAt = backend.clock.now();
    this.#signal = options.signal;
    this.#onQueued = options.onQueued;
  }

  start(): void {
    const signal = this.#signal;
    try {
      this.#throwIfAborted();
      this.#unsubscribe =
        signal && onAbort(signal, () => this.#cancel(this.#explain(signal.reason)));
      this.backend.acquire(this.#call);
    } catch (error) {
      this.#call.stage = "ended";
      // Otherwise a retry loop would starve the event loop, and the client could never recover.
      realClock.defer(() => this.#rejectWith(error));
    }
  }

  /** For an async callback, returns a promise that resolves when it has ended in any way. */
  queued(position: QueuePosition): Promise<void> | undefined {
    if (this.#call.stage === "ended") return undefined;
    const fail = (error: unknown) => {
      if (this.#call.stage === "ended") warn(`onQueued failed: ${inspect(error)}`);
      else this.#cancel(error);
    };
    try {
      const result: unknown = this.#onQueued?.(position);
      if (typeof (result as PromiseLike<void> | undefined)?.then !== "function") return undefined;
      // An async callback must not end the process with an unhandled rejection.
      return Promise.resolve(result as PromiseLike<void>).catch(fail);
    } catch (error) {
      fail(error);
      return undefined;
    }
  }

  /**
   * A real client delivers each grant in its own macrotask. No other caller can then close the client
   * or block the event loop between the checks below and this caller's code.
   */
  succeed(grant: Grant): void {
    this.#unsubscribe?.();
    this.backend.deliver(() => {
      try {
        this.resolve(this.#take(grant));
        this.#report("acquired");
      } catch (error) {
        this.backend.release(new Release(this.#call.keys, grant.token));
        this.#rejectWith(error);
      }
    });
  }

  fail(error: unknown): void {
    this.backend.deliver(() => this.#rejectWith(error));
  }

  #rejectWith(error: unknown): void {
    this.#unsubscribe?.();
    this.#report(error instanceof TicketingError && !this.#isCanceled ? error.outcome : "canceled");
    this.reject(error);
  }

  #cancel(error: unknown): void {
    if (this.#call.stage === "ended") return;
    this.#isCanceled = true;
    this.backend.fail(this.#call, error);
  }

  #throwIfAborted(): void {
    if (!this.#signal?.aborted) return;
    this.#isCanceled = true;
    throw this.#explain(this.#signal.reason);
  }

  /** A bare timeout would look like contention. An application's own reason stays as it is. */
  #explain(reason: unknown): unknown {
    const { problem } = this.backend;
    if (!problem || !(reason instanceof DOMException)) return reason;
    return Object.assign(new DOMException(`${reason.message} (${problem})`, reason.name), {
      cause: reason,
    });
  }

  #report(outcome: "acquired" | "canceled" | TicketingError["outcome"]): void {
    const waitMs = this.backend.clock.now() - this.#startedAt;
    this.backend.reporter.report({ type: "acquire_ended", keys: this.#call.keys, outcome, waitMs });
  }

  #take(grant: Grant): Ticket {
    this.#throwIfAborted();
    if (this.backend.isClosed) throw new NotAcquiredError("closed");
    const { terms } = this.#call;
    const ticket = new Ticket(this.backend, terms, grant);
    const leftMs = ticket.timeLeftMs;
    if (leftMs > 0 && leftMs >= terms.minWorkMs) return ticket;
    const detail = `${leftMs} ms of the lease were left, and the work needs ${terms.minWorkMs} ms`;
    throw new NotAcquiredError("lease_too_short", `${detail}; use a longer lease`);
  }
}
