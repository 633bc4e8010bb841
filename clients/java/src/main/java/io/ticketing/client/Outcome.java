package io.ticketing.client;

import java.util.Locale;

/** How an acquire, a release or a lock ended. */
public enum Outcome {
  /** The caller received a ticket. */
  ACQUIRED,
  /** The wait was zero, and a key is held or has waiters. */
  HELD,
  /** The server is overloaded or at a limit; the key may be free. Try again after a pause. */
  OVERLOADED,
  /** The wait ended before the lock became available. */
  TIMED_OUT,
  /** See {@link DismissedException}. */
  DISMISSED,
  /** The grant had too little of its lease left, so the client released it. */
  LEASE_TOO_SHORT,
  /** There was no connection or no leader, or 16,384 acquires were pending. */
  UNAVAILABLE,
  /** The client was closed first. */
  CLOSED,
  /** See {@link IndeterminateException}. */
  INDETERMINATE,
  /** See {@link InvalidArgumentException}. */
  INVALID_ARGUMENT,
  /** See {@link PermissionDeniedException}. */
  PERMISSION_DENIED,
  /** The caller canceled or interrupted the acquire. */
  CANCELED,
  /** See {@link UnconfirmedReleaseException}. */
  UNCONFIRMED,
  /** See {@link LockLostException}. */
  LOCK_LOST,
  /** The lock was held until its release. */
  RELEASED,
  /** The lock may have ended before its release. */
  LOST,
  /** See {@link Ticket#detach}. */
  DETACHED;

  /** Returns the name that all client libraries use, such as {@code timed_out}. */
  @Override
  public String toString() {
    return name().toLowerCase(Locale.ROOT);
  }
}
