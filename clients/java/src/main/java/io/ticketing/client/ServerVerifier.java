package io.ticketing.client;

import java.io.IOException;
import java.security.GeneralSecurityException;
import java.security.KeyStore;
import java.security.cert.CertificateException;
import java.security.cert.X509Certificate;
import java.util.Arrays;
import java.util.List;
import java.util.Locale;
import java.util.Objects;
import java.util.stream.Stream;
import javax.net.ssl.TrustManagerFactory;
import javax.net.ssl.X509TrustManager;

/**
 * Verifies one server against {@code tls_ca}. On its own, Java would trust an expired anchor, fail
 * on a surplus expired certificate, match the common name, and refuse a name with an underscore.
 */
record ServerVerifier(List<X509Certificate> anchors, Address server) implements X509TrustManager {
  private static final int DNS_NAME = 2;
  private static final int IP_ADDRESS = 7;

  @Override
  public void checkServerTrusted(X509Certificate[] chain, String authType)
      throws CertificateException {
    X509Certificate leaf = chain[0];
    leaf.checkValidity();
    var issuers = Arrays.stream(chain).skip(1).filter(ServerVerifier::isValidNow);
    var validChain = Stream.concat(Stream.of(leaf), issuers).toArray(X509Certificate[]::new);
    chainVerifier().checkServerTrusted(validChain, authType);
    var names = Objects.requireNonNullElse(leaf.getSubjectAlternativeNames(), List.<List<?>>of());
    if (names.stream().noneMatch(this::namesServer)) {
      throw new CertificateException(
          server.tlsName() + " is not in the certificate's subjectAltName");
    }
  }

  @Override
  public void checkClientTrusted(X509Certificate[] chain, String authType)
      throws CertificateException {
    throw new CertificateException("only servers are verified");
  }

  @Override
  public X509Certificate[] getAcceptedIssuers() {
    return anchors.stream().filter(ServerVerifier::isValidNow).toArray(X509Certificate[]::new);
  }

  private X509TrustManager chainVerifier() throws CertificateException {
    X509Certificate[] valid = getAcceptedIssuers();
    if (valid.length == 0) {
      throw new CertificateException("every trusted certificate has expired or is not yet valid");
    }
    try {
      var store = KeyStore.getInstance(KeyStore.getDefaultType());
      store.load(null, null);
      for (var anchor : valid) {
        store.setCertificateEntry("ca-" + store.size(), anchor);
      }
      var factory = TrustManagerFactory.getInstance(TrustManagerFactory.getDefaultAlgorithm());
      factory.init(store);
      return (X509TrustManager) factory.getTrustManagers()[0];
    } catch (GeneralSecurityException | IOException e) {
      throw new CertificateException(e);
    }
  }

  /** An entry of subjectAltName is its type and its value. */
  boolean namesServer(List<?> entry) {
    String value = entry.get(1).toString().toLowerCase(Locale.ROOT);
    if (server.ip() != null) {
      return entry.get(0).equals(IP_ADDRESS) && value.equals(server.host());
    }
    // A wildcard stands for the whole first label, and needs at least two labels after it.
    String wildcard = server.tlsName().replaceFirst("^[^.]++(?=\\.[^.]++\\.)", "*");
    return entry.get(0).equals(DNS_NAME)
        && (value.equals(server.tlsName()) || value.equals(wildcard));
  }

  private static boolean isValidNow(X509Certificate certificate) {
    try {
      certificate.checkValidity();
      return true;
    } catch (CertificateException e) {
      return false;
    }
  }
}
