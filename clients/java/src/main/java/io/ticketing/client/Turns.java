package io.ticketing.client;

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

  private final Bursts bursts = new Bursts();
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
    update(() -> bursts.end(turn, clock.getAsLong()));
  }

  /** Ends the turn, and refuses further requests. Its callback must not be running. */
  void withdraw(Turn turn) {
    update(
        () -> {
          turn.isWithdrawn = true;
          front.remove(turn);
          back.remove(turn);
          bursts.end(turn, clock.getAsLong());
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

  /** Starts the callbacks that may start, and sets the timer for the others. */
  private void advance() {
    long now = clock.getAsLong();
    while (!front.isEmpty() || !back.isEmpty()) {
      long startAt = bursts.nextStart(now);
      if (now < startAt) {
        setTimer(startAt, now);
        return;
      }
      Set<Turn> waiting = front.isEmpty() || (isBackNext && !back.isEmpty()) ? back : front;
      isBackNext = !isBackNext;
      Turn turn = waiting.iterator().next();
      waiting.remove(turn);
      bursts.start(turn, now);
      turn.executor.execute(turn.callback);
    }
  }

  private void setTimer(long at, long now) {
    if (at == timerAt) {
      return;
    }
    if (timer != null) {
      timer.cancel(false);
    }
    timer = scheduler.apply(at - now, () -> update(() -> {}));
    timerAt = at;
  }
}
