import type { Backend } from "./backend.js";
import { type Grant, Release } from "./call.js";
import { InvalidArgumentError, LockLostError } from "./errors.js";
import { warn } from "./events.js";
import { WORK_GRACE_MS } from "./limits.js";
import {
  check,
  checkDismissal,
  checkRange,
  checkReopening,
  type Dismissal,
  type DismissOptions,
  type Terms,
} from "./options.js";
import { printable } from "./printable.js";

/**
 * The server's reply to a release. In every case the lock is no longer held.
 *
 * - `released`: the lock was held until this release.
 * - `not_current`: the lease had expired, or an operator had released the lock.
 * - `not_current_after_retry`: the same, or an earlier attempt succeeded and its reply was lost.
 */
export type ReleaseOutcome = "released" | "not_current" | "not_current_after_retry";

type LockOutcome = "released" | "lost" | "unconfirmed" | "detached";

/** A held lock. Declare it with `await using`, or call {@link Ticket.release}. */
export class Ticket {
  /**
   * The fencing token. Pass it to the database with every write that the lock protects. Servers
   * keep tokens below 2^53, so the number is exact, also in JSON.
   */
  readonly token: number;
  /** The issuer of the token. Tokens are comparable only within one domain. */
  readonly domain: string;
  /** The keys, sorted by their UTF-8 bytes. */
  readonly keys: readonly string[];
  readonly #backend: Backend;
  readonly #terms: Terms;
  readonly #grant: Grant;
  readonly #acquiredAt: number;
  readonly #timers = new Map<AbortController, () => void>();
  #release: Promise<ReleaseOutcome> | undefined;
  #cancelOverdue: (() => void) | undefined;
  #outcome: LockOutcome | undefined;
  #isDetached = false;

  /** @internal */
  constructor(backend: Backend, terms: Terms, grant: Grant) {
    // No real server issues a larger token. Rounding one could make it equal another holder's.
    this.token = grant.token <= Number.MAX_SAFE_INTEGER ? Number(grant.token) : NaN;
    this.domain = grant.domain;
    this.keys = terms.keys;
    this.#backend = backend;
    this.#terms = terms;
    this.#grant = grant;
    this.#acquiredAt = backend.clock.now();
  }

  /** The token as a `bigint`, for database drivers that need one. It has all 64 bits. */
  get tokenBigInt(): bigint {
    return this.#grant.token;
  }

