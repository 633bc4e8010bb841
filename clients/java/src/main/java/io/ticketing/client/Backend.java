package io.ticketing.client;

import io.ticketing.client.Call.Acquire;
import io.ticketing.client.Call.Release;
import java.util.Optional;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.Future;
import java.util.concurrent.ThreadFactory;
import java.util.function.Consumer;

/** Executes a client's validated calls, on servers or in a fake. All methods are thread-safe. */
abstract class Backend {
  static final String CLOSED = "the client is closed";

  final Workers workers;
  final Turns turns;
  final Reporter reporter;

  /** Accepted grants that their callers have not taken yet. Removing one takes ownership. */
  final Set<Acquire> unclaimed = ConcurrentHashMap.newKeySet();

  Backend(ThreadFactory threads, Consumer<? super Event> hook) {
    workers = new Workers(threads, Limits.WORKERS_MAX);
    turns = new Turns(Driver::now, workers::schedule);
    reporter = new Reporter(workers, hook);
  }

  abstract void acquire(Acquire call);

  /** Cancels an acquire, or releases its unclaimed grant. Repeating this is harmless. */
  abstract void abandon(Acquire call);

  abstract void release(Release call);

  abstract void awaitReady(long timeoutNs) throws InterruptedException;

  abstract Optional<String> domain();

  abstract void close();

  /** Adds the last connection errors to a message. */
  String explain(String message) {
    return message;
  }

  /** Enforces overdue deadlines. Waiting callers do this, so they depend on no other thread. */
  void supervise() {}

  /** Waits for a future that the backend completes by a deadline, deferring interrupts. */
  final void await(Future<?> future) {
    while (!Workers.await(future, Limits.WATCHDOG_NS)) {
      supervise();
    }
  }
}
