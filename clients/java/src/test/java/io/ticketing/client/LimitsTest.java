package io.ticketing.client;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertInstanceOf;
import static org.junit.jupiter.api.Assertions.assertNull;

import io.ticketing.client.Call.Acquire;
import io.ticketing.client.Call.Release;
import io.ticketing.client.Link.State;
import io.ticketing.client.NotAcquiredException.Reason;
import java.nio.ByteBuffer;
import java.util.List;
import org.junit.jupiter.api.Test;

/** Bounds that the conformance suite does not reach. */
class LimitsTest {
  private static final Keys KEYS = Keys.of(List.of("key"));

  private final Core core =
      new Core(TicketingClient.single("localhost:1").settings(), new byte[16]);

  @Test
  void pendingAcquiresAreBounded() {
    var first = acquire();
    for (int i = 1; i < Limits.ACQUIRES_MAX; i++) {
      assertNull(acquire().error);
    }
    assertEquals(Reason.CLIENT_FULL, ((NotAcquiredException) acquire().error).reason());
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
    Link link = core.router.links.get(0);
    link.state = State.UP;
    for (long id = -Limits.IN_FLIGHT_MAX; id < 0; id++) {
      link.requests.put(id, null);
    }
    var calls = List.of(acquire(), release());
    core.transmit(link, ByteBuffer.allocate(Limits.CHUNK_BYTES));
    assertEquals(List.of(0, 1), calls.stream().map(call -> call.attempt).toList());
  }

  private Acquire acquire() {
    var call = new Acquire(KEYS, ServerFixture.OPTIONS, Runnable::run, 0);
    core.acquire(call);
    return call;
  }

  private Release release() {
    var call = new Release(KEYS, 1);
    core.release(call);
    return call;
  }
}
