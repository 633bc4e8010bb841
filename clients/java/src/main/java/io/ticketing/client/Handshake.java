package io.ticketing.client;

import static java.nio.charset.StandardCharsets.US_ASCII;

import java.io.EOFException;
import java.io.IOException;
import java.net.InetAddress;
import java.net.InetSocketAddress;
import java.net.Socket;
import java.net.SocketTimeoutException;
import java.nio.ByteBuffer;
import java.nio.channels.SocketChannel;
import java.security.GeneralSecurityException;
import java.security.MessageDigest;
import java.security.cert.CertificateException;
import java.util.HexFormat;
import javax.crypto.Mac;
import javax.net.ssl.SSLSocket;

/** Connects and authenticates. */
final class Handshake {
  /** The handshake failed in a way that suggests a misconfigured client. */
  static final class RefusedException extends IOException {
    private static final long serialVersionUID = 1;

    RefusedException(String message) {
      super(message);
    }
  }

  /** An authenticated TCP or TLS socket, and its server's slot. */
  record Result(Socket socket, byte slot) {}

  private static final byte[] EMPTY_CLIENT_HELLO = {0x16, 3, 1, 0, 4, 1, 0, 0, 0};
  private static final short TLS_ALERT = 0x1503;
  private static final int SLOT_OFFSET = 11;
  private static final int HELLO_BYTES = 28;
  private static final String VERSION = "\0\3";
  private static final String HELLO_PREFIX = "TCKCLI3\0" + VERSION;

  private Handshake() {}

  static Result connect(Settings settings, Link link, Socket tcp)
      throws IOException, GeneralSecurityException {
    var address = Address.parse(link.address);
    if (settings.token() == Secret.NONE && !address.isLoopback()) {
      throw new IOException("a client token is required for non-loopback addresses");
    }
    dial(link, address, tcp);
    tcp.setTcpNoDelay(true);
    tcp.setKeepAlive(true);
    tcp.setSoTimeout(Limits.HANDSHAKE_TIMEOUT_MS);
    Socket socket = settings.tls() == null ? tcp : startTls(settings.tls().wrap(tcp, address));
    byte[] hello = readHello(socket, socket == tcp ? readOrDetectTls(tcp) : read(socket));
    socket.getOutputStream().write(proof(settings, hello));
    byte result = read(socket);
    if (result == 0) {
      throw new RefusedException("refused: check the client token and, in a cluster, the identity");
    }
    if (result != 1) {
      throw Reply.violation("invalid handshake result " + result);
    }
    socket.setSoTimeout(0);
    return new Result(socket, hello[SLOT_OFFSET]);
  }

  /** After a failure, the next connection tries the host's next IP address. */
  private static void dial(Link link, Address address, Socket tcp) throws IOException {
    var hosts = InetAddress.getAllByName(address.host());
    var host = hosts[Math.floorMod(link.failedDials, hosts.length)];
    try {
      tcp.connect(new InetSocketAddress(host, address.port()), Limits.HANDSHAKE_TIMEOUT_MS);
    } catch (IOException e) {
      link.failedDials++;
      throw e;
    }
  }

  private static Socket startTls(SSLSocket socket) throws IOException {
    try {
      socket.startHandshake();
    } catch (IOException e) {
      throw classifyTls(e);
    }
    return socket;
  }

  /** A server that merely closes the connection may be restarting, so that is no refusal. */
  private static IOException classifyTls(IOException error) {
    String message = "TLS: " + error.getMessage();
    for (Throwable cause = error; cause != null; cause = cause.getCause()) {
      if (cause instanceof CertificateException) {
        return new RefusedException(message + "; check tls_ca and the host name in connect");
      }
    }
    // The JDK has no exception type for bytes that are not TLS.
    return message.matches("(?is).*unrecognized (SSL message|record version).*")
        ? new RefusedException("the server does not use TLS; remove tls_ca, or enable TLS there")
        : new IOException(message, error);
  }

  /** Reads the first byte. A TLS server never sends one, so a second connection tests for TLS. */
  private static byte readOrDetectTls(Socket tcp) throws IOException {
    long deadline = Driver.now() + Limits.HANDSHAKE_TIMEOUT_MS * Limits.NS_PER_MS;
    var reply = ByteBuffer.allocate(Short.BYTES);
    tcp.setSoTimeout(Limits.TLS_PROBE_AFTER_MS);
    try (var probe = SocketChannel.open()) {
      probe.configureBlocking(false);
      while (reply.getShort(0) != TLS_ALERT) {
        try {
          return read(tcp);
        } catch (SocketTimeoutException e) {
          if (Driver.now() >= deadline) {
            throw new IOException("no handshake within " + Limits.HANDSHAKE_TIMEOUT_MS + " ms", e);
          }
          tcp.setSoTimeout(Limits.TLS_PROBE_POLL_MS);
          advanceProbe(probe, tcp, reply);
        }
      }
    }
    throw new RefusedException(
        "this is an admin port, or a client port with TLS; check connect, or set tls_ca");
  }

  private static void advanceProbe(SocketChannel probe, Socket tcp, ByteBuffer reply)
      throws IOException {
    try {
      if (probe.isConnected()) {
        probe.read(reply);
      } else if (probe.isConnectionPending()
          ? probe.finishConnect()
          : probe.connect(tcp.getRemoteSocketAddress())) {
        probe.write(ByteBuffer.wrap(EMPTY_CLIENT_HELLO));
      }
    } catch (IOException e) {
      // A failed probe proves nothing.
      probe.close();
    }
  }

  /** Checks each byte as it arrives, because another service's banner may be shorter. */
  private static byte[] readHello(Socket socket, byte first) throws IOException {
    socket.setSoTimeout(Limits.HANDSHAKE_TIMEOUT_MS);
    byte[] hello = new byte[HELLO_BYTES];
    for (int i = 0; i < hello.length; i++) {
      hello[i] = i == 0 ? first : read(socket);
      if (i < HELLO_PREFIX.length() && hello[i] != HELLO_PREFIX.charAt(i)) {
        throw new RefusedException(
            "not a Ticketing client port with wire version 3; check connect");
      }
    }
    return hello;
  }

  private static byte[] proof(Settings settings, byte[] hello)
      throws RefusedException, GeneralSecurityException {
    var fields = ByteBuffer.wrap(hello).position(HELLO_PREFIX.length());
    byte mode = fields.get();
    byte slot = fields.get();
    boolean isCluster = mode == 1 && slot >= 0 && slot < Limits.SLOTS_MAX;
    if (!isCluster && (mode != 0 || slot != Reply.SLOT_UNKNOWN)) {
      throw new RefusedException("an invalid mode or slot in the server's hello; check connect");
    }
    if (isCluster != (settings.identity() != null)) {
      throw new RefusedException(
          isCluster
              ? "found a node of a cluster; set identity"
              : "found a single server; remove identity");
    }
    Mac mac = settings.token().newMac();
    mac.update(("TCK/CLIENT/AUTH3" + VERSION).getBytes(US_ASCII));
    mac.update(mode);
    mac.update(
        isCluster
            ? HexFormat.of().parseHex(settings.identity())
            : MessageDigest.getInstance("SHA-256")
                .digest("ticketing/single/v3".getBytes(US_ASCII)));
    mac.update(slot);
    mac.update(fields);
    return mac.doFinal();
  }

  private static byte read(Socket socket) throws IOException {
    int value = socket.getInputStream().read();
    if (value < 0) {
      throw new EOFException("closed by the server during the handshake");
    }
    return (byte) value;
  }
}
