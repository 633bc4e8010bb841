package io.ticketing.client;

import static io.ticketing.client.InvalidArgumentException.check;

import java.net.Inet6Address;
import java.net.InetAddress;
import java.net.UnknownHostException;
import java.util.Arrays;
import java.util.Locale;
import java.util.regex.Matcher;
import java.util.regex.Pattern;

/**
 * A server address. A name is resolved again for each connection.
 *
 * @param text the address as it was written, for messages and events
 * @param host a name in lower case, or an IP address in canonical form
 * @param ip null if the host is a name
 */
record Address(String text, String host, InetAddress ip, int port) {
  private static final int HOST_MAX_BYTES = 253;
  private static final Pattern FORMAT =
      Pattern.compile("(\\[[\\p{XDigit}:.]++]|[\\w.-]++):(\\d++)");
  private static final Pattern PORT = Pattern.compile("0*+(\\d{1,5})");
  private static final Pattern LABEL = Pattern.compile("(?!-)[\\w-]{1,63}(?<!-)");
  private static final String OCTET = "(?:25[0-5]|2[0-4]\\d|1\\d\\d|[1-9]?\\d)";
  private static final String IPV4 = OCTET + "(?:\\." + OCTET + "){3}";

  /** InetAddress also accepts short forms and leading zeros, and looks up what it cannot parse. */
  private static final Pattern IP_LITERAL =
      Pattern.compile(IPV4 + "|\\[(?:\\p{XDigit}{0,4}:){2,8}(?:\\p{XDigit}{0,4}|" + IPV4 + ")]");

  static Address parse(String written) {
    check(!written.contains("@"), "an address must be host:port, without a user or password");
    String text = Text.trim(written, Text.WHITESPACE);
    Matcher match = FORMAT.matcher(text);
    if (!match.matches()) {
      throw invalid(text, "expected one host and its port");
    }
    Matcher digits = PORT.matcher(match.group(2));
    int port = digits.matches() ? Integer.parseInt(digits.group(1)) : 0;
    if (port == 0 || port >= 1 << 16) {
      throw invalid(text, "the port must be 1 to 65535");
    }
    String host = match.group(1).toLowerCase(Locale.ROOT);
    if (isDnsName(host)) {
      return new Address(text, host, null, port);
    }
    InetAddress ip = parseIp(host);
    if (ip == null) {
      throw invalid(text, "the host is neither a DNS name nor an IP address");
    }
    if (!isSingleServer(ip)) {
      throw invalid(text, "a multicast, broadcast or link-local address names no single server");
    }
    return new Address(text, ip.getHostAddress(), ip, port);
  }

  boolean isLoopback() {
    return ip == null ? host.equals("localhost") : ip.isLoopbackAddress();
  }

  /** The name that the server's certificate must have. */
  String tlsName() {
    return withoutFinalDot(host);
  }

  /** Two spellings of one address have the same canonical form. */
  String canonical() {
    return host + ":" + port;
  }

  @Override
  public String toString() {
    return text;
  }

  private static boolean isDnsName(String host) {
    String name = withoutFinalDot(host);
    return name.length() <= HOST_MAX_BYTES
        && Arrays.stream(name.split("\\.", -1)).allMatch(LABEL.asMatchPredicate())
        && !name.substring(name.lastIndexOf('.') + 1).matches("\\d+");
  }

  private static String withoutFinalDot(String host) {
    return host.endsWith(".") ? host.substring(0, host.length() - 1) : host;
  }

  /** Returns null for an invalid address. An IPv4-mapped address becomes its IPv4 address. */
  private static InetAddress parseIp(String host) {
    try {
      return IP_LITERAL.matcher(host).matches() ? InetAddress.getByName(host) : null;
    } catch (UnknownHostException e) {
      return null;
    }
  }

  private static boolean isSingleServer(InetAddress ip) {
    return !ip.isMulticastAddress()
        && !ip.getHostAddress().equals("255.255.255.255")
        && !(ip instanceof Inet6Address && ip.isLinkLocalAddress());
  }

  private static InvalidArgumentException invalid(String text, String reason) {
    // A line break would split the message.
    String shown = Redaction.of(text).replaceAll("\\p{Cntrl}", " ");
    return new InvalidArgumentException(
        "address \"%s\": %s; write host:port, such as locks.example.com:5225, 10.0.0.1:5225 or [::1]:5225"
            .formatted(shown, reason));
  }
}
