package io.ticketing.client;

/** A holder ended the wait of this dismissible acquire. The client never retries it. */
public final class DismissedException extends NotAcquiredException {
  private static final long serialVersionUID = 1;

  private final String key;
  private final String reason;

  /** Creates the exception, for example in a test. */
  public DismissedException(String key, String reason) {
    super(Outcome.DISMISSED, Keys.escape("dismissed by the holder of " + key + ": " + reason));
    this.key = key;
    this.reason = reason;
  }

  /** Returns the key that the acquire was waiting for. */
  public String key() {
    return key;
  }

  /** Returns the holder's text, such as "sold out". Treat it as untrusted. */
  public String reason() {
    return reason;
  }
}
