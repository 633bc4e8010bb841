package io.ticketing.client;

import static io.ticketing.client.InvalidArgumentException.check;
import static java.nio.charset.StandardCharsets.UTF_8;

import java.nio.ByteBuffer;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.Collection;
import java.util.List;
import java.util.Set;
import java.util.regex.Pattern;

/** A validated key or key set, in bytewise order. */
record Keys(List<byte[]> sorted) {
  /** The category Cs matches unpaired surrogates, which have no UTF-8 encoding. */
  private static final Pattern KEY = Pattern.compile("[^ \r\n\\p{Cs}]+");

  private static final Pattern INVISIBLE = Pattern.compile("\\p{C}");

  static Keys of(Collection<String> keys) {
    check(
        !keys.isEmpty() && keys.size() <= Limits.KEYS_MAX && Set.copyOf(keys).size() == keys.size(),
        "a key set must have 1 to %d keys, all distinct",
        Limits.KEYS_MAX);
    var sorted = new ArrayList<byte[]>(keys.size());
    for (String key : keys) {
      byte[] bytes = key.getBytes(UTF_8);
      check(
          bytes.length <= Limits.KEY_MAX_BYTES && KEY.matcher(key).matches(),
          "key \"%.140s\": must be 1 to %d bytes of UTF-8 without space, LF or CR",
          escape(key),
          Limits.KEY_MAX_BYTES);
      sorted.add(bytes);
    }
    sorted.sort(Arrays::compareUnsigned);
    return new Keys(sorted);
  }

  boolean isSet() {
    return sorted.size() > 1;
  }

  List<String> names() {
    return sorted.stream().map(key -> new String(key, UTF_8)).toList();
  }

  @Override
  public String toString() {
    return escape(names().toString());
  }

  /** Keys often contain user input, which must not control a terminal that shows a log. */
  private static String escape(String text) {
    return INVISIBLE.matcher(text).replaceAll(c -> "<U+%04X>".formatted(c.group().codePointAt(0)));
  }

  void encode(ByteBuffer out) {
    if (isSet()) {
      out.put((byte) sorted.size());
      sorted.forEach(key -> out.put((byte) key.length).put(key));
    } else {
      out.put(sorted.get(0));
    }
  }
}
