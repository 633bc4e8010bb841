import static org.junit.jupiter.api.Assertions.assertEquals;

import io.micrometer.core.instrument.simple.SimpleMeterRegistry;
import io.ticketing.client.AcquireOptions;
import io.ticketing.client.Event;
import io.ticketing.client.FakeServer;
import java.time.Duration;
import java.util.concurrent.LinkedBlockingQueue;
import org.junit.jupiter.api.Test;

class LockMetricsTest {
  @Test
  void recordsWaitAndHold() throws InterruptedException {
    var registry = new SimpleMeterRegistry();
    var metrics = new LockMetrics(registry);
    var events = new LinkedBlockingQueue<Event>();
    var client = new FakeServer().client(events::add);
    client.acquire("k", AcquireOptions.ofLease(Duration.ofMinutes(1))).close();
    metrics.accept(events.take());
    metrics.accept(events.take());
    assertEquals(1, registry.timer("lock.wait", "outcome", "acquired").count());
    assertEquals(1, registry.timer("lock.hold", "outcome", "released").count());
  }
}
