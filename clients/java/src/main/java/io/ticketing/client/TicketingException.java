package io.ticketing.client;

/**
 * The base class of this library's exceptions. They are unchecked, so Spring rolls back on them.
 */
public abstract sealed class TicketingException extends RuntimeException
    permits NotAcquiredException,
        IndeterminateException,
        InvalidArgumentException,
        UnconfirmedReleaseException {
  private static final long serialVersionUID = 1;

  TicketingException(String message) {
    super(message);
  }
}
