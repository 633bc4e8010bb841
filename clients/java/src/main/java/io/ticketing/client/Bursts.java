package io.ticketing.client;

import java.util.HashSet;
import java.util.Set;

/**
 * Limits how many callbacks run at once, and pauses them. {@code
 * clients/rust/src/sans_io/states.md} has the rules. Times are in nanoseconds. It is not
 * thread-safe.
 */
final class Bursts {
  /** The latest burst's callbacks that have not returned. */
  private final Set<Object> running = new HashSet<>();

  /** Those of earlier bursts. */
  private final Set<Object> stuck = new HashSet<>();

  private int size = Limits.BURST_SIZE_MIN;

  /** How many more may join the latest burst. */
  private int room;

  /** Whether it ran out of room before a callback returned. */
  private boolean wasFull;

  private long lastStartAt;
  private long pausedUntil;

  /** The duration of the latest burst with the smallest size. */
  private long baselineNs;

  /** Returns when a callback may start, unless one returns before then. */
  long nextStart(long now) {
    if (!running.isEmpty() && room == 0) {
      if (now < lastStartAt + Limits.BURST_MAX_NS) {
        return lastStartAt + Limits.BURST_MAX_NS;
      }
      endBurst(now);
    }
    return pausedUntil;
  }

  void start(Object callback, long now) {
    if (running.isEmpty()) {
      room = Math.max(1, size - stuck.size());
    }
    running.add(callback);
    room--;
    wasFull = room == 0;
    lastStartAt = now;
  }

  /** Ignores a callback that has not started. */
  void end(Object callback, long now) {
    if (stuck.remove(callback)) {
      pausedUntil = now + Limits.BURST_MAX_NS;
    } else if (running.remove(callback)) {
      room = 0;
      if (running.isEmpty()) {
        endBurst(now);
      }
    }
  }

  private void endBurst(long now) {
    stuck.addAll(running);
    running.clear();
    long tookNs = now - lastStartAt;
    if (tookNs >= Limits.BURST_PAUSE_MIN_NS) {
      pausedUntil = Math.max(pausedUntil, now + Math.min(tookNs, Limits.BURST_MAX_NS));
    }
    if (size == Limits.BURST_SIZE_MIN) {
      baselineNs = tookNs;
    }
    long quickNs = Math.max(Limits.BURST_QUICK_NS, baselineNs * 3 / 2);
    if (wasFull && tookNs < Math.min(quickNs, Limits.BURST_MAX_NS / 2)) {
      size = Math.min(2 * size, Limits.BURST_SIZE_MAX);
    } else {
      size = Math.max(size / 2, Limits.BURST_SIZE_MIN);
    }
  }
}
