package io.ticketing.client;

import java.util.ArrayList;
import java.util.List;
import java.util.regex.Matcher;
import java.util.regex.Pattern;

/**
 * To avoid a dependency, this reads only the TOML that {@code client.toml} can have: top-level keys
 * with booleans, strings and arrays of strings. Errors name the line, but never quote it, because
 * it might contain a secret.
 */
final class TomlReader {
  private static final Pattern CONTROL = Pattern.compile("[\\p{Cntrl}&&[^\t\n]]");
  private static final Pattern BLANK = Pattern.compile("(?:[ \t\n]++|#[^\n]*+)*+");
  private static final Pattern LINE_END = Pattern.compile("[ \t]*+(?:#[^\n]*+)?(?:\n|\\z)");
  private static final Pattern BARE_KEY = Pattern.compile("[\\w-]++");
  private static final Pattern EQUALS = Pattern.compile("[ \t]*+=[ \t]*+");
  private static final Pattern BOOLEAN = Pattern.compile("true|false");
  private static final Pattern OPENING_QUOTE = Pattern.compile("['\"]");
  private static final Pattern LINE_CONTINUATION = Pattern.compile("\\\\[ \t]*+\n[ \t\n]*+");
  private static final Pattern ESCAPE =
      Pattern.compile(
          "\\\\(?:[btnfre\"\\\\]|x\\p{XDigit}{2}|u\\p{XDigit}{4}|U00(?:0\\p{XDigit}|10)\\p{XDigit}{4})");

  private final String text;
  private int position;

  TomlReader(String document) {
    text = document.replace("\r\n", "\n");
    Matcher control = CONTROL.matcher(text);
    if (control.find()) {
      position = control.start();
      throw error("a control character is not allowed");
    }
    // Some Windows tools write a byte order mark.
    take("\ufeff");
  }

  /** Skips blank lines and comments. */
  boolean hasNextKey() {
    take(BLANK);
    return position < text.length();
  }

  /** Also reads the equals sign. */
  String key() {
    if (text.startsWith("[", position)) {
      throw error("a client config has no tables; remove this header");
    }
    String quote = take(OPENING_QUOTE);
    String key = quote == null ? expect(BARE_KEY, "a key") : stringUntil(quote);
    expect(EQUALS, "=");
    return key;
  }

  boolean bool() {
    return expect(BOOLEAN, "true or false").equals("true");
  }

  String string() {
    String quote = expect(OPENING_QUOTE, "a quoted string");
    if (!take(quote.repeat(2))) {
      return stringUntil(quote);
    }
    take("\n");
    String value = stringUntil(quote.repeat(3));
    // The string may end with one or two quotes of its own.
    for (int count = 0; count < 2 && take(quote); count++) {
      value += quote;
    }
    return value;
  }

  List<String> strings() {
    if (!take("[")) {
      throw error("expected a list in [brackets]");
    }
    var values = new ArrayList<String>();
    for (take(BLANK); !take("]"); take(BLANK)) {
      values.add(string());
      take(BLANK);
      if (!take(",") && !text.startsWith("]", position)) {
        throw error("expected a comma or ]");
      }
    }
    return values;
  }

  void endLine() {
    expect(LINE_END, "the end of the line");
  }

  InvalidArgumentException error(String reason) {
    long line = 1 + text.chars().limit(position).filter(unit -> unit == '\n').count();
    return new InvalidArgumentException("line " + line + ": " + reason);
  }

  private String stringUntil(String delimiter) {
    boolean isMultiLine = delimiter.length() > 1;
    boolean hasEscapes = delimiter.startsWith("\"");
    var value = new StringBuilder();
    while (!take(delimiter)) {
      if (position == text.length() || (text.charAt(position) == '\n' && !isMultiLine)) {
        throw error("the string lacks its closing quote");
      }
      if (!hasEscapes || text.charAt(position) != '\\') {
        value.append(text.charAt(position++));
      } else if (!isMultiLine || take(LINE_CONTINUATION) == null) {
        value.appendCodePoint(escape());
      }
    }
    return value.toString();
  }

  private int escape() {
    String escape =
        expect(ESCAPE, "a valid escape; put a path with backslashes in 'single quotes'");
    if (escape.length() == 2) {
      return escape.equals("\\e") ? 0x1b : escape.translateEscapes().charAt(0);
    }
    int codePoint = Integer.parseInt(escape.substring(2), 16);
    if (Character.getType(codePoint) == Character.SURROGATE) {
      throw error("an escape must not be a surrogate");
    }
    return codePoint;
  }

  private boolean take(String literal) {
    boolean isNext = text.startsWith(literal, position);
    if (isNext) {
      position += literal.length();
    }
    return isNext;
  }

  /** Returns null if the pattern does not match here. */
  private String take(Pattern pattern) {
    Matcher match = pattern.matcher(text).region(position, text.length());
    if (!match.lookingAt()) {
      return null;
    }
    position = match.end();
    return match.group();
  }

  private String expect(Pattern pattern, String description) {
    String found = take(pattern);
    if (found == null) {
      throw error("expected " + description);
    }
    return found;
  }
}
