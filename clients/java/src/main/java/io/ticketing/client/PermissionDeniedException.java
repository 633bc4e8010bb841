package io.ticketing.client;

/** A key is outside the prefixes of this client's credential. */
public final class PermissionDeniedException extends InvalidArgumentException {
  private static final long serialVersionUID = 1;

  /** Creates the exception, for example in a test. */
  public PermissionDeniedException() {
    super(
        Outcome.PERMISSION_DENIED,
        "permission denied: a key is outside the prefixes of this client's credential");
  }
}
