package io.ticketing.client;

import java.io.IOException;
import java.security.GeneralSecurityException;
import java.security.KeyStore;
import java.security.cert.CertificateException;
import java.security.cert.X509CertSelector;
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
  private static final String NAME_CONSTRAINTS = "2.5.29.30";
  private static final String SERVER_AUTH = "1.3.6.1.5.5.7.3.1";

  @Override
  public void checkServerTrusted(X509Certificate[] chain, String authType)
      throws CertificateException {
    X509Certificate leaf = chain[0];
    leaf.checkValidity();
    if (!allowsServers(leaf) || leaf.hasUnsupportedCriticalExtension()) {
      throw new CertificateException("the certificate's extensions do not allow a TLS server");
    }
    var issuers =
        Arrays.stream(chain).skip(1).filter(issuer -> isValidNow(issuer) && allowsServers(issuer));
    var validChain = Stream.concat(Stream.of(leaf), issuers).toArray(X509Certificate[]::new);
    chainVerifier(leaf).checkServerTrusted(validChain, authType);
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

  private X509TrustManager chainVerifier(X509Certificate leaf) throws CertificateException {
    X509Certificate[] valid = getAcceptedIssuers();
    if (valid.length == 0) {
      throw new CertificateException("every trusted certificate has expired or is not yet valid");
    }
    var entitled =
        Arrays.stream(valid)
            .filter(anchor -> anchor.equals(leaf) || mayIssue(anchor, leaf))
            .toList();
    if (entitled.isEmpty()) {
      throw new CertificateException("no trusted certificate may issue the server's");
    }
    try {
      var store = KeyStore.getInstance(KeyStore.getDefaultType());
      store.load(null, null);
      for (var anchor : entitled) {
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

  /** Java does not apply a trust anchor's own restrictions. */
  private static boolean mayIssue(X509Certificate anchor, X509Certificate leaf) {
    boolean isRoot = anchor.getSubjectX500Principal().equals(anchor.getIssuerX500Principal());
    boolean isCa = anchor.getBasicConstraints() >= 0 || (anchor.getVersion() == 1 && isRoot);
    return isCa && allowsServers(anchor) && meetsNameConstraints(leaf, anchor);
  }

  private static boolean meetsNameConstraints(X509Certificate leaf, X509Certificate anchor) {
    byte[] octetString = anchor.getExtensionValue(NAME_CONSTRAINTS);
    if (octetString == null) {
      return true;
    }
    // The tag, then a length of one byte, or of as many more as that byte says.
    int headerBytes = 2 + (octetString[1] < 0 ? octetString[1] & 0x7f : 0);
    try {
      var selector = new X509CertSelector();
      selector.setNameConstraints(Arrays.copyOfRange(octetString, headerBytes, octetString.length));
      return selector.match(leaf);
    } catch (IOException e) {
      return false;
    }
  }

  private static boolean allowsServers(X509Certificate certificate) {
    try {
      List<String> usages = certificate.getExtendedKeyUsage();
      return usages == null || usages.contains(SERVER_AUTH);
    } catch (CertificateException e) {
      return false;
    }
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
