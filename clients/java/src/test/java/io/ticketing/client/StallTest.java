package io.ticketing.client;

import static java.util.concurrent.TimeUnit.MILLISECONDS;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.time.Duration;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.ForkJoinPool;
import java.util.concurrent.Semaphore;
import java.util.concurrent.ThreadFactory;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.logging.Logger;
import java.util.regex.Pattern;
import java.util.stream.Stream;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.Test;

/** Neither the application's code nor the loss of a thread may stall the client. */
class StallTest extends ServerFixture {
  private static final AcquireOptions SHORT_WAIT = OPTIONS.withWait(Duration.ofMillis(300));

  private final Logger logger = Logger.getLogger("io.ticketing.client");
  private final CountDownLatch testEnded = new CountDownLatch(1);
  private final Semaphore blocked = new Semaphore(0);

  @AfterEach
  void unblock() {
    logger.setFilter(null);
    testEnded.countDown();
  }

  @Test
  void blockedCallbacksAndJdkPoolsDelayNothing() throws Exception {
    var timeout = new CompletableFuture<Void>();
    timeout.thenRun(this::block);
    timeout.completeOnTimeout(null, 1, MILLISECONDS);
    blocked.acquire();
    for (int i = 0; i < ForkJoinPool.getCommonPoolParallelism(); i++) {
      ForkJoinPool.commonPool().execute(this::awaitEnd);
    }
    var holder = client.acquire(key, OPTIONS);
    for (int i = 0; i < 2 * Limits.WORKERS_IDLE_MAX; i++) {
      client
          .acquireAsync(key, OPTIONS.withMode(Mode.SHARED))
          .thenAccept(Ticket::close)
          .thenRun(this::block);
    }
    holder.close();
    blocked.acquire(2 * Limits.WORKERS_IDLE_MAX);
    var ticket = client.acquireAsync(key, OPTIONS).thenApplyAsync(held -> held).get();
    ticket.ending(ticket.timeLeft().minusMillis(10)).get();
    assertTrue(ticket.releaseAsync().get());
  }

  @Test
  void blockedOnQueuedStrandsNoGrant() throws Exception {
    var holder = client.acquire(key, OPTIONS);
    var future = client.acquireAsync(key, OPTIONS.withOnQueued(position -> block()));
    blocked.acquire();
    holder.close();
    future.get().close();
  }

  @Test
  void blockedOnQueuedCallbacksDenyNoWaiterItsTurn() throws Exception {
    var holder = client.acquire(key, OPTIONS);
    var options = OPTIONS.withOnQueued(position -> block());
    var futures =
        Stream.generate(() -> client.acquireAsync(key, options))
            .limit(Limits.BURST_SIZE_MIN + 1)
            .toList();
    blocked.acquire(futures.size());
    futures.forEach(future -> future.cancel(false));
    holder.close();
  }

  @Test
  void loggerThatThrowsAndThenBlocksDelaysNothing() throws Exception {
    var hasThrown = new AtomicBoolean();
    logger.setFilter(
        record -> {
          if (!hasThrown.getAndSet(true)) {
            throw new StackOverflowError();
          }
          block();
          return false;
        });
    try (var offline = TicketingClient.single("127.0.0.1:1").connect()) {
      blocked.acquire();
      assertUnavailable(offline, "127.0.0.1:1");
    }
  }

  @Test
  void threadLimitIsReportedAndSurvived() throws Exception {
    for (String role : List.of("reader", "writer")) {
      var isLimited = new AtomicBoolean(true);
      var failed = new CompletableFuture<Event>();
      try (var other = builder().onEvent(failed::complete).connect(limited(role, isLimited))) {
        failed.get();
        assertUnavailable(other, "native thread");
        isLimited.set(false);
        other.acquire(key, OPTIONS).close();
      }
    }
  }

  @Test
  void resultWaitsForAWorkerToStart() throws Exception {
    var isLimited = new AtomicBoolean(true);
    try (var other = builder().connect(limited("worker", isLimited))) {
      var future = other.acquireAsync(key, OPTIONS);
      other.acquire(key + "/blocking", OPTIONS).close();
      isLimited.set(false);
      future.get().close();
    }
  }

  @Test
  void deadlinesHoldWithoutTheTimerThread() {
    try (var other = builder().connect(dead("timer|reader"))) {
      assertUnavailable(other, "not connected");
    }
  }

  @Test
  void blockingCallsEndWithoutAnyBackgroundThread() {
    try (var other = builder().connect(dead(".*"))) {
      assertThrows(NotAcquiredException.class, () -> other.acquire(key, SHORT_WAIT));
    }
  }

  private void assertUnavailable(TicketingClient other, String cause) {
    var future = other.acquireAsync(key, SHORT_WAIT);
    var error = assertThrows(ExecutionException.class, future::get).getCause();
    assertEquals(Outcome.UNAVAILABLE, ((TicketingException) error).outcome());
    assertTrue(error.getMessage().contains(cause), error.getMessage());
  }

  /** Fails as the JVM does at the process's thread limit. */
  private static ThreadFactory limited(String role, AtomicBoolean isLimited) {
    return task ->
        new Thread(task) {
          @Override
          public void start() {
            if (isLimited.get() && getName().contains(role)) {
              throw new OutOfMemoryError("unable to create native thread");
            }
            super.start();
          }
        };
  }

  private static ThreadFactory dead(String roles) {
    return task ->
        new Thread(
            () -> {
              if (!Pattern.compile(roles).matcher(Thread.currentThread().getName()).find()) {
                task.run();
              }
            });
  }

  private void block() {
    blocked.release();
    awaitEnd();
  }

  private void awaitEnd() {
    try {
      testEnded.await();
    } catch (InterruptedException e) {
      Thread.currentThread().interrupt();
    }
  }
}
