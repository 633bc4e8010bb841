package io.ticketing.client;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertInstanceOf;
import static org.junit.jupiter.api.Assertions.assertNull;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import io.ticketing.client.Call.Acquire;
import io.ticketing.client.Call.Release;
import io.ticketing.client.Call.Stage;
import io.ticketing.client.Link.State;
import java.nio.ByteBuffer;
import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.Collections;
import java.util.HashSet;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.stream.IntStream;
import org.junit.jupiter.api.Test;

/** Bounds that the conformance suite does not reach. */
class LimitsTest {
  private static final Keys KEYS = Keys.of(List.of("key"), key -> Mode.EXCLUSIVE);

  private final Core core =
      new Core(
          TicketingClient.single("localhost:1").settings(),
          new byte[16],
          new Reporter(task -> {}, null),
          new HashSet<>());

  @Test
  void pendingAcquiresAreBounded() {
    var first = acquire();
    for (int i = 1; i < Limits.ACQUIRES_MAX; i++) {
      assertNull(acquire().error);
    }
    assertEquals(Outcome.UNAVAILABLE, acquire().error.outcome());
    core.abandon(first);
    assertNull(acquire().error);
  }

  @Test
  void pendingReleasesAreBounded() {
    for (int i = 0; i < Limits.RELEASES_MAX; i++) {
      assertNull(release().error);
    }
    assertInstanceOf(UnconfirmedReleaseException.class, release().error);
  }

  @Test
  void fullLinkStillTakesReleases() {
    Link link = connect();
    for (long id = -Limits.IN_FLIGHT_MAX; id < 0; id++) {
      link.requests.put(id, null);
    }
    var calls = List.of(acquire(), release());
    core.transmit(link, ByteBuffer.allocate(Limits.CHUNK_BYTES));
    assertEquals(List.of(0, 1), calls.stream().map(call -> call.attempt).toList());
  }

  @Test
  void pauseIsNotSilenceAndPostponesADeadlineOnce() {
    Link link = connect();
    var call = acquire();
    core.transmit(link, ByteBuffer.allocate(Limits.CHUNK_BYTES));
    for (var expected : List.of(Stage.SENT, Stage.ENDED)) {
      core.now += call.replyBy;
      core.paused(call.replyBy - 1);
      core.handleTimeout();
      assertTrue(link.isUp());
      assertEquals(expected, call.stage);
    }
  }

  @Test
  void backlogIsNotSilenceAndPostponesADeadlineForALimitedTime() {
    Link link = connect();
    var call = acquire();
    core.transmit(link, ByteBuffer.allocate(Limits.CHUNK_BYTES));
    core.now = call.replyBy;
    for (int step = 0; step <= Limits.CATCH_UPS_MAX; step++) {
      assertEquals(Stage.SENT, call.stage);
      link.checkBacklog(core.now, true);
      core.handleTimeout();
      core.now += Limits.CATCH_UP_INTERVAL_NS;
    }
    assertTrue(link.isUp());
    assertEquals(Outcome.INDETERMINATE, call.error.outcome());
  }

  @Test
  void lateFirstAttemptIsSentIfTheLinkCanTakeIt() {
    Link link = connect();
    var call = acquire();
    core.now = call.replyBy;
    core.handleTimeout();
    core.transmit(link, ByteBuffer.allocate(Limits.CHUNK_BYTES));
    assertEquals(Stage.SENT, call.stage);
    assertEquals(core.now + Limits.REPLY_GRACE_NS, call.replyBy);
  }

  @Test
  void seedsAndDiscoveredLinksAreBounded() {
    var addresses =
        IntStream.rangeClosed(0, Limits.SEEDS_MAX).mapToObj(n -> "localhost:1" + n).toList();
    String identity = "ab".repeat(32);
    assertThrows(
        InvalidArgumentException.class, TicketingClient.cluster(addresses, identity)::settings);
    var router = new Router(TicketingClient.cluster(List.of("localhost:1"), identity).settings());
    for (String address : addresses) {
      router.links.get(0).topology = new Topology("", 0, "", List.of(address));
      router.discover(0);
      router.links.forEach(link -> link.state = State.UP);
    }
    assertEquals(1 + Limits.DISCOVERED_LINKS_MAX, router.links.size());
  }

  @Test
  void eventsForASlowHookAreBounded() {
    var tasks = new ArrayDeque<Runnable>();
    var events = new ArrayList<Event>();
    var reporter = new Reporter(tasks::add, events::add);
    Collections.nCopies(Limits.EVENTS_MAX + 1, new Event.Connected("")).forEach(reporter::report);
    tasks.remove().run();
    assertEquals(Limits.EVENTS_MAX, events.size());
  }

  @Test
  void tasksBeyondTheWorkerLimitWait() {
    var workers = new Workers(Workers::newThread, 1);
    var gate = new CompletableFuture<Void>();
    workers.execute(gate::join);
    var second = CompletableFuture.runAsync(() -> {}, workers);
    assertFalse(Workers.await(second, 100 * Limits.NS_PER_MS));
    gate.complete(null);
    second.join();
  }

  private Link connect() {
    Link link = core.router.links.get(0);
    link.state = State.UP;
    core.router.fallback = link;
    return link;
  }

  private Acquire acquire() {
    var call = new Acquire(KEYS, ServerFixture.OPTIONS, position -> {}, 0);
    core.acquire(call);
    return call;
  }

  private Release release() {
    var call = new Release(KEYS, 1);
    core.release(call);
    return call;
  }
}
