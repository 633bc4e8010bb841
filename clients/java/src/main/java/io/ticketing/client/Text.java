package io.ticketing.client;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.nio.ByteBuffer;
import java.nio.charset.CharacterCodingException;
import java.util.Optional;

/** Decoding and trimming, as the other libraries do them. */
final class Text {
  /** Unicode's White_Space. {@link String#strip} has a different set. */
  static final String WHITESPACE =
      "\t\n\013\f\r \u0085\u00a0\u1680\u2000\u2001\u2002\u2003\u2004\u2005\u2006\u2007\u2008\u2009"
          + "\u200a\u2028\u2029\u202f\u205f\u3000";

  private Text() {}

  /** The result is empty unless the bytes are valid UTF-8. */
  static Optional<String> decode(byte[] bytes) {
    try {
      return Optional.of(UTF_8.newDecoder().decode(ByteBuffer.wrap(bytes)).toString());
    } catch (CharacterCodingException e) {
      return Optional.empty();
    }
  }

  /** Removes the characters of {@code blanks} from both ends. */
  static String trim(String text, String blanks) {
    int start = 0;
    int end = text.length();
    while (start < end && blanks.indexOf(text.charAt(start)) >= 0) {
      start++;
    }
    while (start < end && blanks.indexOf(text.charAt(end - 1)) >= 0) {
      end--;
    }
    return text.substring(start, end);
  }
}
