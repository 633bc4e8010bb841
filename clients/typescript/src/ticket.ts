import { type Grant, Release } from "./call.js";
import type { Core } from "./core.js";
import { LockLostError } from "./errors.js";
import { checkRange, printable } from "./options.js";

/**
 * The server's reply to a release. In every case the lock is no longer held.
 *
 * - `released`: the lock was held until this release.
 * - `not_current`: the lease had expired, or an operator had released the lock.
 * - `not_current_after_retry`: the same, or an earlier attempt succeeded and its reply was lost.
 */
export type ReleaseOutcome = "released" | "not_current" | "not_current_after_retry";

/** A held lock. Declare it with `await using`, or call {@link Ticket.release}. */
export class Ticket {
  /** The fencing token. Pass it to the database with every write that the lock protects. */
  readonly token: bigint;
  /** The issuer of the token. Tokens are comparable only within one domain. */
  readonly domain: string;
  /** The keys, sorted by their UTF-8 bytes. */
  readonly keys: readonly string[];
  readonly #core: Core;
  readonly #validUntil: number;
  readonly #timers = new Map<AbortController, NodeJS.Timeout>();
  #release: Promise<ReleaseOutcome> | undefined;

  /** @internal */
  constructor(core: Core, keys: readonly string[], grant: Grant) {
    this.token = grant.token;
    this.domain = core.settings.domain;
    this.keys = Object.freeze(keys);
    this.#core = core;
    this.#validUntil = grant.validUntil;
  }

  /**
   * A lower bound on the remaining lease, even after the event loop was blocked. It is 0 once a
   * release has started. The monotonic clock may stop while the machine is suspended, so this does
   * not replace fencing.
   */
  get timeLeftMs(): number {
    if (this.#release) return 0;
    return Math.max(Math.floor(this.#validUntil - performance.now()), 0);
  }

  /**
   * Returns a signal that aborts with a {@link LockLostError} when only `marginMs` is left of the
   * lease, or when the ticket is released. It does not keep the process alive.
   */
  ending(marginMs = 0): AbortSignal {
    const delayMs = this.timeLeftMs - checkRange("marginMs", marginMs, 0, Infinity);
    const controller = new AbortController();
    if (delayMs <= 0) this.#abort(controller);
    else this.#timers.set(controller, setTimeout(() => this.#abort(controller), delayMs).unref());
    return controller.signal;
  }

  /**
   * Releases the lock, retrying for up to 5 s. Further calls return the same promise. Ignoring it
   * never causes an unhandled rejection.
   *
   * @throws {@link UnconfirmedError} if the release was not acknowledged.
   */
  release(): Promise<ReleaseOutcome> {
    if (!this.#release) {
      this.#release = new Promise((succeed, fail) => {
        this.#core.release(new Release(this.keys, this.token, { succeed, fail }));
      });
      this.#release.catch(() => {});
      for (const controller of this.#timers.keys()) this.#abort(controller);
    }
    return this.#release;
  }

  /**
   * Releases the lock, unless {@link Ticket.release} was called. An unconfirmed release does not
   * invalidate the finished work, so it is reported through `process.emitWarning`.
   *
   * @throws {@link LockLostError} if the lock may have been lost before this call.
   */
  async [Symbol.asyncDispose](): Promise<void> {
    if (this.#release) return;
    const mayHaveExpired = this.timeLeftMs === 0;
    const outcome = await this.release().catch((error) => process.emitWarning(error));
    if (outcome === "not_current" || (mayHaveExpired && outcome !== "released")) {
      throw new LockLostError(`the lock on ${printable(this.keys)} was lost before the work ended`);
    }
  }

  #abort(controller: AbortController): void {
    clearTimeout(this.#timers.get(controller));
    this.#timers.delete(controller);
    const state = this.#release ? "was released" : "is about to expire";
    controller.abort(new LockLostError(`the lock on ${printable(this.keys)} ${state}`));
  }
}
