package io.ticketing.client;

/** The lock was definitely not acquired, and {@link #outcome} says why. Trying again is safe. */
public sealed class NotAcquiredException extends TicketingException permits DismissedException {
  private static final long serialVersionUID = 1;

  /**
   * Takes {@code HELD}, {@code OVERLOADED}, {@code TIMED_OUT}, {@code LEASE_TOO_SHORT}, {@code
   * UNAVAILABLE} or {@code CLOSED}.
   */
  public NotAcquiredException(Outcome outcome) {
    this(outcome, describe(outcome));
  }

  NotAcquiredException(Outcome outcome, String why) {
    super(outcome, "not acquired: " + why);
  }

  private static String describe(Outcome outcome) {
    return switch (outcome) {
      case HELD -> "the key is held";
      case OVERLOADED -> "the server is overloaded or at a limit; try again later";
      case TIMED_OUT -> "the wait timed out";
      case LEASE_TOO_SHORT -> "too little of the lease was left; use a longer lease";
      case UNAVAILABLE -> "no server was available";
      case CLOSED -> Backend.CLOSED;
      default -> throw new InvalidArgumentException(outcome + " needs another exception class");
    };
  }
}