  /**
   * A lower bound on the remaining lease, even after the event loop was blocked. It is 0 once a
   * release has started. The monotonic clock may stop while the machine is suspended, so this does
   * not replace fencing.
   */
  get timeLeftMs(): number {
    if (this.#release) return 0;
    return Math.max(Math.floor(this.#grant.validUntil - this.#backend.clock.now()), 0);
  }

  /**
   * Returns a signal that aborts with a {@link LockLostError} when only `marginMs` is left of the
   * lease, or when the ticket is released. It does not keep the process alive.
   */
  ending(marginMs = 0): AbortSignal {
    const delayMs = this.timeLeftMs - checkRange("marginMs", marginMs, 0, Infinity);
    const controller = new AbortController();
    if (delayMs <= 0) this.#abort(controller);
    else
      this.#timers.set(
        controller,
        this.#backend.clock.after(delayMs, () => this.#abort(controller)),
      );
    return controller.signal;
  }

  /**
   * Releases the lock, retrying for up to 5 s. Further calls return the same promise. Ignoring it
   * never causes an unhandled rejection.
   *
   * @throws {@link UnconfirmedError} if the release was not acknowledged, or
   * {@link InvalidArgumentError} if the ticket is detached or the server rejects the release.
   */
  release(): Promise<ReleaseOutcome> {
    return this.#release ?? this.#startRelease();
  }

  /**
   * Like {@link Ticket.release}, but first ends the wait of the dismissible acquires. A ticket
   * that has expired or was released dismisses no waiter.
   *
   * @param reason 1 to 64 bytes of UTF-8 without control characters.
   * @throws {@link InvalidArgumentError} if an argument is invalid. The lock is released regardless.
   */
  releaseAndDismiss(reason: string, options: DismissOptions = {}): Promise<ReleaseOutcome> {
    return this.#releaseWith(() => checkDismissal(this.#terms, reason, options));
  }

  /**
   * Like {@link Ticket.release}, but first ends a lasting dismissal, as after a refund.
   *
   * @throws {@link InvalidArgumentError} if the keys are invalid. The lock is released regardless.
   */
  releaseAndReopen(options: Pick<DismissOptions, "keys"> = {}): Promise<ReleaseOutcome> {
    return this.#releaseWith(() => checkReopening(this.#terms, options));
  }

  /**
   * Returns the token and leaves the lock held, until its lease ends or any process calls
   * {@link Client.release}.
   *
   * @throws {@link InvalidArgumentError} if a release has started.
   */
  detach(): number {
    if (!this.#release) {
      const now = this.#backend.clock.now();
      this.#isDetached = true;
      this.#report(now < this.#grant.validUntil ? "detached" : "lost", now);
      const detail = "the ticket is detached; release the lock by its keys and token";
      this.#end(Promise.reject(new InvalidArgumentError(detail)));
    }
    check(this.#isDetached, "cannot detach a ticket after its release");
    return this.token;
  }

  /**
   * Releases the lock, unless the ticket was released or detached. An unconfirmed release does not
   * invalidate the finished work, so it is reported through `process.emitWarning`.
   *
   * @throws {@link LockLostError} if the lock may have been lost before its release, even if an
   * earlier call released it.
   */
  async [Symbol.asyncDispose](): Promise<void> {
    // The caller of an earlier release gets its error.
    await (this.#release?.catch(() => {}) ?? this.release().catch(warn));
    if (this.#outcome === "lost") throw this.#lost();
  }

  /** @internal Rejects shortly after the lease, unless the ticket is released or detached. */
  overdue(): Promise<never> {
    return new Promise((_, reject) => {
      if (this.#release) return;
      const delayMs = this.timeLeftMs + WORK_GRACE_MS;
      this.#cancelOverdue = this.#backend.clock.after(delayMs, () => reject(this.#lost()));
    });
  }

  #lost(): LockLostError {
    return new LockLostError(`the lock on ${printable(this.keys)} was lost before the work ended`);
  }

  #releaseWith(validate: () => Dismissal): Promise<ReleaseOutcome> {
    try {
      const dismissal = validate();
      return this.#release ?? this.#startRelease(dismissal);
    } catch (error) {
      this.release();
      return Promise.reject(error);
    }
  }

  /** Applies the table under "Lost locks" in docs/reference/clients.md. */
  #startRelease(dismissal?: Dismissal): Promise<ReleaseOutcome> {
    const now = this.#backend.clock.now();
    const isInTime = now < this.#grant.validUntil;
    const release = new Promise<ReleaseOutcome>((resolve, reject) => {
      const succeed = (result: ReleaseOutcome) => {
        const wasHeld = result === "released" || (isInTime && result === "not_current_after_retry");
        this.#report(wasHeld ? "released" : "lost", now);
        resolve(result);
      };
      const fail = (error: unknown) => {
        this.#report(isInTime ? "unconfirmed" : "lost", now);
        reject(error);
      };
      this.#backend.release(
        new Release(this.keys, this.#grant.token, { succeed, fail }, dismissal),
      );
    });
    this.#end(release);
    return release;
  }

  #end(release: Promise<ReleaseOutcome>): void {
    this.#release = release;
    release.catch(() => {});
    this.#cancelOverdue?.();
    for (const controller of this.#timers.keys()) this.#abort(controller);
  }

  #report(outcome: LockOutcome, heldUntil: number): void {
    this.#outcome = outcome;
    const holdMs = heldUntil - this.#acquiredAt;
    this.#backend.reporter.report({ type: "lock_ended", keys: this.keys, outcome, holdMs });
  }

  #abort(controller: AbortController): void {
    this.#timers.get(controller)?.();
    this.#timers.delete(controller);
    const state = this.#release ? "was released or detached" : "is about to expire";
    controller.abort(new LockLostError(`the lock on ${printable(this.keys)} ${state}`));
  }
}
