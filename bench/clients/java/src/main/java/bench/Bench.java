package bench;

import io.ticketing.client.AcquireOptions;
import io.ticketing.client.TicketingClient;
import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.util.Collections;
import java.util.concurrent.Callable;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.Executors;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicLong;
import java.util.concurrent.atomic.LongAdder;
import java.util.stream.Stream;
import org.redisson.Redisson;
import org.redisson.config.Config;

/** The Java client and Redisson's lock. {@code run.py} describes the arguments and the output. */
public final class Bench {
  private static final String KEY = "bench";
  private static final int LEASE_S = 30;
  private static final int WAIT_S = 60;
  private static final AcquireOptions OPTIONS =
      AcquireOptions.ofLease(Duration.ofSeconds(LEASE_S)).withWait(Duration.ofSeconds(WAIT_S));

  private interface Lock {
    /** Returns the action that releases the lock. */
    Runnable acquire() throws InterruptedException;
  }

  public static void main(String[] args) {
    int[] numbers = Stream.of(args).skip(2).mapToInt(Integer::parseInt).toArray();
    try {
      switch (args[0]) {
        case "ticketing" -> contend(ticketing(args[1]), numbers[0], numbers[1], numbers[2]);
        case "redis" -> contend(redisson(args[1]), numbers[0], numbers[1], numbers[2]);
        case "pending" -> pending(args[1], numbers[0]);
        default -> throw new IllegalArgumentException("unknown mode " + args[0]);
      }
      System.exit(0);
    } catch (Exception e) {
      e.printStackTrace();
      System.exit(1);
    }
  }

  private static Lock ticketing(String address) {
    var client = TicketingClient.single(address).connect();
    return () -> {
      var ticket = client.acquire(KEY, OPTIONS);
      return () -> check(ticket.release());
    };
  }

  private static Lock redisson(String address) {
    var config = new Config();
    config.useSingleServer().setAddress("redis://" + address);
    var lock = Redisson.create(config).getLock(KEY);
    return () -> {
      check(lock.tryLock(WAIT_S, LEASE_S, TimeUnit.SECONDS));
      return lock::unlock;
    };
  }

  private static void contend(Lock lock, int workers, int warmupSeconds, int seconds)
      throws Exception {
    long start = System.nanoTime() + TimeUnit.SECONDS.toNanos(warmupSeconds);
    long end = start + TimeUnit.SECONDS.toNanos(seconds);
    var pairs = new LongAdder();
    var maxWaitNs = new AtomicLong();
    Callable<Void> work =
        () -> {
          for (long now = System.nanoTime(); now < end; ) {
            Runnable release = lock.acquire();
            long granted = System.nanoTime();
            maxWaitNs.accumulateAndGet(granted >= start ? granted - now : 0, Math::max);
            release.run();
            now = System.nanoTime();
            pairs.add(now >= start && now < end ? 1 : 0);
          }
          return null;
        };
    for (var worker :
        Executors.newCachedThreadPool().invokeAll(Collections.nCopies(workers, work))) {
      worker.get();
    }
    System.out.printf("{\"pairs\": %s, \"max_wait_ms\": %s}%n", pairs, maxWaitNs.get() / 1e6);
  }

  private static void pending(String address, int count) throws Exception {
    try (var client = TicketingClient.single(address).connect()) {
      client.acquire(KEY, OPTIONS);
      System.gc();
      long rssKib = status("VmRSS");
      long threads = status("Threads");
      var queued = new CountDownLatch(count);
      var options = OPTIONS.withQueueListener(ahead -> queued.countDown());
      for (int i = 0; i < count; i++) {
        client.acquireAsync(KEY, options);
      }
      check(queued.await(LEASE_S, TimeUnit.SECONDS));
      System.out.printf(
          "{\"extra_bytes\": %s, \"extra_threads\": %s}%n",
          (status("VmRSS") - rssKib) * 1024, status("Threads") - threads);
    }
  }

  private static long status(String field) throws IOException {
    String status = String.join(" ", Files.readAllLines(Path.of("/proc/self/status")));
    return Long.parseLong(status.split(field + ":\\s*")[1].split(" ")[0]);
  }

  private static void check(boolean succeeded) {
    if (!succeeded) {
      throw new IllegalStateException("a call failed");
    }
  }
}
