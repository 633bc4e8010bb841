package io.ticketing.client;

import static java.util.concurrent.TimeUnit.MILLISECONDS;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertInstanceOf;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import io.ticketing.client.NotAcquiredException.Reason;
import java.time.Duration;
import java.util.List;
import java.util.concurrent.CancellationException;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.RejectedExecutionException;
import java.util.function.Consumer;
import org.junit.jupiter.api.Test;

class AsyncTest extends ServerFixture {
  /** Holds back the delivery of grants that have arrived. */
  private final LinkedBlockingQueue<Runnable> deliveries = new LinkedBlockingQueue<>();

  @Test
  void completingTheFutureReleasesAnUndeliveredGrant() throws Exception {
    List<Consumer<CompletableFuture<Ticket>>> ways =
        List.of(
            future -> future.cancel(true),
            future -> future.orTimeout(0, MILLISECONDS),
            future -> future.complete(null));
    try (var other = builder().executor(deliveries::add).connect()) {
      for (var giveUp : ways) {
        var future = other.acquireAsync(key, OPTIONS);
        deliveries.take();
        giveUp.accept(future);
        assertFree();
      }
    }
  }

  @Test
  void closeReleasesAnUndeliveredGrant() throws Exception {
    var other = builder().executor(deliveries::add).connect();
    var future = other.acquireAsync(key, OPTIONS);
    var delivery = deliveries.take();
    other.close();
    delivery.run();
    assertEquals(Reason.CLOSED, failure(NotAcquiredException.class, future).reason());
  }

  @Test
  void slowExecutorCountsAgainstTheLease() {
    try (var other =
        builder().executor(CompletableFuture.delayedExecutor(200, MILLISECONDS)).connect()) {
      var future = other.acquireAsync(key, OPTIONS.withMinWork(Duration.ofMillis(249_800)));
      assertEquals(Reason.LEASE_TOO_SHORT, failure(NotAcquiredException.class, future).reason());
    }
  }

  @Test
  void rejectedDeliveryReleasesTheGrant() throws Exception {
    var executor = Executors.newSingleThreadExecutor();
    executor.shutdown();
    try (var other = builder().executor(executor).connect()) {
      failure(RejectedExecutionException.class, other.acquireAsync(key, OPTIONS));
      assertFree();
    }
  }

  @Test
  void callbacksMayBlock() throws Exception {
    var holder = client.acquire(key, OPTIONS);
    var released = client.acquireAsync(key, OPTIONS).thenApply(Ticket::release);
    holder.releaseAsync().cancel(true);
    assertTrue(released.get());
  }

  @Test
  void releaseCancelsTheLeaseSignal() throws Exception {
    var ticket = client.acquire(key, OPTIONS);
    var ending = ticket.ending(Duration.ZERO);
    ticket.close();
    assertThrows(CancellationException.class, ending::join);
    assertEquals(Duration.ZERO, ticket.timeLeft());
  }

  @Test
  void unpairedSurrogateFailsTheFuture() {
    failure(InvalidArgumentException.class, client.acquireAsync("\ud800", OPTIONS));
  }

  private static <T> T failure(Class<T> type, Future<?> future) {
    return assertInstanceOf(type, assertThrows(ExecutionException.class, future::get).getCause());
  }
}
