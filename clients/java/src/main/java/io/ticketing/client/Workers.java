package io.ticketing.client;

import static java.util.concurrent.TimeUnit.NANOSECONDS;

import java.util.ArrayDeque;
import java.util.Queue;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Executor;
import java.util.concurrent.Future;
import java.util.concurrent.ScheduledThreadPoolExecutor;
import java.util.concurrent.ThreadFactory;
import java.util.concurrent.TimeoutException;
import java.util.concurrent.locks.Condition;
import java.util.concurrent.locks.ReentrantLock;
import java.util.function.Supplier;

/**
 * Runs the application's code, and timers that can outlive the client.
 *
 * <p>The last idle worker starts another before it runs a task, so a task that blocks delays no
 * other. Unlike a cached thread pool, this keeps a task for which no thread can be started. The
 * JDK's common pool and delay thread are of no use here, because any code in the process can block
 * them.
 */
final class Workers implements Executor {
  private final ThreadFactory factory;
  private final int threadsMax;
  private final ScheduledThreadPoolExecutor scheduler;
  private final ReentrantLock lock = new ReentrantLock();
  private final Condition hasTask = lock.newCondition();
  private final Queue<Runnable> tasks = new ArrayDeque<>();
  private int threads;
  private int idle;
  private int reserve;
  private long startAt;

  Workers(ThreadFactory factory, int threadsMax) {
    this.factory = factory;
    this.threadsMax = threadsMax;
    scheduler = new ScheduledThreadPoolExecutor(1, task -> named("scheduler", task));
    scheduler.setRemoveOnCancelPolicy(true);
    scheduler.setKeepAliveTime(Limits.WORKER_IDLE_NS, NANOSECONDS);
    scheduler.allowCoreThreadTimeOut(true);
  }

  /** The thread inherits no thread locals from the request that happens to start it. */
  static Thread newThread(Runnable task) {
    return new Thread(null, task, "", 0, false);
  }

  /** Returns a daemon thread that has not started. */
  Thread named(String name, Runnable task) {
    Thread thread = factory.newThread(task);
    thread.setName("ticketing-" + name);
    thread.setDaemon(true);
    return thread;
  }

  /** Sets the number of idle workers to keep. With none, every thread ends once it has no work. */
  void reserve(int count) {
    lock.lock();
    try {
      reserve = count;
      ensureIdle(count);
    } finally {
      lock.unlock();
    }
  }

  /** Starts a worker that is missing because the process was at its thread limit. */
  void repair() {
    lock.lock();
    try {
      ensureIdle(tasks.isEmpty() ? reserve : 1);
    } finally {
      lock.unlock();
    }
  }

  @Override
  public void execute(Runnable task) {
    lock.lock();
    try {
      tasks.add(task);
      ensureIdle(1);
      hasTask.signal();
    } finally {
      lock.unlock();
    }
  }

  /** The task must not block. */
  Future<?> schedule(long delayNs, Runnable task) {
    return scheduler.schedule(task, delayNs, NANOSECONDS);
  }

  /** The task must neither block nor throw. */
  Future<?> repeat(long delayNs, Runnable task) {
    return scheduler.scheduleWithFixedDelay(task, delayNs, delayNs, NANOSECONDS);
  }

  /** Once {@code source} is done, completes a new future with {@code value} on a worker. */
  <T> CompletableFuture<T> deliver(CompletableFuture<?> source, Supplier<T> value) {
    var result = new CompletableFuture<T>();
    source.thenRunAsync(
        () -> {
          try {
            result.complete(value.get());
          } catch (Throwable e) {
            result.completeExceptionally(e);
          }
        },
        this);
    return result;
  }

  /** Returns whether the future is done in time. Defers an interrupt until then. */
  static boolean await(Future<?> future, long timeoutNs) {
    long deadline = Driver.now() + timeoutNs;
    boolean isInterrupted = false;
    while (!future.isDone()) {
      try {
        future.get(deadline - Driver.now(), NANOSECONDS);
      } catch (InterruptedException e) {
        isInterrupted = true;
      } catch (ExecutionException | TimeoutException e) {
        break;
      }
    }
    if (isInterrupted) {
      Thread.currentThread().interrupt();
    }
    return future.isDone();
  }

  private void ensureIdle(int count) {
    while (idle < count && threads < threadsMax && Driver.now() >= startAt) {
      try {
        named("worker", this::work).start();
        threads++;
        idle++;
      } catch (OutOfMemoryError | RuntimeException e) {
        startAt = Driver.now() + Limits.THREAD_RETRY_NS;
      }
    }
  }

  private void work() {
    lock.lock();
    try {
      while (awaitTask()) {
        Runnable task = tasks.remove();
        idle--;
        ensureIdle(1);
        lock.unlock();
        try {
          // An earlier callback may have left its interrupt status set.
          Thread.interrupted();
          task.run();
        } finally {
          lock.lock();
          idle++;
        }
      }
    } finally {
      threads--;
      idle--;
      lock.unlock();
    }
  }

  /** Returns false if this worker is surplus. */
  private boolean awaitTask() {
    // Signals wake the workers in turn, so a large pool would never time out under steady load.
    long leftNs = idle > Limits.WORKERS_IDLE_MAX ? 0 : Limits.WORKER_IDLE_NS;
    while (tasks.isEmpty() && (leftNs > 0 || idle <= reserve)) {
      try {
        leftNs = hasTask.awaitNanos(Limits.WORKER_IDLE_NS);
      } catch (InterruptedException e) {
        leftNs = 0;
      }
    }
    return !tasks.isEmpty();
  }
}
