package io.ticketing.client;

/** The acquire was sent and its outcome is unknown. The client cancels it in the background. */
public final class IndeterminateException extends TicketingException {
  private static final long serialVersionUID = 1;

  IndeterminateException(String why) {
    super("outcome unknown; do not enter the critical section: " + why);
  }
}
