package io.ticketing.client;

import static io.ticketing.client.InvalidArgumentException.check;

import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.regex.Matcher;
import java.util.regex.Pattern;

/**
 * Reads {@code client.toml}. To avoid a dependency, it parses only the TOML that this file needs:
 * comments, booleans, single-line strings and arrays of them.
 */
final class ConfigFile {
  private static final String BLANK = "(?:\\s|#[^\n]*+)*+";
  private static final Pattern ESCAPE =
      Pattern.compile("\\\\(u\\p{XDigit}{4}|U00(?:0\\p{XDigit}|10)\\p{XDigit}{4}|[btnfr\"\\\\])");

  private final Path path;
  private final String text;
  private final Set<String> seen = new HashSet<>();
  private final List<String> connect = new ArrayList<>();
  private final Map<String, String> values = new HashMap<>();
  private int position;

  private ConfigFile(Path path) throws IOException {
    this.path = path;
    // Some Windows tools write a byte order mark.
    text = Files.readString(path).replaceFirst("^\uFEFF", "");
    for (take(BLANK); position < text.length(); take(BLANK)) {
      parseSetting();
    }
  }

  static ClientBuilder load(Path path) {
    try {
      return new ConfigFile(path).builder();
    } catch (IOException e) {
      throw Redaction.unreadable("config file", path, e);
    }
  }

  private ClientBuilder builder() {
    check(!connect.isEmpty(), "%s: connect is missing; list the server addresses", path);
    var builder = new ClientBuilder(connect, values.get("identity"));
    String token = System.getenv().getOrDefault("TICKETING_CLIENT_TOKEN", "");
    if (!token.isEmpty()) {
      builder.token(token.replaceFirst("\n\\z", ""));
    } else if (values.containsKey("token_file")) {
      builder.tokenFile(path.resolveSibling(values.get("token_file")));
    }
    if (values.containsKey("tls_ca")) {
      builder.tlsCa(path.resolveSibling(values.get("tls_ca")));
    }
    return builder.resume("true".equals(values.get("resume")));
  }

  private void parseSetting() {
    String key = expect("([\"']?)[\\w-]+\\1", "a key").replaceAll("[\"']", "");
    expect("[ \t]*=[ \t]*", "=");
    if (!seen.add(key)) {
      throw error(key + " is set twice");
    }
    switch (key) {
      case "connect" -> parseAddresses();
      case "identity", "token_file", "tls_ca" -> values.put(key, parseString());
      case "resume" -> values.put(key, expect("true|false", "true or false"));
      default -> {
        // A base64 token with padding looks like a key.
        String shown = key.length() < Limits.TOKEN_MIN_BYTES ? " " + key : "";
        throw error(
            "unknown key" + shown + "; expected connect, identity, token_file, tls_ca or resume");
      }
    }
    expect("[ \t]*(#[^\n]*)?(\r?\n|\\z)", "the end of the line");
  }

  private void parseAddresses() {
    expect("\\[" + BLANK, "a list of addresses");
    while (take("]") == null) {
      connect.add(parseString());
      expect(BLANK + "(,|(?=]))" + BLANK, "a comma or ]");
    }
  }

  private String parseString() {
    String quoted = expect("'[^'\n]*'|\"(?:[^\"\\\\\n]|" + ESCAPE + ")*+\"", "a quoted string");
    String body = quoted.substring(1, quoted.length() - 1);
    return quoted.startsWith("'")
        ? body
        : ESCAPE
            .matcher(body)
            .replaceAll(match -> Matcher.quoteReplacement(unescape(match.group())));
  }

  private static String unescape(String escape) {
    return escape.length() == 2
        ? escape.translateEscapes()
        : Character.toString(Integer.parseInt(escape.substring(2), 16));
  }

  private String take(String regex) {
    Matcher match = Pattern.compile(regex).matcher(text).region(position, text.length());
    if (!match.lookingAt()) {
      return null;
    }
    position = match.end();
    return match.group();
  }

  private String expect(String regex, String what) {
    String found = take(regex);
    if (found == null) {
      throw error("expected " + what);
    }
    return found;
  }

  /** The message does not quote the line, which might contain a secret. */
  private InvalidArgumentException error(String reason) {
    long line = 1 + text.chars().limit(position).filter(c -> c == '\n').count();
    return new InvalidArgumentException(path + ", line " + line + ": " + reason);
  }
}
