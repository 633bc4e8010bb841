package io.ticketing.client;

import static io.ticketing.client.Limits.NEVER;

import java.io.IOException;
import java.net.UnknownHostException;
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

  final String address;

  /** Whether the address is configured, not advertised. */
  final boolean isSeed;

  /** Every unanswered request by id, even if its call has ended or moved on. */
  final Map<Long, Request> requests = new HashMap<>();

  final TreeMap<Long, Call> readyCancels = new TreeMap<>();
  State state = State.DOWN;

  /** Whether to send Hello (while negotiating) or Ping (while up). */
  boolean isControlDue;

  /** Whether the server owes a Pong, although no request may be outstanding. */
  boolean isProbed;

  /** Whether another node has taken over this server's slot. */
  boolean isReplaced;

  /** False if other links do its job. A seed then redials slowly, and any other link closes. */
  boolean isWanted = true;

  /** Whether the last attempt to connect ended in a configuration error. */
  boolean isRefused;

  /** All replies that arrived before this time have been handled. */
  long caughtUpAt;

  /** Whether the last check for a backlog found one. */
  boolean isBehind;

  /** Whether the write that began at {@link #sentAt} is unfinished. Set before each timeout. */
  boolean isWriting;

  /** The last read of at least {@link Limits#FLOOD_BYTES}. */
  long floodedAt = -Limits.FLOOD_TAIL_NS;

  /** Why the last connection or attempt ended; null if none has. */
  String cause;

  byte slot = Reply.SLOT_UNKNOWN;
  Topology topology = Topology.UNKNOWN;
  int failedDials;
  long term;
  long backoffNs = Limits.RECONNECT_MIN_NS;
  long upSince;
  long sentAt;
  long pingedAt;
  long silentSince;
  private long retryAt;
  private long urgentRetryAt;

  Link(String address, boolean isSeed, long dialAt) {
    this.address = address;
    this.isSeed = isSeed;
    retryAt = urgentRetryAt = dialAt;
  }

  String problem() {
    return address + ": " + Objects.requireNonNullElse(cause, "not connected yet");
  }

  boolean serves(int slot) {
    return slot != Reply.SLOT_UNKNOWN && this.slot == slot && !isReplaced;
  }

  boolean awaitsReply() {
    return isProbed || !requests.isEmpty();
  }

  /** Whether the link is no longer needed, and can close without losing a reply. */
  boolean isDrained() {
    return !isSeed && !isWanted && requests.isEmpty();
  }

  boolean isUp() {
    return state == State.UP;
  }

  /** After a large read, more replies may be on their way from the server's buffers. */
  void checkBacklog(long now, boolean hasUnread) {
    isBehind = hasUnread || now - floodedAt < Limits.FLOOD_TAIL_NS;
    if (hasUnread) {
      silentSince = now;
    }
    if (!isBehind) {
      caughtUpAt = now;
    }
  }

  /** Whether the server, not the client, keeps further acquires from being sent. */
  boolean isCongested(long now) {
    return requests.size() >= Limits.IN_FLIGHT_MAX
        || (isWriting && now - sentAt >= Limits.PAUSE_NS);
  }

  long timeout(long deadAt, boolean isUrgent) {
    if (isDrained()) {
      return 0;
    }
    long pingAt = Math.max(Math.min(sentAt, silentSince), pingedAt) + Limits.PING_INTERVAL_NS;
    return switch (state) {
      case DOWN -> isUrgent && isWanted ? urgentRetryAt : retryAt;
      case CONNECTING -> NEVER;
      case NEGOTIATING -> deadAt;
      case UP -> awaitsReply() ? Math.min(deadAt, pingAt) : NEVER;
    };
  }

  void goDown(long now, Throwable error) {
    if (isUp() && now >= upSince + Limits.RECONNECT_MAX_NS) {
      backoffNs = Limits.RECONNECT_MIN_NS;
    }
    state = State.DOWN;
    boolean isSelfExplanatory =
        error instanceof IOException && !(error instanceof UnknownHostException);
    cause = isSelfExplanatory && error.getMessage() != null ? error.getMessage() : error.toString();
    isRefused = error instanceof Handshake.RefusedException;
    retryAt = now + jittered(isRefused ? Limits.RECONNECT_MAX_NS : backoffNs);
    urgentRetryAt = isRefused ? retryAt : now + jittered(Limits.RECONNECT_MIN_NS);
    backoffNs = Math.min(2 * backoffNs, Limits.RECONNECT_MAX_NS);
    isControlDue = isProbed = isBehind = isWriting = false;
    requests.clear();
  }

  private static long jittered(long pauseNs) {
    return ThreadLocalRandom.current().nextLong(pauseNs / 2, pauseNs);
  }
}
