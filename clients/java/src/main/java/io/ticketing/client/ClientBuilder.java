package io.ticketing.client;

import static io.ticketing.client.InvalidArgumentException.check;
import static java.nio.charset.StandardCharsets.UTF_8;

import java.io.IOException;
import java.net.InetAddress;
import java.nio.file.Files;
import java.nio.file.Path;
import java.security.GeneralSecurityException;
import java.security.KeyStore;
import java.security.cert.CertificateFactory;
import java.time.Duration;
import java.util.List;
import java.util.Objects;
import java.util.concurrent.Executor;
import java.util.concurrent.ForkJoinPool;
import javax.net.ssl.SSLContext;
import javax.net.ssl.TrustManagerFactory;

/**
 * Configures a {@link TicketingClient}. Invalid settings throw {@link InvalidArgumentException}, at
 * the latest in {@link #connect}.
 */
public final class ClientBuilder {
  private final List<Address> addresses;
  private final String identity;
  private byte[] token = {};
  private SSLContext tls;
  private boolean resume;
  private String name;
  private Duration silenceTimeout = Duration.ofSeconds(3);
  private Executor executor = ForkJoinPool.commonPool();

  ClientBuilder(List<String> addresses, String identity) {
    this.addresses = addresses.stream().map(Address::parse).toList();
    this.identity = identity;
  }

  /** Sets the client token, a secret of at least 16 bytes. Required unless on loopback. */
  public ClientBuilder token(String token) {
    return token(token.getBytes(UTF_8));
  }

  ClientBuilder token(byte[] token) {
    check(
        token.length >= Limits.TOKEN_MIN_BYTES,
        "the client token needs at least %d bytes",
        Limits.TOKEN_MIN_BYTES);
    this.token = token;
    return this;
  }

  /** Enables TLS. Certificates are checked against each address's host. */
  public ClientBuilder tls(SSLContext context) {
    tls = Objects.requireNonNull(context);
    return this;
  }

  /** Enables TLS, trusting only the certificates in this PEM file. */
  public ClientBuilder tlsCaFile(Path path) {
    try (var in = Files.newInputStream(path)) {
      var store = KeyStore.getInstance(KeyStore.getDefaultType());
      store.load(null, null);
      for (var certificate : CertificateFactory.getInstance("X.509").generateCertificates(in)) {
        store.setCertificateEntry("ca-" + store.size(), certificate);
      }
      check(store.size() > 0, "CA file %s: no certificate found", path);
      var trust = TrustManagerFactory.getInstance(TrustManagerFactory.getDefaultAlgorithm());
      trust.init(store);
      var context = SSLContext.getInstance("TLS");
      context.init(null, trust.getTrustManagers(), null);
      return tls(context);
    } catch (IOException | GeneralSecurityException e) {
      throw new InvalidArgumentException("CA file " + path + ": " + e);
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
   * Sets the executor that completes futures, by default the common pool. If it runs tasks
   * directly, callbacks run on the client's threads and must not block.
   */
  public ClientBuilder executor(Executor executor) {
    this.executor = Objects.requireNonNull(executor);
    return this;
  }

  /** Creates the client, which connects in the background. */
  public TicketingClient connect() {
    return new TicketingClient(new Driver(settings()));
  }

  Settings settings() {
    String name = Objects.requireNonNullElseGet(this.name, ClientBuilder::defaultName);
    return new Settings(
        addresses, identity, token, tls, resume, name, silenceTimeout.toNanos(), executor);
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
