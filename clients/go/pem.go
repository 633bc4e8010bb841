package ticketing

import (
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/asn1"
	"encoding/base64"
	"errors"
	"fmt"
	"regexp"
	"strings"
)

const (
	pemBegin  = "-----BEGIN "
	pemEnd    = "-----END "
	pemDashes = "-----"
)

var (
	pemComment = regexp.MustCompile(`(?m)^\x{feff}?[ \t\f]*#.*`)
	// pemRemains matches an END line or a certificate's Base64, which belong inside a section.
	pemRemains = regexp.MustCompile(pemEnd + `|MII[A-Za-z0-9+/]{57}`)
)

// parseCertificates returns all the certificates of a PEM file, or an error. It does not use
// encoding/pem, which skips a damaged section in silence.
func parseCertificates(content []byte) (certificates []*x509.Certificate, err error) {
	text := strings.ReplaceAll(string(content), "\r", "\n")
	if strings.Contains(text, "\x00") {
		return nil, errors.New("the file has DER or UTF-16 data; it must be PEM in UTF-8 (`openssl x509 -inform der` converts DER)")
	}
	sections := strings.Split(pemComment.ReplaceAllString(text, ""), pemBegin)
	if pemRemains.MatchString(sections[0]) {
		return nil, errors.New("PEM section 1 lacks its BEGIN line")
	}
	for i, section := range sections[1:] {
		certificate, err := parseSection(section)
		if err != nil {
			return nil, fmt.Errorf("PEM section %d %w", i+1, err)
		}
		if certificate != nil {
			certificates = append(certificates, certificate)
		}
	}
	if len(certificates) == 0 {
		return nil, errors.New("the file has no PEM certificate that Go supports")
	}
	return certificates, nil
}

// parseSection takes the text from one pemBegin to the next. It returns nil for a key or the like.
func parseSection(section string) (*x509.Certificate, error) {
	label, rest, _ := strings.Cut(section, pemDashes)
	body, after, hasEnd := strings.Cut(rest, pemEnd+label+pemDashes)
	switch {
	case !hasEnd || strings.Contains(label, "\n") || strings.Contains(body, pemEnd):
		return nil, errors.New("lacks its BEGIN or END line")
	case pemRemains.MatchString(after):
		return nil, errors.New("is followed by a section that lacks its BEGIN line")
	case isOtherCertificateLabel(label):
		return nil, errors.New("is not a plain CERTIFICATE; convert it with `openssl x509` or `openssl pkcs7 -print_certs`")
	case label != "CERTIFICATE":
		return nil, nil
	}
	der, err := decodeBody(body)
	if err != nil {
		return nil, err
	}
	certificate, err := x509.ParseCertificate(der)
	// Go refuses some real roots, such as those with a negative serial number. They can vouch for no server.
	if err != nil && !isSignedStructure(der) {
		// The parser's message could quote the file.
		return nil, errors.New("is not an X.509 certificate")
	}
	return certificate, nil
}

// isSignedStructure reports whether der has the outer form of a certificate (RFC 5280, section 4.1).
func isSignedStructure(der []byte) bool {
	var signed struct {
		Fields    asn1.RawValue
		Algorithm pkix.AlgorithmIdentifier
		Signature asn1.BitString
	}
	rest, err := asn1.Unmarshal(der, &signed)
	return err == nil && len(rest) == 0
}

func isOtherCertificateLabel(label string) bool {
	upper := strings.ToUpper(label)
	namesCertificate := strings.Contains(upper, "CERT") && !strings.Contains(upper, "REQUEST")
	return label != "CERTIFICATE" && (namesCertificate || upper == "PKCS7")
}

func decodeBody(body string) ([]byte, error) {
	lines := strings.Split(strings.NewReplacer(" ", "", "\t", "", "\f", "").Replace(body), "\n")
	if lines[0] != "" || lines[len(lines)-1] != "" {
		return nil, errors.New("has lost its line breaks; BEGIN and END need lines of their own")
	}
	der, err := base64.StdEncoding.DecodeString(strings.Join(lines, ""))
	if err != nil {
		return nil, errors.New("has invalid Base64")
	}
	return der, nil
}
