package io.ticketing.client;

import static java.nio.charset.StandardCharsets.US_ASCII;

import java.io.EOFException;
import java.io.IOException;
import java.net.InetAddress;
import java.net.InetSocketAddress;
import java.net.Socket;
import java.nio.ByteBuffer;
import java.security.GeneralSecurityException;
import java.security.MessageDigest;
import java.util.HexFormat;
import javax.crypto.Mac;
import javax.crypto.spec.SecretKeySpec;
import javax.net.ssl.SSLContext;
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

  private static final int HELLO_BYTES = 28;
  private static final String VERSION = "\0\3";
  private static final String HELLO_PREFIX = "TCKCLI3\0" + VERSION;

  private Handshake() {}

  /** Returns {@code tcp}, or the TLS socket that wraps it. */
  static Socket connect(Settings settings, Link link, Socket tcp)
      throws IOException, GeneralSecurityException {
    dial(link, tcp);
    tcp.setTcpNoDelay(true);
    tcp.setKeepAlive(true);
    tcp.setSoTimeout(Limits.HANDSHAKE_TIMEOUT_MS);
    Socket socket = settings.tls() == null ? tcp : startTls(settings.tls(), link.address, tcp);
    socket.getOutputStream().write(proof(settings, link, read(socket, HELLO_BYTES)));
    byte result = read(socket, 1)[0];
    if (result == 0) {
      throw new RefusedException("refused: check the client token and, in a cluster, the identity");
    }
    if (result != 1) {
      throw Reply.violation("invalid handshake result " + result);
    }
    socket.setSoTimeout(0);
    return socket;
  }

  /** After a failure, the next connection tries the host's next IP address. */
  private static void dial(Link link, Socket tcp) throws IOException {
    var hosts = InetAddress.getAllByName(link.address.host());
    var host = hosts[Math.floorMod(link.failedDials, hosts.length)];
    try {
      tcp.connect(new InetSocketAddress(host, link.address.port()), Limits.HANDSHAKE_TIMEOUT_MS);
    } catch (IOException e) {
      link.failedDials++;
      throw e;
    }
  }

  private static Socket startTls(SSLContext context, Address address, Socket tcp)
      throws IOException {
    var socket =
        (SSLSocket)
            context.getSocketFactory().createSocket(tcp, address.host(), address.port(), true);
    var parameters = socket.getSSLParameters();
    // Without this, Java accepts a trusted certificate for any host.
    parameters.setEndpointIdentificationAlgorithm("HTTPS");
    socket.setSSLParameters(parameters);
    try {
      socket.startHandshake();
    } catch (IOException e) {
      String remedy = "check the CA, the server name and that the server has TLS on";
      throw new IOException("TLS: " + e.getMessage() + ": " + remedy, e);
    }
    return socket;
  }

  private static byte[] proof(Settings settings, Link link, byte[] hello)
      throws RefusedException, GeneralSecurityException {
    if (!new String(hello, US_ASCII).startsWith(HELLO_PREFIX)) {
      throw new RefusedException(
          "not a Ticketing server with wire version 3; check the port and TLS");
    }
    var fields = ByteBuffer.wrap(hello).position(HELLO_PREFIX.length());
    byte mode = fields.get();
    byte slot = fields.get();
    boolean isCluster = settings.identity() != null;
    if (mode != (isCluster ? 1 : 0) || slot != (isCluster ? link.index : Reply.SLOT_UNKNOWN)) {
      String found = mode == 0 ? "a single server" : "slot " + slot + " of a cluster";
      throw new RefusedException(
          "found " + found + "; check the identity and the order of the addresses");
    }
    var mac = Mac.getInstance("HmacSHA256");
    // Java rejects an empty key. HMAC pads keys with zeros, so one zero byte is equivalent.
    byte[] key = settings.token().length == 0 ? new byte[1] : settings.token();
    mac.init(new SecretKeySpec(key, mac.getAlgorithm()));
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

  private static byte[] read(Socket socket, int length) throws IOException {
    byte[] bytes = socket.getInputStream().readNBytes(length);
    if (bytes.length < length) {
      throw new EOFException("closed by the server during the handshake");
    }
    return bytes;
  }
}
