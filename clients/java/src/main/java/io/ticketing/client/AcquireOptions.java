package io.ticketing.client;

import static io.ticketing.client.InvalidArgumentException.check;

import java.time.Duration;
import java.util.Objects;
import java.util.function.Consumer;

/**
 * How long to wait for a lock and how long to hold it. Instances are immutable. A value that is out
 * of range throws {@link InvalidArgumentException}.
 */
public final class AcquireOptions {
  final Duration lease;
  final Duration maxWait;
  final Duration minWork;
  final Consumer<QueuePosition> onQueued;
  final Mode mode;
  final boolean isDismissible;

  private AcquireOptions(
      Duration lease,
      Duration maxWait,
      Duration minWork,
      Consumer<QueuePosition> onQueued,
      Mode mode,
      boolean isDismissible) {
    this.lease = lease;
    this.maxWait = maxWait;
    this.minWork = minWork;
    this.onQueued = onQueued;
    this.mode = mode;
    this.isDismissible = isDismissible;
  }

  /**
   * Holds the lock for at most {@code lease}, counted from the grant: 1 to 250 s, rounded up to
   * whole seconds. Leases cannot be renewed.
   */
  public static AcquireOptions ofLease(Duration lease) {
    check(
        lease.compareTo(Limits.LEASE_MIN) >= 0 && isWithin(lease, Limits.LEASE_MAX),
        "lease of %s: must be 1 to 250 s, such as Duration.ofSeconds(30)",
        lease);
    var rounded = lease.minusNanos(1).withNanos(0).plusSeconds(1);
    return new AcquireOptions(rounded, Duration.ZERO, Duration.ZERO, null, Mode.EXCLUSIVE, false);
  }

  /** Waits in the queue for up to {@code wait}, at most 255 s. The default of zero tries once. */
  public AcquireOptions withWait(Duration wait) {
    check(isWithin(wait, Limits.WAIT_MAX), "wait of %s: must be 0 to 255 s", wait);
    return new AcquireOptions(lease, wait, minWork, onQueued, mode, isDismissible);
  }

  /**
   * Releases a grant with less than {@code minWork} of its lease left, and reports it as not
   * acquired.
   */
  public AcquireOptions withMinWork(Duration minWork) {
    check(isWithin(minWork, lease), "minWork of %s: must be from 0 to the lease", minWork);
    return new AcquireOptions(lease, maxWait, minWork, onQueued, mode, isDismissible);
  }

  /**
   * Calls {@code onQueued} when the acquire joins the wait queue or resumes, and then at most once
   * a second as its position changes. A slow callback skips positions. It runs on the caller's
   * thread, or on a worker thread for an asynchronous acquire. Waiters take turns at it. If it
   * throws, the acquire fails with that exception.
   */
  public AcquireOptions withOnQueued(Consumer<QueuePosition> onQueued) {
    return new AcquireOptions(lease, maxWait, minWork, onQueued, mode, isDismissible);
  }

  /** Sets the mode of all keys, by default exclusive. Keys given as a map have their own modes. */
  public AcquireOptions withMode(Mode mode) {
    return new AcquireOptions(
        lease, maxWait, minWork, onQueued, Objects.requireNonNull(mode), isDismissible);
  }

  /** Sets whether a holder may end the wait with {@link DismissedException}; by default not. */
  public AcquireOptions withDismissible(boolean isDismissible) {
    return new AcquireOptions(lease, maxWait, minWork, onQueued, mode, isDismissible);
  }

  static boolean isWithin(Duration value, Duration max) {
    return !value.isNegative() && value.compareTo(max) <= 0;
  }
}
