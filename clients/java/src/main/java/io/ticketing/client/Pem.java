package io.ticketing.client;

import static io.ticketing.client.InvalidArgumentException.check;
import static java.nio.charset.StandardCharsets.ISO_8859_1;

import java.io.ByteArrayInputStream;
import java.security.cert.CertificateException;
import java.security.cert.CertificateFactory;
import java.security.cert.X509Certificate;
import java.util.ArrayList;
import java.util.Base64;
import java.util.List;
import java.util.Optional;
import java.util.regex.Pattern;

/** Reads the certificates of a PEM file. */
final class Pem {
  private static final String BEGIN = "-----BEGIN ";
  private static final String END = "-----END ";
  private static final String DASHES = "-----";
  private static final Pattern COMMENT =
      Pattern.compile("(?md)^(?:\\xef\\xbb\\xbf)?[ \\t\\f]*+#.*");

  /** An END line or a certificate's Base64, which belong inside a section. */
  private static final Pattern REMAINS = Pattern.compile(END + "|MII[A-Za-z0-9+/]{57}");

  private static final Pattern OTHER_CERTIFICATE_LABEL =
      Pattern.compile("(?!CERTIFICATE$)(?i:PKCS7|(?!.*REQUEST).*CERT.*)");

  private Pem() {}

  /** Returns all the certificates, or throws. */
  static List<X509Certificate> parseCertificates(byte[] content) {
    // Latin-1 preserves every byte.
    String text = new String(content, ISO_8859_1).replace('\r', '\n');
    check(
        text.indexOf(0) < 0,
        "the file has DER or UTF-16 data; it must be PEM in UTF-8"
            + " (`openssl x509 -inform der` converts DER)");
    String[] sections = COMMENT.matcher(text).replaceAll("").split(BEGIN, -1);
    check(!REMAINS.matcher(sections[0]).find(), "PEM section 1 lacks its BEGIN line");
    var certificates = new ArrayList<X509Certificate>();
    for (int number = 1; number < sections.length; number++) {
      parseSection(sections[number], "PEM section " + number).ifPresent(certificates::add);
    }
    check(!certificates.isEmpty(), "the file has no PEM certificate");
    return certificates;
  }

  /** Parses the text from one BEGIN to the next. A key or the like has no result. */
  private static Optional<X509Certificate> parseSection(String section, String name) {
    String[] parts = section.split(END, 3);
    String[] labelAndBody = parts[0].split(DASHES, 2);
    String label = labelAndBody[0];
    check(
        parts.length > 1
            && labelAndBody.length > 1
            && parts[1].startsWith(label + DASHES)
            && !label.contains("\n"),
        "%s lacks its BEGIN or END line",
        name);
    check(
        parts.length == 2 && !REMAINS.matcher(parts[1]).find(),
        "%s is followed by a section that lacks its BEGIN line",
        name);
    check(
        !OTHER_CERTIFICATE_LABEL.matcher(label).matches(),
        "%s is not a plain CERTIFICATE; convert it with `openssl x509` or `openssl pkcs7 -print_certs`",
        name);
    return label.equals("CERTIFICATE")
        ? Optional.of(parseDer(decodeBody(labelAndBody[1], name), name))
        : Optional.empty();
  }

  private static byte[] decodeBody(String body, String name) {
    var lines = List.of(body.replaceAll("[ \\t\\f]", "").split("\n", -1));
    check(
        lines.get(0).isEmpty() && lines.get(lines.size() - 1).isEmpty(),
        "%s has lost its line breaks; BEGIN and END need lines of their own",
        name);
    String base64 = String.join("", lines);
    // The decoder does not require padding.
    check(
        base64.length() % 4 == 0 && base64.matches("[A-Za-z0-9+/]*+={0,2}"),
        "%s has invalid Base64",
        name);
    return Base64.getDecoder().decode(base64);
  }

  private static X509Certificate parseDer(byte[] der, String name) {
    try {
      var certificate =
          CertificateFactory.getInstance("X.509")
              .generateCertificate(new ByteArrayInputStream(der));
      // The factory ignores any bytes after the certificate.
      if (certificate.getEncoded().length == der.length) {
        return (X509Certificate) certificate;
      }
    } catch (CertificateException e) {
      // The parser's message can quote the file, which might be a secret.
    }
    throw new InvalidArgumentException(name + " is not an X.509 certificate");
  }
}
