package io.ticketing.client;

/** An argument or the configuration is invalid. Retrying will not help. */
public final class InvalidArgumentException extends TicketingException {
  private static final long serialVersionUID = 1;

  InvalidArgumentException(String message) {
    super(message);
  }

  static void check(boolean isValid, String format, Object... arguments) {
    if (!isValid) {
      throw new InvalidArgumentException(format.formatted(arguments));
    }
  }
}
