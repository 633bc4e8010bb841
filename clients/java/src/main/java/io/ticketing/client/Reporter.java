package io.ticketing.client;

import static java.lang.System.Logger.Level.WARNING;

import java.util.ArrayDeque;
import java.util.Queue;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Executor;
import java.util.concurrent.atomic.AtomicLong;
import java.util.concurrent.locks.ReentrantLock;
import java.util.function.Consumer;

/** Calls the hook and the logger on workers, because either may block or throw. */
final class Reporter {
  private static final System.Logger LOG = System.getLogger(Reporter.class.getPackageName());

  private final Executor workers;
  private final Consumer<? super Event> hook;
  private final Channel events = new Channel("onEvent hook");
  private final Channel messages = new Channel("logger");

  /** The hook may be null. */
  Reporter(Executor workers, Consumer<? super Event> hook) {
    this.workers = workers;
    this.hook = hook;
  }

  void report(Event event) {
    if (hook != null) {
      events.add(() -> hook.accept(event));
    }
  }

  /** The error may be null. */
  void warn(String message, Throwable error) {
    messages.add(() -> LOG.log(WARNING, message, error));
  }

  /** Waits a limited time for the hook and the logger to catch up. */
  void flush() {
    long deadline = Driver.now() + Limits.FLUSH_TIMEOUT_NS;
    Workers.await(events.drained, Limits.FLUSH_TIMEOUT_NS);
    events.logDrops();
    Workers.await(messages.drained, deadline - Driver.now());
  }

  /** A bounded queue whose tasks run one at a time. */
  private final class Channel {
    private final String consumer;
    private final ReentrantLock lock = new ReentrantLock();
    private final Queue<Runnable> tasks = new ArrayDeque<>();
    private final AtomicLong dropped = new AtomicLong();
    private volatile CompletableFuture<Void> drained = CompletableFuture.completedFuture(null);
    private boolean hasFailed;

    Channel(String consumer) {
      this.consumer = consumer;
    }

    void add(Runnable task) {
      lock.lock();
      try {
        if (tasks.size() < Limits.EVENTS_MAX) {
          tasks.add(task);
        } else if (dropped.getAndIncrement() == 0 && this == events) {
          warn("the onEvent hook is too slow; dropping events", null);
        }
        if (drained.isDone()) {
          drained = new CompletableFuture<>();
          workers.execute(this::drain);
        }
      } finally {
        lock.unlock();
      }
    }

    void logDrops() {
      long count = dropped.getAndSet(0);
      if (count > 0) {
        warn("dropped " + count + " events, because the " + consumer + " is too slow", null);
      }
    }

    private void drain() {
      for (Runnable task = next(); task != null; task = next()) {
        try {
          task.run();
        } catch (Throwable e) {
          if (!hasFailed) {
            hasFailed = true;
            warn("the " + consumer + " failed; further failures are not logged", e);
          }
        }
      }
    }

    private Runnable next() {
      lock.lock();
      try {
        if (tasks.size() <= 1) {
          logDrops();
        }
        if (tasks.isEmpty()) {
          drained.complete(null);
        }
        return tasks.poll();
      } finally {
        lock.unlock();
      }
    }
  }
}
