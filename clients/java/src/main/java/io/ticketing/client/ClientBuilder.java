package io.ticketing.client;

import static io.ticketing.client.InvalidArgumentException.check;
import static java.nio.charset.StandardCharsets.ISO_8859_1;
import static java.nio.charset.StandardCharsets.UTF_8;

import java.io.IOException;
import java.net.InetAddress;
import java.nio.file.Files;
import java.nio.file.Path;
import java.security.GeneralSecurityException;
import java.security.KeyStore;
import java.security.cert.CertificateException;
import java.security.cert.CertificateFactory;
import java.time.Duration;
import java.util.List;
import java.util.Objects;
import java.util.concurrent.ThreadFactory;
import java.util.function.Consumer;
import javax.net.ssl.SSLContext;
import javax.net.ssl.TrustManagerFactory;

/**
 * Configures a {@link TicketingClient}. Invalid settings throw {@link InvalidArgumentException}, at
 * the latest in {@link #connect}.
 */
public final class ClientBuilder {
  private final List<Address> addresses;
  private final String identity;
  private Secret token = Secret.NONE;
  private SSLContext tls;
  private boolean resume;
  private String name;
  private Duration silenceTimeout = Duration.ofSeconds(3);
  private Consumer<? super Event> onEvent;

  ClientBuilder(List<String> addresses, String identity) {
    this.addresses = addresses.stream().map(Address::parse).toList();
    this.identity = identity;
  }

  /** Sets the client token, a secret of at least 16 bytes. Required unless on loopback. */
  public ClientBuilder token(String token) {
    return token(token.getBytes(UTF_8));
  }

  /** Reads the client token from a file, ignoring trailing whitespace. */
  public ClientBuilder tokenFile(Path path) {
    try {
      // Latin-1 preserves arbitrary bytes.
      return token(
          Files.readString(path, ISO_8859_1).replaceFirst("\\s+\\z", "").getBytes(ISO_8859_1));
    } catch (IOException e) {
      throw Redaction.unreadable("token_file", path, e);
    }
  }

  private ClientBuilder token(byte[] token) {
    check(
        token.length >= Limits.TOKEN_MIN_BYTES,
        "the client token needs at least %d bytes",
        Limits.TOKEN_MIN_BYTES);
    this.token = new Secret(token);
    return this;
  }

  /** Enables TLS. Certificates are checked against each address's host. */
  public ClientBuilder tls(SSLContext context) {
    tls = Objects.requireNonNull(context);
    return this;
  }

  /** Enables TLS, trusting only the certificates in this PEM file. */
  public ClientBuilder tlsCa(Path path) {
    try (var in = Files.newInputStream(path)) {
      var store = KeyStore.getInstance(KeyStore.getDefaultType());
      store.load(null, null);
      for (var certificate : CertificateFactory.getInstance("X.509").generateCertificates(in)) {
        store.setCertificateEntry("ca-" + store.size(), certificate);
      }
      check(store.size() > 0, "tls_ca %s: no certificate found", path);
      var trust = TrustManagerFactory.getInstance(TrustManagerFactory.getDefaultAlgorithm());
      trust.init(store);
      var context = SSLContext.getInstance("TLS");
      context.init(null, trust.getTrustManagers(), null);
      return tls(context);
    } catch (CertificateException e) {
      // The parser's message can quote the file, which might be a secret.
      throw new InvalidArgumentException("tls_ca " + path + ": expected PEM certificates");
    } catch (IOException e) {
      throw Redaction.unreadable("tls_ca", path, e);
    } catch (GeneralSecurityException e) {
      throw new InvalidArgumentException("tls_ca " + path + ": " + e);
    }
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
