package io.ticketing.client;

import static io.ticketing.client.Limits.NEVER;

import java.util.HashMap;
import java.util.Map;
import java.util.Objects;
import java.util.TreeMap;
import java.util.concurrent.ThreadLocalRandom;

/** The state of the successive connections to one address. */
final class Link {
  enum State {
    DOWN,
    CONNECTING,
    NEGOTIATING,
    UP
  }

  /** One attempt of a call. */
  record Request(Call call, int attempt, long sentAt, long notices) {}

  final int index;
  final Address address;

  /** Every unanswered request by id, even if its call has ended or moved on. */
  final Map<Long, Request> requests = new HashMap<>();

  final TreeMap<Long, Call> readyCancels = new TreeMap<>();
  State state = State.DOWN;

  /** Whether to send Hello (while negotiating) or Ping (while up). */
  boolean isControlDue;

  boolean isRefused;
  String problem;
  int failedDials;
  long term;
  long backoffNs = Limits.RECONNECT_MIN_NS;
  long upSince;
  long sentAt;
  long pingedAt;
  long silentSince;
  private long retryAt;
  private long urgentRetryAt;

  Link(int index, Address address) {
    this.index = index;
    this.address = address;
    problem = address + ": not connected yet";
  }

  boolean isUp() {
    return state == State.UP;
  }

  long timeout(long silenceNs, boolean isUrgent) {
    long pingAt = Math.max(Math.min(sentAt, silentSince), pingedAt) + Limits.PING_INTERVAL_NS;
    return switch (state) {
      case DOWN -> isUrgent ? urgentRetryAt : retryAt;
      case CONNECTING -> NEVER;
      case NEGOTIATING -> silentSince + silenceNs;
      case UP -> requests.isEmpty() ? NEVER : Math.min(silentSince + silenceNs, pingAt);
    };
  }

  void goDown(long now, Exception error) {
    if (isUp() && now >= upSince + Limits.RECONNECT_MAX_NS) {
      backoffNs = Limits.RECONNECT_MIN_NS;
    }
    state = State.DOWN;
    problem = address + ": " + Objects.requireNonNullElse(error.getMessage(), error);
    isRefused = error instanceof Handshake.RefusedException;
    retryAt = now + jittered(isRefused ? Limits.REFUSED_RETRY_NS : backoffNs);
    urgentRetryAt = isRefused ? retryAt : now + jittered(Limits.RECONNECT_MIN_NS);
    backoffNs = Math.min(2 * backoffNs, Limits.RECONNECT_MAX_NS);
    isControlDue = false;
    requests.clear();
  }

  private static long jittered(long pauseNs) {
    return ThreadLocalRandom.current().nextLong(pauseNs / 2, pauseNs);
  }
}
