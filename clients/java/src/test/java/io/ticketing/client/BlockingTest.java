package io.ticketing.client;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertInstanceOf;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.io.PrintWriter;
import java.io.StringWriter;
import java.net.InetAddress;
import java.net.ServerSocket;
import java.net.Socket;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.util.Collections;
import java.util.List;
import java.util.concurrent.Callable;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.FutureTask;
import java.util.concurrent.ThreadLocalRandom;
import java.util.concurrent.locks.LockSupport;
import java.util.regex.Pattern;
import java.util.spi.ToolProvider;
import java.util.stream.Stream;
import jdk.jfr.Recording;
import jdk.jfr.consumer.RecordingFile;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.condition.EnabledForJreRange;
import org.junit.jupiter.api.condition.JRE;
import org.junit.jupiter.api.io.TempDir;

class BlockingTest extends ServerFixture {
  @Test
  void tlsAlertMayAlsoMeanTheAdminPort() throws Exception {
    try (var server = new ServerSocket(0, 0, InetAddress.getByName("127.0.0.1"))) {
      var seeds = List.of("127.0.0.1:" + server.getLocalPort());
      try (var refused = TicketingClient.cluster(seeds, "ab".repeat(32)).connect();
          Socket first = server.accept();
          Socket probe = server.accept()) {
        probe.getOutputStream().write(new byte[] {0x15, 0x03});
        assertEquals(-1, first.getInputStream().read());
        var error = assertThrows(TicketingException.class, () -> refused.acquire(key, OPTIONS));
        assertTrue(error.getMessage().contains("client port"), error.getMessage());
      }
    }
  }

  @Test
  void interruptCancelsAWaiter() throws Exception {
    var holder = client.acquire(key, OPTIONS);
    var options = OPTIONS.withOnQueued(position -> Thread.currentThread().interrupt());
    assertThrows(InterruptedException.class, () -> client.acquire(key, options));
    holder.close();
  }

  @Test
  void interruptReleasesAGrantThatArrivesAnyway() throws Exception {
    var holder = client.acquire(key, OPTIONS);
    var options =
        OPTIONS.withOnQueued(
            position -> {
              holder.close();
              Thread.currentThread().interrupt();
            });
    assertThrows(InterruptedException.class, () -> client.acquire(key, options));
  }

  @Test
  void interruptedThreadReleasesAndStaysInterrupted() throws Exception {
    try (var other = builder().connect()) {
      var ticket = other.acquire(key, OPTIONS);
      Thread.currentThread().interrupt();
      assertTrue(ticket.release());
    }
    assertTrue(Thread.interrupted());
  }

  @Test
  void closeReleasesAnUndeliveredGrant() throws Exception {
    var other = builder().connect();
    var holder = other.acquire(key, OPTIONS);
    var options =
        OPTIONS.withOnQueued(
            position -> {
              holder.close();
              // This round trip follows the grant on the same connection.
              other.release(key, 1);
              other.close();
            });
    assertEquals(
        Outcome.CLOSED,
        assertThrows(NotAcquiredException.class, () -> other.acquire(key, options)).outcome());
  }

  @Test
  void randomInterruptsLeakNothing() throws Exception {
    for (int round = 0; round < 200; round++) {
      var task =
          new FutureTask<Void>(
              () -> {
                while (true) {
                  assertFree();
                }
              });
      var thread = new Thread(task);
      thread.start();
      LockSupport.parkNanos(ThreadLocalRandom.current().nextLong(3_000_000));
      thread.interrupt();
      assertInstanceOf(
          InterruptedException.class, assertThrows(ExecutionException.class, task::get).getCause());
    }
  }

  @Test
  void failingListenerCancelsTheAcquire() throws Exception {
    var holder = client.acquire(key, OPTIONS);
    var options =
        OPTIONS.withOnQueued(
            position -> {
              throw new IllegalStateException();
            });
    assertThrows(IllegalStateException.class, () -> client.acquire(key, options));
    holder.close();
  }

  @Test
  void awaitReadyChecksTheSettings() throws Exception {
    client.awaitReady(Duration.ofMinutes(1));
    try (var refused = builder().token("not-the-right-token").connect()) {
      assertThrows(InvalidArgumentException.class, () -> refused.awaitReady(Duration.ofMinutes(1)));
    }
  }

  @Test
  void closeEndsAllThreads() throws Exception {
    var group = new ThreadGroup("client");
    try (var other = builder().connect(task -> new Thread(group, task))) {
      other.acquire(key, OPTIONS).close();
      assertTrue(group.activeCount() >= 3);
    }
    while (group.activeCount() > 0) {
      Thread.sleep(1);
    }
  }

  /** This rules out pinning even when the tests run on Java 17. */
  @Test
  void libraryUsesNoMonitors() throws Exception {
    var listing = new StringWriter();
    try (var files = Files.list(Path.of("target/classes/io/ticketing/client"))) {
      var arguments = Stream.concat(Stream.of("-c", "-p"), files.map(Path::toString));
      var out = new PrintWriter(listing);
      ToolProvider.findFirst("javap").orElseThrow().run(out, out, arguments.toArray(String[]::new));
    }
    assertTrue(listing.toString().contains("ReentrantLock.lock"));
    assertFalse(Pattern.compile("monitorenter|synchronized").matcher(listing.toString()).find());
  }

  @Test
  @EnabledForJreRange(min = JRE.JAVA_21)
  void virtualThreadsAreNotPinned(@TempDir Path dir) throws Exception {
    var executor =
        (ExecutorService) Executors.class.getMethod("newVirtualThreadPerTaskExecutor").invoke(null);
    Callable<Boolean> task = () -> client.acquire(key, OPTIONS).release();
    // Class loading pins too, so do it before recording.
    executor.invokeAll(Collections.nCopies(50, task));
    try (var recording = new Recording()) {
      recording.enable("jdk.VirtualThreadPinned").withoutThreshold();
      recording.start();
      for (var result : executor.invokeAll(Collections.nCopies(500, task))) {
        assertTrue(result.get());
      }
      recording.dump(dir.resolve("pinned.jfr"));
    }
    assertEquals(List.of(), RecordingFile.readAllEvents(dir.resolve("pinned.jfr")));
  }
}
