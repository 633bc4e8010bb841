package io.ticketing.client;

/**
 * The base class of this library's exceptions. They are unchecked, so Spring rolls back on them.
 */
public abstract sealed class TicketingException extends RuntimeException
    permits NotAcquiredException,
        IndeterminateException,
        InvalidArgumentException,
        LockLostException,
        UnconfirmedReleaseException {
  private static final long serialVersionUID = 1;

  private final Outcome outcome;

  TicketingException(Outcome outcome, String message) {
    super(message);
    this.outcome = outcome;
  }

  /** Returns the kind of failure, for a {@code switch} or a metric label. */
  public Outcome outcome() {
    return outcome;
  }
}
