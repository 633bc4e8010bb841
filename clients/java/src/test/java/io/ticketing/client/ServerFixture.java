package io.ticketing.client;

import static org.junit.jupiter.api.Assertions.assertNotNull;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.nio.file.Path;
import java.time.Duration;
import java.util.UUID;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.Timeout;

/** Gives each test a client and a new key, which must be free afterwards. */
@Timeout(value = 120, threadMode = Timeout.ThreadMode.SEPARATE_THREAD)
abstract class ServerFixture {
  /** The lease outlasts the wait, so a leaked grant fails the next acquire. */
  static final AcquireOptions OPTIONS =
      AcquireOptions.ofLease(Duration.ofSeconds(250)).withWait(Duration.ofSeconds(30));

  final TicketingClient client = builder().connect();
  final String key = "seat/" + UUID.randomUUID();

  static ClientBuilder builder() {
    String config = System.getenv("TEST_CLIENT_CONFIG");
    assertNotNull(config, "this test needs a server; run `make test-clients CLIENT=java`");
    return TicketingClient.fromConfigFile(Path.of(config));
  }

  void assertFree() throws InterruptedException {
    assertTrue(client.acquire(key, OPTIONS).release());
  }

  @AfterEach
  void checkForLeaks() throws InterruptedException {
    try (client) {
      assertFree();
    }
  }
}
