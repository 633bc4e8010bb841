package io.ticketing.client;

import static io.ticketing.client.InvalidArgumentException.check;
import static java.nio.charset.StandardCharsets.UTF_8;

import java.nio.ByteBuffer;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.Collection;
import java.util.HashMap;
import java.util.List;
import java.util.Set;
import java.util.function.Function;
import java.util.regex.Pattern;

/** A validated key or key set, in bytewise order, with the mode of each key. */
record Keys(List<byte[]> sorted, List<String> names, List<Mode> modes) {
  /** The category Cs matches unpaired surrogates, which have no UTF-8 encoding. */
  private static final Pattern KEY = Pattern.compile("[^ \r\n\\p{Cs}]+");

  private static final Pattern INVISIBLE = Pattern.compile("\\p{C}");

  static Keys of(Collection<String> keys, Function<String, Mode> modeOf) {
    check(
        !keys.isEmpty() && keys.size() <= Limits.KEYS_MAX && Set.copyOf(keys).size() == keys.size(),
        "a key set must have 1 to %d keys, all distinct",
        Limits.KEYS_MAX);
    var modes = new HashMap<String, Mode>();
    var sorted = new ArrayList<byte[]>(keys.size());
    for (String key : keys) {
      byte[] bytes = key.getBytes(UTF_8);
      check(
          bytes.length <= Limits.KEY_MAX_BYTES && KEY.matcher(key).matches(),
          "key \"%.140s\": must be 1 to %d bytes of UTF-8 without space, LF or CR",
          escape(key),
          Limits.KEY_MAX_BYTES);
      sorted.add(bytes);
      modes.put(key, modeOf.apply(key));
    }
    sorted.sort(Arrays::compareUnsigned);
    var names = sorted.stream().map(key -> new String(key, UTF_8)).toList();
    check(!modes.containsValue(null), "every key needs a mode");
    return new Keys(sorted, names, names.stream().map(modes::get).toList());
  }

  boolean isSet() {
    return sorted.size() > 1;
  }

  /** Returns a single key in any mode, or a set's exclusive keys. */
  List<String> dismissedByDefault() {
    return names.stream()
        .filter(key -> !isSet() || modes.get(names.indexOf(key)).equals(Mode.EXCLUSIVE))
        .toList();
  }

  @Override
  public String toString() {
    return escape(names().toString());
  }

  /** Keys often contain user input, which must not control a terminal that shows a log. */
  static String escape(String text) {
    return INVISIBLE.matcher(text).replaceAll(c -> "<U+%04X>".formatted(c.group().codePointAt(0)));
  }

  void encode(ByteBuffer out) {
    if (isSet()) {
      encodeList(out);
    } else {
      out.put(sorted.get(0));
    }
  }

  void encodeList(ByteBuffer out) {
    out.put((byte) sorted.size());
    sorted.forEach(key -> out.put((byte) key.length).put(key));
  }
}
