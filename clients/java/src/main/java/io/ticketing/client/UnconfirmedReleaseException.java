package io.ticketing.client;

/** A release may not have taken effect. The lease expires regardless. */
public final class UnconfirmedReleaseException extends TicketingException {
  private static final long serialVersionUID = 1;

  /** {@code why} becomes the end of the message. */
  public UnconfirmedReleaseException(String why) {
    super(Outcome.UNCONFIRMED, "release not acknowledged; the lease will expire instead: " + why);
  }
}
