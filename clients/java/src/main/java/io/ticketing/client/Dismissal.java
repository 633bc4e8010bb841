package io.ticketing.client;

import static io.ticketing.client.InvalidArgumentException.check;
import static java.nio.charset.StandardCharsets.UTF_8;

import java.util.Collection;
import java.util.regex.Pattern;

/** A validated dismissal. The bit {@code 1 << i} of the mask selects the key at position i. */
record Dismissal(int mask, String reason) {
  private static final Pattern REASON = Pattern.compile("[^\\p{Cc}\\p{Cs}]+");

  static Dismissal of(Keys held, Collection<String> keys, String reason) {
    check(isReason(reason), "the reason must be 1 to 64 bytes without control characters");
    check(!keys.isEmpty(), "a dismissal needs at least one key that the ticket holds exclusively");
    int mask = 0;
    for (String key : keys) {
      check(
          held.isExclusive(key),
          "cannot dismiss the waiters of \"%.140s\": the ticket must hold that key exclusively",
          Keys.escape(key));
      mask |= 1 << held.names().indexOf(key);
    }
    return new Dismissal(mask, reason);
  }

  static boolean isReason(String text) {
    return text.getBytes(UTF_8).length <= Limits.REASON_MAX_BYTES && REASON.matcher(text).matches();
  }
}
