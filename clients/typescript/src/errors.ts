import { printable } from "./printable.js";

/**
 * Why a lock was not acquired:
 *
 * - `held`: the wait was 0, and a key is held or has waiters.
 * - `overloaded`: the server is overloaded or at a limit; the key may be free. Try again later.
 * - `timed_out`: the wait ended.
 * - `dismissed`: see {@link DismissedError}.
 * - `lease_too_short`: less than `minWorkMs` of the lease was left, so the grant was released.
 * - `unavailable`: there was no connection or no leader, or 65,536 acquires are pending.
 * - `closed`: the client is closed.
 */
export type NotAcquiredOutcome =
  "held" | "overloaded" | "timed_out" | "dismissed" | "lease_too_short" | "unavailable" | "closed";

/** The kinds of errors, under the names that all client libraries use. */
export type ErrorOutcome =
  | NotAcquiredOutcome
  | "indeterminate"
  | "invalid_argument"
  | "permission_denied"
  | "unconfirmed"
  | "lock_lost";

const DETAILS: Record<NotAcquiredOutcome, string> = {
  held: "the key is held",
  overloaded: "the server is overloaded or at a limit; try again later",
  timed_out: "the wait timed out",
  dismissed: "dismissed by the holder",
  lease_too_short: "too little of the lease was left",
  unavailable: "no server was available",
  closed: "the client was closed",
};

/** The base class of this library's errors. */
export abstract class TicketingError extends Error {
  /** The kind of error, for a `switch` or a metric label. */
  abstract readonly outcome: ErrorOutcome;
}

/** The caller does not hold the lock. Trying again is safe. */
export class NotAcquiredError extends TicketingError {
  readonly outcome: NotAcquiredOutcome;

  constructor(outcome: NotAcquiredOutcome, detail = DETAILS[outcome]) {
    super(`not acquired: ${detail}`);
    this.outcome = outcome;
  }
}

/** A holder ended the wait of this dismissible acquire. The client never retries it. */
export class DismissedError extends NotAcquiredError {
  /** The key that the acquire was waiting for. */
  readonly key: string;
  /** The holder's text, such as "sold out". Treat it as untrusted. */
  readonly reason: string;

  constructor(key: string, reason: string) {
    super("dismissed", `${DETAILS.dismissed} of ${printable(key)}: ${printable(reason)}`);
    this.key = key;
    this.reason = reason;
  }
}

/** The lock may have been granted. The client cancels the request in the background. */
export class IndeterminateError extends TicketingError {
  readonly outcome = "indeterminate";

  constructor(detail = "no definite reply arrived") {
    super(`outcome unknown; do not enter the critical section: ${detail}`);
  }
}

/** An argument or the configuration is invalid. Retrying will not help. */
export class InvalidArgumentError extends TicketingError {
  readonly outcome: "invalid_argument" | "permission_denied" = "invalid_argument";
}

/** A key is outside the prefixes of this client's credential. */
export class PermissionDeniedError extends InvalidArgumentError {
  override readonly outcome = "permission_denied";

  constructor() {
    super("permission denied: a key is outside the prefixes of this client's credential");
  }
}

/** A release failed, so the lock may stay held until its lease expires. */
export class UnconfirmedError extends TicketingError {
  readonly outcome = "unconfirmed";

  constructor(detail = "no definite reply arrived") {
    super(`release not acknowledged; the lease will expire instead: ${detail}`);
  }
}

/** The lock no longer protects the work, or is about to expire. */
export class LockLostError extends TicketingError {
  readonly outcome = "lock_lost";
}

// Minifiers rename classes, and a process can load several copies of them: ESM, CommonJS and bundled
// ones. So both `name` and `instanceof` rest on these keys.
for (const [name, type] of Object.entries({
  TicketingError,
  NotAcquiredError,
  DismissedError,
  IndeterminateError,
  InvalidArgumentError,
  PermissionDeniedError,
  UnconfirmedError,
  LockLostError,
})) {
  const brand = Symbol.for(`ticketing-client.${name}`);
  function hasInstance(this: unknown, value: unknown): boolean {
    // An application's subclass inherits this method.
    if (this !== type) return Function.prototype[Symbol.hasInstance].call(this, value);
    return brand in Object(value);
  }
  Object.defineProperties(type, {
    name: { value: name },
    [Symbol.hasInstance]: { value: hasInstance },
  });
  Object.defineProperties(type.prototype, {
    name: { value: name, writable: true, configurable: true },
    [brand]: { value: true },
  });
}
