package io.ticketing.client;

import java.util.Collection;

/** The lock was lost before the work ended. Check which writes succeeded. */
public final class LockLostException extends TicketingException {
  private static final long serialVersionUID = 1;

  /** The message names {@code keys}. */
  public LockLostException(Collection<String> keys) {
    super(
        Outcome.LOCK_LOST,
        "the lock on " + Keys.escape(keys.toString()) + " was lost before the work ended");
  }
}
