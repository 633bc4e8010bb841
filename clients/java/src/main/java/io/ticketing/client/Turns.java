package io.ticketing.client;

import java.util.LinkedHashSet;
import java.util.Set;
import java.util.concurrent.Executor;
import java.util.concurrent.locks.ReentrantLock;

/**
 * Runs the {@code onQueued} callbacks of asynchronous acquires in turn, on a few workers. On their
 * own, a crowd's callbacks would start thousands of threads, and results would queue behind them.
 */
final class Turns implements Executor {
  private final Executor workers;
  private final ReentrantLock lock = new ReentrantLock();
  private final Set<Runnable> waiting = new LinkedHashSet<>();
  private int runners;
  private long lastTurnAt;

  Turns(Executor workers) {
    this.workers = workers;
  }

  /** The turn must not throw. */
  @Override
  public void execute(Runnable turn) {
    lock.lock();
    try {
      waiting.add(turn);
      if (runners < Limits.CALLBACKS_MAX) {
        addRunner();
      }
    } finally {
      lock.unlock();
    }
  }

  void withdraw(Runnable turn) {
    lock.lock();
    try {
      waiting.remove(turn);
    } finally {
      lock.unlock();
    }
  }

  /** Adds a worker if all callbacks are stuck, so that the other waiters still get their turns. */
  void repair() {
    lock.lock();
    try {
      if (!waiting.isEmpty() && Driver.now() - lastTurnAt >= Limits.CALLBACK_STUCK_NS) {
        addRunner();
      }
    } finally {
      lock.unlock();
    }
  }

  private void addRunner() {
    runners++;
    lastTurnAt = Driver.now();
    workers.execute(this::run);
  }

  private void run() {
    for (Runnable turn = next(); turn != null; turn = next()) {
      // An earlier callback may have left its interrupt status set.
      Thread.interrupted();
      turn.run();
    }
  }

  /** Returns null if this runner must end. */
  private Runnable next() {
    lock.lock();
    try {
      if (waiting.isEmpty()) {
        runners--;
        return null;
      }
      lastTurnAt = Driver.now();
      Runnable first = waiting.iterator().next();
      waiting.remove(first);
      return first;
    } finally {
      lock.unlock();
    }
  }
}
