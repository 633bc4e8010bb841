package io.ticketing.client;

import static io.ticketing.client.InvalidArgumentException.check;

import java.util.Objects;
import java.util.regex.Matcher;
import java.util.regex.Pattern;

/** A server address. The host is resolved again for each connection. */
record Address(String host, int port) {
  private static final Pattern FORMAT =
      Pattern.compile("(?:\\[([\\p{XDigit}:.]+)]|([\\w.-]+)):(\\d{1,5})");

  static Address parse(String text) {
    check(!text.contains("@"), "an address must be host:port, without a user or password");
    Matcher match = FORMAT.matcher(text);
    int port = match.matches() ? Integer.parseInt(match.group(3)) : 0;
    check(
        port > 0 && port < 1 << 16,
        "address \"%s\": expected host:port or [IPv6]:port",
        Redaction.of(text));
    return new Address(Objects.requireNonNullElse(match.group(1), match.group(2)), port);
  }

  boolean isLoopback() {
    return host.matches("localhost|127(\\.\\d{1,3}){3}|[0:]+:0*1");
  }

  @Override
  public String toString() {
    return (host.contains(":") ? "[" + host + "]" : host) + ":" + port;
  }
}
