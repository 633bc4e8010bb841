package io.ticketing.client;

import static io.ticketing.client.InvalidArgumentException.check;
import static java.util.concurrent.TimeUnit.NANOSECONDS;

import io.ticketing.client.Call.Release;
import java.time.Duration;
import java.util.Collection;
import java.util.List;
import java.util.concurrent.CancellationException;
import java.util.concurrent.CompletableFuture;
import java.util.function.Supplier;

/** A held lock. Any thread may release it. If it is never released, it expires with its lease. */
public final class Ticket implements AutoCloseable {
  private final Backend backend;
  private final Call.Grant grant;
  private final Release release;
  private final long acquiredAt = Driver.now();

  /** Completed when the work ends, with true for a release and false for a detach. */
  private final CompletableFuture<Boolean> releasing = new CompletableFuture<>();

  private final CompletableFuture<Outcome> ended = new CompletableFuture<>();

  Ticket(Backend backend, Keys keys, Call.Grant grant) {
    this.backend = backend;
    this.grant = grant;
    release = new Release(keys, grant.token());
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
    return grant.domain();
  }

  /** Returns a lower bound on the remaining lease, or zero after a release or detach. */
  public Duration timeLeft() {
    return Duration.ofNanos(
        releasing.isDone() ? 0 : Math.max(0, grant.validUntil() - Driver.now()));
  }

  /**
   * Completes when at most {@code margin} of the lease is left. It is canceled if a release starts
   * first.
   */
  public CompletableFuture<Void> ending(Duration margin) {
    var due = releasing.copy();
    var timer =
        backend.workers.schedule(
            NANOSECONDS.convert(timeLeft().minus(margin)), () -> due.complete(null));
    return backend.workers.deliver(
        due,
        () -> {
          timer.cancel(false);
          if (releasing.isDone()) {
            throw new CancellationException("the ticket was released or detached");
          }
          return null;
        });
  }

  /**
   * Releases the lock, waiting up to 5 s. An interrupt does not stop it, and the interrupt status
   * is preserved. Further calls give the same result.
   *
   * @return false if the token was no longer current: the lease had expired, or the reply to an
   *     earlier attempt was lost
   * @throws UnconfirmedReleaseException if no definite reply arrived
   * @throws InvalidArgumentException if the ticket is detached, or the server rejects the release
   */
  public boolean release() {
    startRelease(null);
    backend.await(ended);
    return result();
  }

  /** Like {@link #release}, without blocking. Canceling the future does not stop the release. */
  public CompletableFuture<Boolean> releaseAsync() {
    startRelease(null);
    return backend.workers.deliver(ended, this::result);
  }

  /** Like {@link #releaseAndDismiss(String, Duration)}, for the current waiters only. */
  public boolean releaseAndDismiss(String reason) {
    return releaseAndDismiss(reason, Duration.ZERO);
  }

  /**
   * Like {@link #releaseAndDismiss(Collection, String, Duration)}, for a single key in any mode, or
   * a set's exclusive keys.
   */
  public boolean releaseAndDismiss(String reason, Duration duration) {
    return releaseAndDismiss(release.keys.dismissedByDefault(), reason, duration);
  }

  /**
   * Like {@link #releaseAndDismiss(Collection, String, Duration)}, for the current waiters only.
   */
  public boolean releaseAndDismiss(Collection<String> keys, String reason) {
    return releaseAndDismiss(keys, reason, Duration.ZERO);
  }

  /**
   * Like {@link #release}, but first ends the wait of the dismissible acquires of {@code keys}. A
   * ticket that has expired or was released dismisses no waiter.
   *
   * @param keys at least one of this ticket's keys, in any mode
   * @param reason 1 to 64 bytes of UTF-8 without control characters
   * @param duration for how long new acquires are dismissed too, at most 60 s. {@link
   *     #releaseAndReopen()} or a leader change ends that early.
   * @throws InvalidArgumentException if an argument is invalid; the lock is released regardless
   */
  public boolean releaseAndDismiss(Collection<String> keys, String reason, Duration duration) {
    startDismissal(() -> Dismissal.of(release.keys, keys, reason, duration));
    return release();
  }

  /** Like {@link #releaseAndDismiss(String, Duration)}, without blocking. */
  public CompletableFuture<Boolean> releaseAndDismissAsync(String reason, Duration duration) {
    return releaseAndDismissAsync(release.keys.dismissedByDefault(), reason, duration);
  }

  /** Like {@link #releaseAndDismiss(Collection, String)}, without blocking. */
  public CompletableFuture<Boolean> releaseAndDismissAsync(Collection<String> keys, String reason) {
    return releaseAndDismissAsync(keys, reason, Duration.ZERO);
  }

