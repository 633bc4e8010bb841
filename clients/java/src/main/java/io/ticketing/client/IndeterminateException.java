package io.ticketing.client;

/** The acquire was sent and its outcome is unknown. The client cancels it in the background. */
public final class IndeterminateException extends TicketingException {
  private static final long serialVersionUID = 1;

  /** {@code why} becomes the end of the message. */
  public IndeterminateException(String why) {
    super(Outcome.INDETERMINATE, "outcome unknown; do not enter the critical section: " + why);
  }
}
