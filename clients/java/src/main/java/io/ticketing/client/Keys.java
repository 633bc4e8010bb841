package io.ticketing.client;

import static io.ticketing.client.InvalidArgumentException.check;
import static java.nio.charset.StandardCharsets.UTF_8;

import java.nio.ByteBuffer;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.Collection;
import java.util.List;
import java.util.Set;
import java.util.function.Function;
import java.util.regex.Pattern;

/** A validated key or key set, in bytewise order, with the mode of each key. */
record Keys(List<byte[]> sorted, List<String> names, List<Mode> modes) {
  private static final Pattern INVISIBLE = Pattern.compile("\\p{C}");

  private record Key(byte[] bytes, String name, Mode mode) {}

  static Keys of(Collection<String> keys, Function<String, Mode> modeOf) {
    check(
        !keys.isEmpty() && keys.size() <= Limits.KEYS_MAX && Set.copyOf(keys).size() == keys.size(),
        "a key set must have 1 to %d keys, all distinct",
        Limits.KEYS_MAX);
    var checked = new ArrayList<Key>(keys.size());
    for (String name : keys) {
      checked.add(new Key(encode(name), name, modeOf.apply(name)));
    }
    checked.sort((a, b) -> Arrays.compareUnsigned(a.bytes, b.bytes));
    var sorted = new byte[checked.size()][];
    var names = new String[checked.size()];
    var modes = new Mode[checked.size()];
    for (int i = 0; i < checked.size(); i++) {
      Key key = checked.get(i);
      check(key.mode != null, "every key needs a mode");
      sorted[i] = key.bytes;
      names[i] = key.name;
      modes[i] = key.mode;
    }
    return new Keys(List.of(sorted), List.of(names), List.of(modes));
  }

  private static byte[] encode(String name) {
    byte[] bytes = name.getBytes(UTF_8);
    // An unpaired surrogate has no UTF-8 encoding, so it does not survive the round trip.
    boolean isValid =
        bytes.length > 0
            && bytes.length <= Limits.KEY_MAX_BYTES
            && name.indexOf(' ') < 0
            && name.indexOf('\r') < 0
            && name.indexOf('\n') < 0
            && name.equals(new String(bytes, UTF_8));
    if (!isValid) {
      throw new InvalidArgumentException(
          "key \"%.140s\": must be 1 to %d bytes of UTF-8 without space, LF or CR"
              .formatted(escape(name), Limits.KEY_MAX_BYTES));
    }
    return bytes;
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
