/** The base class of this library's errors. */
export abstract class TicketingError extends Error {
  /** The name of the error's class. */
  override readonly name = this.constructor.name;
}

/**
 * Why a lock was not acquired:
 *
 * - `busy`: the key is held and the wait was 0, or the server is at capacity.
 * - `timed_out`: the wait ended.
 * - `lease_too_short`: less than `minWorkMs` of the lease was left, so the grant was released.
 * - `unavailable`: there was no connection or no leader, or 65,536 acquires are pending.
 * - `closed`: the client is closed.
 */
export type NotAcquiredReason = "busy" | "timed_out" | "lease_too_short" | "unavailable" | "closed";

/** The caller does not hold the lock. Trying again is safe. */
export class NotAcquiredError extends TicketingError {
  /** Why the lock was not acquired. */
  readonly reason: NotAcquiredReason;

  constructor(reason: NotAcquiredReason, detail: string) {
    super(`not acquired: ${detail}`);
    this.reason = reason;
  }
}

/** The lock may have been granted. The client cancels the request in the background. */
export class IndeterminateError extends TicketingError {
  constructor(detail: string) {
    super(`outcome unknown; do not enter the critical section: ${detail}`);
  }
}

/** An argument or the configuration is invalid, or every server refuses the client. */
export class InvalidArgumentError extends TicketingError {}

/** A release failed, so the lock may stay held until its lease expires. */
export class UnconfirmedError extends TicketingError {
  constructor(detail: string) {
    super(`release not acknowledged; the lease will expire instead: ${detail}`);
  }
}

/** The lock no longer protects the work, or is about to expire. */
export class LockLostError extends TicketingError {}
