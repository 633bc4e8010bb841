package io.ticketing.client;

import java.util.regex.Pattern;

/** Keeps a token or a key that was given instead of a file name or an address out of errors. */
final class Redaction {
  private static final Pattern EXTENSION_OR_PORT = Pattern.compile("[.:][a-z0-9]{1,9}/?\\z");

  private Redaction() {}

  static String of(String value) {
    boolean isPlain =
        value.length() < Limits.TOKEN_MIN_BYTES || EXTENSION_OR_PORT.matcher(value).find();
    return isPlain ? value : "<redacted>";
  }
}
