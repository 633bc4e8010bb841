package io.ticketing.client;

/** The lock was definitely not acquired. Trying again is safe. */
public final class NotAcquiredException extends TicketingException {
  private static final long serialVersionUID = 1;

  /** Why a lock was not acquired. */
  public enum Reason {
    /** The wait timed out. */
    TIMED_OUT("the wait timed out"),
    /** The key is held and the wait was zero, or the server is at capacity. */
    BUSY("the key is held, or the server is at capacity"),
    /** No connection became available during the wait. */
    NOT_CONNECTED("no connection to a server within the wait"),
    /** No leader accepted the request during the wait. */
    NO_LEADER("no leader was available within the wait"),
    /** This client already has 16,384 pending acquires. */
    CLIENT_FULL("too many pending acquires; lower the concurrency or use more clients"),
    /** The grant had too little of its lease left, so the client released it. */
    LEASE_TOO_SHORT("too little of the lease was left; use a longer lease"),
    /** The client is closed. */
    CLOSED("the client is closed");

    final String text;

    Reason(String text) {
      this.text = text;
    }
  }

  private final Reason reason;

  NotAcquiredException(Reason reason) {
    this(reason, null);
  }

  NotAcquiredException(Reason reason, String detail) {
    super("not acquired: " + reason.text + (detail == null ? "" : " (" + detail + ")"));
    this.reason = reason;
  }

  /** Returns why the lock was not acquired. */
  public Reason reason() {
    return reason;
  }
}
