package io.ticketing.client;

import static io.ticketing.client.InvalidArgumentException.check;
import static java.nio.charset.StandardCharsets.UTF_8;

import java.time.Duration;
import java.util.Collection;
import java.util.regex.Pattern;

/**
 * A validated dismissal. The bit {@code 1 << i} of the mask selects the key at position i. An empty
 * reason reopens the keys.
 */
record Dismissal(int mask, int durationMs, String reason) {
  private static final Pattern REASON = Pattern.compile("[^\\p{Cc}\\p{Cs}]+");

  static Dismissal of(Keys held, Collection<String> keys, String reason, Duration duration) {
    check(isReason(reason), "the reason must be 1 to 64 bytes without control characters");
    check(
        AcquireOptions.isWithin(duration, Limits.DISMISSAL_MAX),
        "dismissal of %s: must last 0 to 60 s",
        duration);
    return new Dismissal(
        mask(held, keys), (int) duration.plusNanos(Limits.NS_PER_MS - 1).toMillis(), reason);
  }

  static Dismissal reopening(Keys held, Collection<String> keys) {
    return new Dismissal(mask(held, keys), 0, "");
  }

  private static int mask(Keys held, Collection<String> keys) {
    check(
        !keys.isEmpty(),
        "name at least one key to dismiss or reopen; a set's default is its exclusive keys");
    int mask = 0;
    for (String key : keys) {
      check(
          held.names().contains(key),
          "cannot dismiss or reopen \"%.140s\": it is not one of the ticket's keys",
          Keys.escape(key));
      mask |= 1 << held.names().indexOf(key);
    }
    return mask;
  }

  static boolean isReason(String text) {
    return text.getBytes(UTF_8).length <= Limits.REASON_MAX_BYTES && REASON.matcher(text).matches();
  }
}
