package io.ticketing.client;

import static io.ticketing.client.InvalidArgumentException.check;
import static java.nio.charset.StandardCharsets.ISO_8859_1;
import static java.nio.charset.StandardCharsets.UTF_8;
import static java.util.stream.Collectors.joining;

import java.util.Arrays;
import java.util.Optional;

/** Reads the client token from a file's content, the environment or a value in code. */
final class ClientToken {
  /** The characters that editors, shells and web pages leave around a token's lines. */
  static final String BLANKS = " \t\r\f\u00a0\u200b\ufeff";

  private static final String VARIABLE = "TICKETING_CLIENT_TOKEN";

  private ClientToken() {}

  /** Returns the token that the server derives from the same bytes. */
  static byte[] parse(byte[] content) {
    check(!isUtf16(content), "the client token is UTF-16; save it as UTF-8");
    byte[] token =
        Text.decode(content).map(ClientToken::trimLines).orElseGet(() -> trimBinary(content));
    check(
        token.length >= Limits.TOKEN_MIN_BYTES,
        "the client token needs at least %d bytes",
        Limits.TOKEN_MIN_BYTES);
    return token;
  }

  /** An empty variable counts as unset. */
  static Optional<String> fromEnvironment() {
    String value = System.getenv().getOrDefault(VARIABLE, "");
    // Java replaces the bytes that it cannot decode.
    check(
        !value.contains("\ufffd"),
        "%s is not UTF-8, or the locale is not; use token_file",
        VARIABLE);
    return value.isEmpty() ? Optional.empty() : Optional.of(value);
  }

  private static boolean isUtf16(byte[] content) {
    String bytes = new String(content, ISO_8859_1);
    return (bytes.startsWith("\377\376") || bytes.startsWith("\376\377")) && bytes.contains("\0");
  }

  private static byte[] trimLines(String text) {
    return Arrays.stream(text.split("\n"))
        .map(line -> Text.trim(line, BLANKS))
        .filter(line -> !line.isEmpty())
        .collect(joining("\n"))
        .getBytes(UTF_8);
  }

  private static byte[] trimBinary(byte[] content) {
    int length = content.length;
    while (length > 0 && content[length - 1] == '\n') {
      length--;
    }
    return Arrays.copyOf(content, length);
  }
}
