package io.ticketing.client;

import static io.ticketing.client.InvalidArgumentException.check;

/** How many holders of a key an acquire tolerates, including itself. */
public final class Mode {
  /** No other holder. */
  public static final Mode EXCLUSIVE = new Mode(1);

  /** Any number of holders. */
  public static final Mode SHARED = new Mode(0);

  /** As on the wire, 0 means no limit. */
  final int maxHolders;

  private Mode(int maxHolders) {
    this.maxHolders = maxHolders;
  }

  /**
   * One of {@code count} permits. Permits limit concurrency, but cannot be fenced.
   *
   * @throws InvalidArgumentException unless the count is 1 to 65,535
   */
  public static Mode permits(int count) {
    check(
        count >= 1 && count <= Limits.PERMITS_MAX,
        "%d permits: must be 1 to 65,535; for no limit, use a shared lock",
        count);
    return new Mode(count);
  }

  @Override
  public boolean equals(Object other) {
    return other instanceof Mode mode && mode.maxHolders == maxHolders;
  }

  @Override
  public int hashCode() {
    return maxHolders;
  }

  @Override
  public String toString() {
    return switch (maxHolders) {
      case 0 -> "shared";
      case 1 -> "exclusive";
      default -> maxHolders + " permits";
    };
  }
}
