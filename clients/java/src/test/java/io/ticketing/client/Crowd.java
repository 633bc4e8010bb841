package io.ticketing.client;

import java.time.Duration;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionException;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.concurrent.atomic.AtomicLong;
import java.util.concurrent.locks.LockSupport;

/** The driver's command {@code crowd}, which starts many calls at once and counts how they end. */
final class Crowd {
  /** The fields of the event, once all calls have ended. */
  final CompletableFuture<String> summary = new CompletableFuture<>();

  private final TicketingClient client;
  private final AcquireOptions options;
  private final boolean isScoped;
  private final AtomicInteger unfinished = new AtomicInteger();
  private final AtomicLong positions = new AtomicLong();
  private final Map<Object, Integer> counts = new ConcurrentHashMap<>();
  private final List<Runnable> cancels = new ArrayList<>();

  Crowd(TicketingClient client, AcquireOptions options, String flags, Duration callback) {
    this.client = client;
    this.options =
        options.withOnQueued(flags.contains("on_queued") ? position -> block(callback) : null);
    isScoped = flags.contains("scope");
  }

  void start(int calls, Map<String, Mode> patterns, boolean isBlocking) {
    unfinished.set(calls);
    for (int call = 0; call < calls; call++) {
      String number = Integer.toString(call);
      var keys = new HashMap<String, Mode>();
      patterns.forEach((pattern, mode) -> keys.put(pattern.replace("#", number), mode));
      cancels.add(isBlocking ? startThread(keys) : startFuture(keys));
    }
  }

  void cancel() {
    cancels.forEach(Runnable::run);
  }

  private Runnable startThread(Map<String, Mode> keys) {
    var thread =
        new Thread(
            () -> {
              try {
                count(lockAndRelease(keys), null);
              } catch (InterruptedException | RuntimeException e) {
                count(null, e);
              }
            });
    thread.start();
    return thread::interrupt;
  }

  private boolean lockAndRelease(Map<String, Mode> keys) throws InterruptedException {
    var ticket = client.acquire(keys, options);
    if (!isScoped) {
      return ticket.release();
    }
    ticket.close();
    return true;
  }

  private Runnable startFuture(Map<String, Mode> keys) {
    if (isScoped) {
      var scope =
          client.withLockAsync(keys, options, ticket -> CompletableFuture.completedFuture(true));
      scope.whenComplete(this::count);
      return () -> scope.cancel(false);
    }
    var acquire = client.acquireAsync(keys, options);
    acquire.thenCompose(Ticket::releaseAsync).whenComplete(this::count);
    return () -> acquire.cancel(false);
  }

  private void block(Duration callback) {
    positions.incrementAndGet();
    long end = System.nanoTime() + callback.toNanos();
    for (long left = callback.toNanos(); left > 0; left = end - System.nanoTime()) {
      LockSupport.parkNanos(left);
    }
  }

  private void count(Boolean wasCurrent, Throwable error) {
    if (error == null) {
      counts.merge(wasCurrent ? "released" : "not_current", 1, Integer::sum);
    } else {
      var cause = error instanceof CompletionException ? error.getCause() : error;
      counts.merge(ConformanceDriver.kindOf(cause), 1, Integer::sum);
    }
    if (unfinished.decrementAndGet() == 0) {
      var fields = new StringBuilder().append(positions);
      counts.forEach((kind, count) -> fields.append('\t').append(kind).append('\t').append(count));
      summary.complete(fields.toString());
    }
  }
}
