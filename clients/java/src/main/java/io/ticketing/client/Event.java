package io.ticketing.client;

import java.time.Duration;
import java.util.List;

/** The argument of the {@linkplain ClientBuilder#onEvent hook}. */
public sealed interface Event {
  /** An acquire with valid arguments ended, as {@code ACQUIRED} or with its error's outcome. */
  record AcquireEnded(List<String> keys, Outcome outcome, Duration waitTime) implements Event {}

  /**
   * A ticket ended as {@code RELEASED}, {@code LOST}, {@code UNCONFIRMED} or {@code DETACHED}. The
   * hold time runs until the release starts.
   */
  record LockEnded(List<String> keys, Outcome outcome, Duration holdTime) implements Event {}

  /** A connection is ready for requests. */
  record Connected(String address) implements Event {}

  /** A connection ended, or an attempt to connect failed with a new cause. */
  record Disconnected(String address, String cause) implements Event {}
}
