package io.ticketing.client;

import java.io.IOException;
import java.net.Socket;
import java.security.GeneralSecurityException;
import java.security.cert.X509Certificate;
import java.util.List;
import javax.net.ssl.SSLContext;
import javax.net.ssl.SSLSocket;
import javax.net.ssl.TrustManager;

/** Layers TLS over a connection, so that its handshake verifies the server's chain and name. */
interface Tls {
  SSLSocket wrap(Socket tcp, Address server) throws IOException, GeneralSecurityException;

  /** Uses the application's context, with Java's own check of the name. */
  static Tls of(SSLContext context) {
    return (tcp, server) -> {
      var socket = createSocket(context, tcp, server);
      var parameters = socket.getSSLParameters();
      // Without this, Java accepts a trusted certificate for any host.
      parameters.setEndpointIdentificationAlgorithm("HTTPS");
      socket.setSSLParameters(parameters);
      return socket;
    };
  }

  /** Uses the certificates of {@code tls_ca}. */
  static Tls trusting(List<X509Certificate> anchors) {
    return (tcp, server) -> {
      var context = SSLContext.getInstance("TLS");
      context.init(null, new TrustManager[] {new ServerVerifier(anchors, server)}, null);
      return createSocket(context, tcp, server);
    };
  }

  private static SSLSocket createSocket(SSLContext context, Socket tcp, Address server)
      throws IOException {
    return (SSLSocket)
        context.getSocketFactory().createSocket(tcp, server.tlsName(), server.port(), true);
  }
}
