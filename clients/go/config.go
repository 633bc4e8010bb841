package ticketing

import (
	"cmp"
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"encoding/hex"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"slices"
	"strconv"
	"strings"
	"time"
)

// Config configures a [Client]. Only Connect is required for a single node on loopback.
type Config struct {
	// Connect holds the host:port of a single node, or 1 to 16 addresses of a cluster in any order.
	Connect []string
	// Identity is the output of `ticketing cluster fingerprint`, or empty for a single node.
	Identity string
	// Token is the client token: at least 16 bytes, not counting blanks around its lines, which are
	// ignored. It may be empty only on loopback.
	Token Secret
	// TokenFile is read if Token is empty.
	TokenFile string
	// TLSCA enables TLS, trusting only the certificates in this PEM file: roots, intermediate CAs or
	// the servers' own.
	TLSCA string
	// TLS enables TLS with your own settings, in place of TLSCA.
	TLS *tls.Config `json:"-"`
	// Resume lets an acquire keep its place in the queue when its connection or the leader fails.
	// Otherwise such an acquire fails with [ErrIndeterminate].
	Resume bool
	// Name is shown to operators: up to 64 bytes of printable ASCII, by default host:pid.
	Name string
	// SilenceTimeout closes a silent connection that has outstanding requests: 1 s to 1 h, by
	// default 3 s.
	SilenceTimeout time.Duration
	// OnEvent receives one event at a time on a separate goroutine, so it may block or panic. Up to
	// 16,384 events wait for it; further ones are dropped, and their number is logged.
	OnEvent func(Event) `json:"-"`
	// Logger records connection changes and unconfirmed releases. The default is [slog.Default].
	Logger *slog.Logger `json:"-"`
}

// Secret holds a client token so that no logger, encoder or reflection can print it. The zero value
// is empty.
type Secret struct{ reveal func() string }

// NewSecret hides value.
func NewSecret(value string) Secret { return Secret{func() string { return value }} }

// String returns a placeholder.
func (Secret) String() string { return "[redacted]" }

// MarshalText returns a placeholder, which is too short to be accepted as a token.
func (s Secret) MarshalText() ([]byte, error) { return []byte(s.String()), nil }

// UnmarshalText lets configuration libraries set the secret.
func (s *Secret) UnmarshalText(text []byte) error {
	*s = NewSecret(string(text))
	return nil
}

func (s Secret) value() string {
	if s.reveal == nil {
		return ""
	}
	return s.reveal()
}

// readCredentials replaces Token with the parsed token, from TokenFile if need be, and sets TLS from
// TLSCA.
func (c *Config) readCredentials() (err error) {
	if c.TLS != nil && c.TLSCA != "" {
		return errors.New("set either TLS or TLSCA")
	}
	if c.Token.value() != "" {
		if c.Token, err = parseToken([]byte(c.Token.value())); err != nil {
			return err
		}
	} else if c.TokenFile != "" {
		if c.Token, err = parseFile(c.TokenFile, parseToken); err != nil {
			return fmt.Errorf("token_file %w", err)
		}
	}
	if c.TLSCA != "" {
		anchors, err := parseFile(c.TLSCA, parseCertificates)
		if err != nil {
			return fmt.Errorf("tls_ca %w", err)
		}
		c.TLS = &tls.Config{RootCAs: x509.NewCertPool()}
		for _, anchor := range anchors {
			c.TLS.RootCAs.AddCert(anchor)
		}
	}
	return nil
}

func (c *Config) isCluster() bool { return c.Identity != "" }

// fingerprint returns nil if the identity is invalid.
func (c *Config) fingerprint() []byte {
	if !c.isCluster() {
		sum := sha256.Sum256([]byte("ticketing/single/v3"))
		return sum[:]
	}
	if sum, err := hex.DecodeString(strings.TrimSpace(c.Identity)); err == nil && len(sum) == sha256.Size {
		return sum
	}
	return nil
}

func (c *Config) validate() error {
	switch count := len(c.Connect); {
	case !c.isCluster() && count != 1:
		return fmt.Errorf("%d addresses: give one, or set the cluster's identity", count)
	case count == 0 || count > maxSeeds:
		return fmt.Errorf("%d addresses: a cluster needs 1 to %d", count, maxSeeds)
	case c.fingerprint() == nil:
		return errors.New("the identity must be the 64 hex digits of `ticketing cluster fingerprint`")
	case len(c.Name) > maxNameBytes || strings.ContainsFunc(c.Name, isUnprintable):
		return fmt.Errorf("the name must be at most %d bytes of printable ASCII", maxNameBytes)
	case c.SilenceTimeout < time.Second || c.SilenceTimeout > time.Hour:
		return fmt.Errorf("silence timeout of %v: must be 1s to 1h", c.SilenceTimeout)
	}
	var seen []endpoint
	for _, address := range c.Connect {
		server, err := c.endpoint(address)
		if err != nil {
			return err
		}
		if slices.Contains(seen, server) {
			return fmt.Errorf("address %s is listed twice", server)
		}
		seen = append(seen, server)
	}
	return nil
}

// endpoint checks a configured or advertised address.
func (c *Config) endpoint(address string) (endpoint, error) {
	server, err := parseAddress(address)
	if err == nil && c.Token.value() == "" && !server.isLoopback() {
		err = fmt.Errorf("address %s is not on loopback, so set a client token", server)
	}
	return server, err
}

func (c *Config) logger() *slog.Logger { return cmp.Or(c.Logger, slog.Default()) }

func isUnprintable(r rune) bool { return r < ' ' || r > '~' }

func defaultName() string {
	host, _ := os.Hostname()
	host = strings.Join(strings.FieldsFunc(host, isUnprintable), "")
	pid := ":" + strconv.Itoa(os.Getpid())
	return host[:min(len(host), maxNameBytes-len(pid))] + pid
}
