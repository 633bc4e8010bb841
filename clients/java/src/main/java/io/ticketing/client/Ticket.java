package io.ticketing.client;

import static java.lang.System.Logger.Level.WARNING;
import static java.util.concurrent.TimeUnit.NANOSECONDS;

import io.ticketing.client.Call.Acquire;
import io.ticketing.client.Call.Release;
import java.time.Duration;
import java.util.List;
import java.util.concurrent.CompletableFuture;

/** A held lock. Any thread may release it. If it is never released, it expires with its lease. */
public final class Ticket implements AutoCloseable {
  private final Driver driver;
  private final Release release;
  private final long validUntil;
  private final CompletableFuture<Void> releasing = new CompletableFuture<>();

  Ticket(Driver driver, Release release, long validUntil) {
    this.driver = driver;
    this.release = release;
    this.validUntil = validUntil;
  }

  /**
   * Returns the fencing token. Send it with every write, and have the database reject older ones.
   */
  public long token() {
    return release.token;
  }

  /** Returns the locked keys, sorted by their UTF-8 bytes. */
  public List<String> keys() {
    return release.keys.names();
  }

  /** Identifies the issuer of the token. Tokens are comparable only within one domain. */
  public String domain() {
    return driver.settings.domain();
  }

  /** Returns a lower bound on the remaining lease, or zero once a release has started. */
  public Duration timeLeft() {
    return Duration.ofNanos(releasing.isDone() ? 0 : Math.max(0, validUntil - Driver.now()));
  }

  /**
   * Completes when at most {@code margin} of the lease is left. It is canceled if a release starts
   * first.
   */
  public CompletableFuture<Void> ending(Duration margin) {
    var result = new CompletableFuture<Void>();
    Runnable finish =
        () -> {
          if (releasing.isDone()) {
            result.cancel(false);
          } else {
            result.complete(null);
          }
        };
    releasing
        .copy()
        .completeOnTimeout(null, NANOSECONDS.convert(timeLeft().minus(margin)), NANOSECONDS)
        .thenRun(() -> Futures.run(driver.settings.executor(), result, finish));
    return result;
  }

  /**
   * Releases the lock, waiting up to 5 s. An interrupt does not stop it, and the interrupt status
   * is preserved. Further calls give the same result.
   *
   * @return false if the token was no longer current: the lease had expired, or the reply to an
   *     earlier attempt was lost
   * @throws UnconfirmedReleaseException if no definite reply arrived
   */
  public boolean release() {
    close();
    release.throwIfFailed();
    return release.wasCurrent;
  }

  /** Like {@link #release}, without blocking. Canceling the future does not stop the release. */
  public CompletableFuture<Boolean> releaseAsync() {
    var result = new CompletableFuture<Boolean>();
    startRelease()
        .thenRun(
            () ->
                Futures.run(driver.settings.executor(), result, () -> result.complete(release())));
    return result;
  }

  /** Like {@link #release}, but only logs a failure, so that finished work does not look failed. */
  @Override
  public void close() {
    startRelease().join();
  }

  @Override
  public String toString() {
    return "Ticket" + release.keys + " token=" + Long.toUnsignedString(token());
  }

  boolean isFor(Acquire call) {
    return release == call.release;
  }

  private CompletableFuture<Void> startRelease() {
    if (releasing.complete(null)) {
      driver.update(() -> driver.core.release(release));
      if (Driver.now() >= validUntil) {
        Core.LOG.log(WARNING, this + " outlived its lease; use a longer lease");
      }
    }
    return release.ended;
  }
}
