package io.ticketing.client;

/** An argument or the configuration is invalid. Retrying will not help. */
public sealed class InvalidArgumentException extends TicketingException
    permits PermissionDeniedException {
  private static final long serialVersionUID = 1;

  /** Creates the exception, for example in a test. */
  public InvalidArgumentException(String message) {
    this(Outcome.INVALID_ARGUMENT, message);
  }

  InvalidArgumentException(Outcome outcome, String message) {
    super(outcome, message);
  }

  static void check(boolean isValid, String format, Object... arguments) {
    if (!isValid) {
      throw new InvalidArgumentException(format.formatted(arguments));
    }
  }
}
