package io.ticketing.client;

import static java.util.concurrent.TimeUnit.NANOSECONDS;

import io.ticketing.client.Call.Acquire;
import io.ticketing.client.NotAcquiredException.Reason;
import java.nio.file.Path;
import java.time.Duration;
import java.util.Collection;
import java.util.List;
import java.util.Objects;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionException;
import java.util.concurrent.Executor;
import java.util.concurrent.LinkedBlockingQueue;

/** A client of one server or cluster. It is thread-safe, so create one and share it. */
public final class TicketingClient implements AutoCloseable {
  private final Driver driver;

  TicketingClient(Driver driver) {
    this.driver = driver;
  }

  /**
   * Configures a client from a {@code client.toml}. {@code TICKETING_CLIENT_TOKEN} takes precedence
   * over its {@code token_file}.
   *
   * @throws InvalidArgumentException if the file, or a file that it names, is unreadable or invalid
   */
  public static ClientBuilder fromConfigFile(Path path) {
    return ConfigFile.load(path);
  }

  /** Configures a client of a single server at {@code host:port}. */
  public static ClientBuilder single(String address) {
    return new ClientBuilder(List.of(address), null);
  }

  /**
   * Configures a client of a cluster, given its 3 or 5 addresses in slot order and the output of
   * {@code ticketing cluster fingerprint}.
   */
  public static ClientBuilder cluster(List<String> addresses, String identity) {
    return new ClientBuilder(addresses, Objects.requireNonNull(identity));
  }

  /**
   * Acquires a lock. Locks are not reentrant and do not belong to a thread.
   *
   * @param key 1 to 128 bytes of UTF-8 without space, LF or CR
   * @throws NotAcquiredException if the lock was definitely not acquired
   * @throws IndeterminateException if the outcome is unknown; do not enter the critical section
   * @throws InvalidArgumentException if the key is invalid, or every server rejects this client
   * @throws InterruptedException if interrupted; the acquire is canceled, and its grant is released
   */
  public Ticket acquire(String key, AcquireOptions options) throws InterruptedException {
    return acquire(Set.of(key), options);
  }

  /** Acquires up to 16 keys atomically, otherwise like {@link #acquire(String, AcquireOptions)}. */
  public Ticket acquire(Collection<String> keys, AcquireOptions options)
      throws InterruptedException {
    if (Thread.interrupted()) {
      throw new InterruptedException();
    }
    // This thread is the call's executor, so a busy pool cannot delay it.
    var tasks = new LinkedBlockingQueue<Runnable>();
    var result = start(Keys.of(keys), options, tasks::add);
    try {
      while (!result.isDone()) {
        tasks.take().run();
      }
      return result.join();
    } catch (CompletionException e) {
      throw e.getCause() instanceof RuntimeException cause ? cause : e;
    } finally {
      result.cancel(false);
    }
  }

  /**
   * Acquires a lock without blocking. The future fails with the exceptions of {@link
   * #acquire(String, AcquireOptions)}.
   *
   * <p>Completing the returned future yourself, as with {@code cancel} or {@code orTimeout},
   * cancels the acquire. Canceling a dependent stage does not: the lock is still granted, and stays
   * held until its lease expires.
   */
  public CompletableFuture<Ticket> acquireAsync(String key, AcquireOptions options) {
    return acquireAsync(Set.of(key), options);
  }

  /**
   * Acquires up to 16 keys atomically, otherwise like {@link #acquireAsync(String,
   * AcquireOptions)}.
   */
  public CompletableFuture<Ticket> acquireAsync(Collection<String> keys, AcquireOptions options) {
    try {
      return start(Keys.of(keys), options, driver.settings.executor());
    } catch (InvalidArgumentException e) {
      return CompletableFuture.failedFuture(e);
    }
  }

  /**
   * Waits for a connection. This is optional, but checks the settings at startup.
   *
   * @throws NotAcquiredException if no server was reachable in time, or the client is closed
   * @throws InvalidArgumentException if every server rejects this client
   */
  public void awaitReady(Duration timeout) throws InterruptedException {
    driver.awaitReady(NANOSECONDS.convert(timeout));
  }

  /** Identifies the issuer of fencing tokens. Tokens are comparable only within one domain. */
  public String domain() {
    return driver.settings.domain();
  }

  /**
   * Fails and cancels pending acquires, and waits up to 5 s for pending releases. Release your
   * tickets first, or their locks stay held until their leases end.
   */
  @Override
  public void close() {
    driver.close();
  }

  private CompletableFuture<Ticket> start(Keys keys, AcquireOptions options, Executor executor) {
    var call = new Acquire(keys, options, executor, Driver.now());
    call.ended.thenRun(
        () -> Futures.run(executor, call.result, () -> call.result.complete(claim(call))));
    call.result.whenComplete(
        (ticket, error) -> {
          if (ticket == null || !ticket.isFor(call)) {
            driver.update(() -> driver.core.abandon(call));
          }
        });
    driver.update(() -> driver.core.acquire(call));
    return call.result;
  }

  private Ticket claim(Acquire call) {
    call.throwIfFailed();
    var ticket = new Ticket(driver, call.release, call.validUntil);
    Duration left = ticket.timeLeft();
    if (left.isZero() || left.compareTo(call.options.minWork) < 0) {
      throw new NotAcquiredException(Reason.LEASE_TOO_SHORT, left.toMillis() + " ms left");
    }
    if (!driver.core.unclaimed.remove(call)) {
      throw new NotAcquiredException(Reason.CLOSED);
    }
    return ticket;
  }
}
