package io.ticketing.client;

import java.util.HashSet;
import java.util.LinkedHashSet;
import java.util.Set;
import java.util.concurrent.Executor;
import java.util.concurrent.Future;
import java.util.concurrent.locks.ReentrantLock;
import java.util.function.BiFunction;
import java.util.function.LongSupplier;

/**
 * Paces the {@code onQueued} callbacks. On their own, a crowd's callbacks would occupy thousands of
 * threads, and results would queue behind them.
 *
 * <p>Callbacks start in bursts. Once those of a burst have returned, none runs for as long as the
 * burst took. The next holders are often the ones in their callbacks, so without that pause a queue
 * would move no faster than the callbacks. A quick burst makes the next one larger.
 */
final class Turns {
  /** One waiter's place among the turns. */
  static final class Turn {
    private final Executor executor;
    private final Runnable callback;
    private boolean isWithdrawn;

    /** The callback must call {@link Turns#end}, and must not throw. */
    Turn(Executor executor, Runnable callback) {
      this.executor = executor;
      this.callback = callback;
    }
  }

  private final LongSupplier clock;
  private final BiFunction<Long, Runnable, Future<?>> scheduler;
  private final ReentrantLock lock = new ReentrantLock();

  // The waiters near the front of their key's queue alternate with the others.
  private final Set<Turn> front = new LinkedHashSet<>();
  private final Set<Turn> back = new LinkedHashSet<>();
  private boolean isBackNext;

  /** The turns of the latest burst that have not ended. */
  private final Set<Turn> burst = new HashSet<>();

  /** Those of earlier bursts. */
  private final Set<Turn> stuck = new HashSet<>();

  private int burstSize = Limits.BURST_CALLBACKS_MIN;
  private long startedAt;
  private long pausedUntil;
  private Future<?> timer;
  private long timerAt;

  /** The scheduler takes a delay in nanoseconds. */
  Turns(LongSupplier clock, BiFunction<Long, Runnable, Future<?>> scheduler) {
    this.clock = clock;
    this.scheduler = scheduler;
  }

  /** The waiter's previous turn must have ended. */
  void request(Turn turn, QueuePosition position) {
    update(
        () -> {
          if (!turn.isWithdrawn) {
            (isFront(position) ? front : back).add(turn);
          }
        });
  }

  /** Takes note of a newer position for a turn that was requested. */
  void move(Turn turn, QueuePosition position) {
    update(
        () -> {
          if (isFront(position) && back.remove(turn)) {
            front.add(turn);
          }
        });
  }

  void end(Turn turn) {
    update(() -> remove(turn));
  }

  /** Ends the turn, and refuses further requests. Its callback must not be running. */
  void withdraw(Turn turn) {
    update(
        () -> {
          turn.isWithdrawn = true;
          front.remove(turn);
          back.remove(turn);
          remove(turn);
        });
  }

  private static boolean isFront(QueuePosition position) {
    return position.ahead() < Limits.FRONT_WAITERS;
  }

  private void update(Runnable change) {
    lock.lock();
    try {
      change.run();
      advance();
    } finally {
      lock.unlock();
    }
  }

  private void remove(Turn turn) {
    stuck.remove(turn);
    if (burst.remove(turn) && burst.isEmpty()) {
      endBurst();
    }
  }

  private void advance() {
    if (!hasRequests()) {
      return;
    }
    long now = clock.getAsLong();
    if (!burst.isEmpty() && now >= startedAt + Limits.BURST_MAX_NS) {
      endBurst();
    }
    long startAt = burst.isEmpty() ? pausedUntil : startedAt + Limits.BURST_MAX_NS;
    if (now >= startAt) {
      startBurst(now);
      startAt = now + Limits.BURST_MAX_NS;
    }
    if (hasRequests() && startAt != timerAt) {
      if (timer != null) {
        timer.cancel(false);
      }
      timer = scheduler.apply(startAt - now, () -> update(() -> {}));
      timerAt = startAt;
    }
  }

  private boolean hasRequests() {
    return !front.isEmpty() || !back.isEmpty();
  }

  private void startBurst(long now) {
    startedAt = now;
    int size = Math.max(1, burstSize - stuck.size());
    while (burst.size() < size && hasRequests()) {
      Set<Turn> waiting = front.isEmpty() || (isBackNext && !back.isEmpty()) ? back : front;
      isBackNext = !isBackNext;
      Turn turn = waiting.iterator().next();
      waiting.remove(turn);
      burst.add(turn);
      turn.executor.execute(turn.callback);
    }
  }

  private void endBurst() {
    long now = clock.getAsLong();
    long tookNs = now - startedAt;
    stuck.addAll(burst);
    burst.clear();
    if (tookNs >= Limits.BURST_UNPAUSED_NS) {
      pausedUntil = now + Math.min(tookNs, Limits.BURST_MAX_NS);
    }
    // Only a burst that left others waiting shows whether a larger one is affordable.
    boolean grows = tookNs < Limits.BURST_QUICK_NS && hasRequests();
    burstSize =
        grows
            ? Math.min(2 * burstSize, Limits.BURST_CALLBACKS_MAX)
            : Math.max(burstSize / 2, Limits.BURST_CALLBACKS_MIN);
  }
}