  /** Like {@link #releaseAndDismiss(Collection, String, Duration)}, without blocking. */
  public CompletableFuture<Boolean> releaseAndDismissAsync(
      Collection<String> keys, String reason, Duration duration) {
    return dismissAsync(() -> Dismissal.of(release.keys, keys, reason, duration));
  }

  /**
   * Like {@link #releaseAndReopen(Collection)}, for a single key in any mode, or a set's exclusive
   * keys.
   */
  public boolean releaseAndReopen() {
    return releaseAndReopen(release.keys.dismissedByDefault());
  }

  /**
   * Like {@link #release}, but first ends a lasting dismissal of {@code keys}, as after a refund.
   *
   * @param keys at least one of this ticket's keys, in any mode
   * @throws InvalidArgumentException if {@code keys} is invalid; the lock is released regardless
   */
  public boolean releaseAndReopen(Collection<String> keys) {
    startDismissal(() -> Dismissal.reopening(release.keys, keys));
    return release();
  }

  /** Like {@link #releaseAndReopen()}, without blocking. */
  public CompletableFuture<Boolean> releaseAndReopenAsync() {
    return releaseAndReopenAsync(release.keys.dismissedByDefault());
  }

  /** Like {@link #releaseAndReopen(Collection)}, without blocking. */
  public CompletableFuture<Boolean> releaseAndReopenAsync(Collection<String> keys) {
    return dismissAsync(() -> Dismissal.reopening(release.keys, keys));
  }

  /**
   * Returns the token and leaves the lock held, until its lease ends or any process calls {@link
   * TicketingClient#release(Collection, long)}.
   *
   * @throws InvalidArgumentException if a release has started
   */
  public long detach() {
    if (releasing.complete(false)) {
      long now = Driver.now();
      end(now < grant.validUntil() ? Outcome.DETACHED : Outcome.LOST, now);
    }
    check(!releasing.join(), "cannot detach a ticket after its release");
    return token();
  }

  /**
   * Releases the lock, unless the ticket was released or detached. An unconfirmed release is only
   * logged, so that work that ended in time does not look failed.
   *
   * @throws LockLostException if the lock was lost before its release, even if an earlier call
   *     released it
   */
  @Override
  public void close() {
    startRelease(null);
    backend.await(ended);
    checkNotLost();
  }

  @Override
  public String toString() {
    return "Ticket" + release.keys + " token=" + Long.toUnsignedString(token());
  }

  /** Fails {@code work} shortly after the lease, unless the ticket is released or detached. */
  void failWhenOverdue(CompletableFuture<?> work) {
    ending(Duration.ofNanos(-Limits.WORK_GRACE_NS))
        .thenRun(() -> work.completeExceptionally(new LockLostException(keys())));
  }

  CompletableFuture<Void> closeAsync() {
    startRelease(null);
    return ended.thenRunAsync(this::checkNotLost, backend.workers);
  }

  private void checkNotLost() {
    if (ended.join() == Outcome.LOST) {
      throw new LockLostException(keys());
    }
  }

  private boolean result() {
    check(releasing.join(), "the ticket is detached; release the lock by its keys and token");
    return release.result();
  }

  private CompletableFuture<Boolean> dismissAsync(Supplier<Dismissal> validated) {
    try {
      startDismissal(validated);
      return releaseAsync();
    } catch (InvalidArgumentException e) {
      return CompletableFuture.failedFuture(e);
    }
  }

  private void startDismissal(Supplier<Dismissal> validated) {
    Dismissal dismissal = null;
    try {
      dismissal = validated.get();
    } finally {
      startRelease(dismissal);
    }
  }

  /** Does nothing if the ticket was already released or detached. */
  private void startRelease(Dismissal dismissal) {
    if (!releasing.complete(true)) {
      return;
    }
    long now = Driver.now();
    release.dismissal = dismissal;
    release.ended.thenRun(() -> end(outcome(now < grant.validUntil()), now));
    backend.release(release);
  }

  /** The table under "Lost locks" in {@code docs/reference/clients.md}. */
  private Outcome outcome(boolean isInTime) {
    if (release.error != null) {
      return isInTime ? Outcome.UNCONFIRMED : Outcome.LOST;
    }
    return release.wasCurrent || (isInTime && release.doubt != null)
        ? Outcome.RELEASED
        : Outcome.LOST;
  }

  private void end(Outcome outcome, long heldUntil) {
    backend.reporter.report(
        new Event.LockEnded(keys(), outcome, Duration.ofNanos(heldUntil - acquiredAt)));
    ended.complete(outcome);
  }
}
