package io.ticketing.client;

import static io.ticketing.client.InvalidArgumentException.check;
import static java.nio.charset.StandardCharsets.UTF_8;

import java.io.IOException;
import java.net.InetAddress;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.util.List;
import java.util.Objects;
import java.util.concurrent.ThreadFactory;
import java.util.function.Consumer;
import javax.net.ssl.SSLContext;

/**
 * Configures a {@link TicketingClient}. Invalid settings throw {@link InvalidArgumentException}, at
 * the latest in {@link #connect}.
 */
public final class ClientBuilder {
  private final List<Address> addresses;
  private final String identity;
  private Secret token = Secret.NONE;
  private Tls tls;
  private boolean resume;
  private String name;
  private Duration silenceTimeout = Duration.ofSeconds(3);
  private Consumer<? super Event> onEvent;

  ClientBuilder(List<String> addresses, String identity) {
    this.addresses = addresses.stream().map(Address::parse).toList();
    this.identity = identity == null ? null : Text.trim(identity, Text.WHITESPACE);
  }

  /**
   * Sets the client token, which is required unless on loopback. Blanks around its lines are
   * ignored, and at least 16 bytes must remain.
   */
  public ClientBuilder token(String token) {
    this.token = new Secret(ClientToken.parse(token.getBytes(UTF_8)));
    return this;
  }

  /** Reads the client token from a file: text as for {@link #token}, or random bytes. */
  public ClientBuilder tokenFile(Path path) {
    token = new Secret(InputFile.parse("token_file", path, ClientToken::parse));
    return this;
  }

  /** Enables TLS. Certificates are checked against each address's host. */
  public ClientBuilder tls(SSLContext context) {
    tls = Tls.of(Objects.requireNonNull(context));
    return this;
  }

  /**
   * Enables TLS, trusting only the certificates in this PEM file: roots, intermediate CAs or the
   * servers' own. Each address's host must be in its certificate's subjectAltName.
   */
  public ClientBuilder tlsCa(Path path) {
    tls = Tls.trusting(InputFile.parse("tls_ca", path, Pem::parseCertificates));
    return this;
  }

  /**
   * Sets whether a waiter keeps its place when its connection or the leader fails. By default, such
   * an acquire throws {@link IndeterminateException}.
   */
  public ClientBuilder resume(boolean resume) {
    this.resume = resume;
    return this;
  }

  /**
   * Sets the name shown to operators: up to 64 printable ASCII characters, by default {@code
   * host:pid}.
   */
  public ClientBuilder name(String name) {
    this.name = name;
    return this;
  }

  /**
   * Closes a connection with outstanding requests after this much silence: 1 s to 1 h, by default 3
   * s.
   */
  public ClientBuilder silenceTimeout(Duration timeout) {
    check(
        timeout.toSeconds() >= 1 && timeout.compareTo(Duration.ofHours(1)) <= 0,
        "silence timeout of %s: must be 1 s to 1 h",
        timeout);
    silenceTimeout = timeout;
    return this;
  }

  /**
   * Sets the hook for metrics and logs. It gets one event at a time, in order, on a worker thread.
   * If it throws or blocks, no call is affected. Up to 16,384 events wait for it, and the number of
   * dropped ones is logged.
   */
  public ClientBuilder onEvent(Consumer<? super Event> hook) {
    onEvent = Objects.requireNonNull(hook);
    return this;
  }

  /** Creates the client, which connects in the background. */
  public TicketingClient connect() {
    return connect(Workers::newThread);
  }

  TicketingClient connect(ThreadFactory threads) {
    return new TicketingClient(new Driver(settings(), threads, onEvent));
  }

  Settings settings() {
    String name = Objects.requireNonNullElseGet(this.name, ClientBuilder::defaultName);
    return new Settings(addresses, identity, token, tls, resume, name, silenceTimeout.toNanos());
  }

  private static String defaultName() {
    String pid = ":" + ProcessHandle.current().pid();
    String host = hostName().replaceAll("[^!-~]", "");
    return host.substring(0, Math.min(host.length(), Limits.NAME_MAX_BYTES - pid.length())) + pid;
  }

  private static String hostName() {
    // Prefer the kernel's answer, because getLocalHost can block on DNS for seconds.
    var kernel = Path.of("/proc/sys/kernel/hostname");
    try {
      return Files.exists(kernel)
          ? String.join("", Files.readAllLines(kernel))
          : InetAddress.getLocalHost().getHostName();
    } catch (IOException e) {
      return "unknown";
    }
  }
}
