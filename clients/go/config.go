package ticketing

import (
	"cmp"
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"encoding/hex"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/BurntSushi/toml"
)

// Config configures a [Client]. Only Connect is required for a single node on loopback.
type Config struct {
	// Connect holds the host:port of a single node, or 1 to 16 addresses of a cluster in any order.
	Connect []string
	// Identity is the output of `ticketing cluster fingerprint`, or empty for a single node.
	Identity string
	// Token is the client token, at least 16 bytes long. It may be empty only on loopback.
	Token Secret
	// TokenFile is read if Token is empty.
	TokenFile string
	// TLSCA enables TLS, trusting only the certificates in this PEM file.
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

// LoadConfig reads a client.toml, resolving relative paths against its directory. The environment
// variable TICKETING_CLIENT_TOKEN overrides its token file. Errors match [ErrInvalidArgument].
func LoadConfig(path string) (Config, error) {
	config, err := readConfig(path)
	if err != nil {
		if errors.As(err, new(*fs.PathError)) {
			return Config{}, wrap(ErrInvalidArgument, "config file: %v", redactPath(err))
		}
		return Config{}, wrap(ErrInvalidArgument, "%s: %v", path, err)
	}
	return config, nil
}

func readConfig(path string) (config Config, err error) {
	var file struct {
		Connect   []string `toml:"connect"`
		Identity  string   `toml:"identity"`
		TokenFile string   `toml:"token_file"`
		TLSCA     string   `toml:"tls_ca"`
		Resume    bool     `toml:"resume"`
	}
	meta, err := toml.DecodeFile(path, &file)
	var syntax toml.ParseError
	switch {
	case errors.As(err, &syntax):
		// The parser's message could quote a secret.
		return config, fmt.Errorf("line %d: invalid TOML", syntax.Position.Line)
	case err != nil:
		return config, err
	}
	// The decoder ignores the case of keys, and a Config cannot tell an empty value from a missing one.
	texts := map[string]string{"identity": file.Identity, "token_file": file.TokenFile, "tls_ca": file.TLSCA}
	for _, key := range meta.Keys() {
		switch text, isText := texts[key[0]]; {
		case isText && text == "":
			return config, fmt.Errorf("%s is empty; set it or remove it", key)
		case !isText && key[0] != "connect" && key[0] != "resume":
			// A base64 token with padding looks like a key.
			shown := ""
			if len(key.String()) < minTokenBytes {
				shown = " " + key.String()
			}
			return config, fmt.Errorf("unknown key%s; expected connect, identity, token_file, tls_ca or resume", shown)
		}
	}
	return Config{
		Connect:   file.Connect,
		Identity:  file.Identity,
		Token:     NewSecret(strings.TrimSuffix(os.Getenv("TICKETING_CLIENT_TOKEN"), "\n")),
		TokenFile: resolve(path, file.TokenFile),
		TLSCA:     resolve(path, file.TLSCA),
		Resume:    file.Resume,
	}, nil
}

// readFiles sets Token and TLS from TokenFile and TLSCA.
func (c *Config) readFiles() (err error) {
	if c.TLS != nil && c.TLSCA != "" {
		return errors.New("set either TLS or TLSCA")
	}
	if c.Token.value() == "" && c.TokenFile != "" {
		if c.Token, err = readToken(c.TokenFile); err != nil {
			return fmt.Errorf("token_file: %w", redactPath(err))
		}
	}
	if c.TLSCA != "" {
		if c.TLS, err = readCA(c.TLSCA); err != nil {
			return fmt.Errorf("tls_ca: %w", redactPath(err))
		}
	}
	return nil
}

// plainEnd matches the end of a file name or an address.
var plainEnd = regexp.MustCompile(`[.:][a-z0-9]{1,9}/?$`)

// redact hides a value that may be a misplaced token or key.
func redact(value string) string {
	if len(value) < minTokenBytes || plainEnd.MatchString(value) {
		return value
	}
	return "<redacted>"
}

// redactPath applies redact to the name of a file that could not be read.
func redactPath(err error) error {
	var unreadable *fs.PathError
	if errors.As(err, &unreadable) {
		unreadable.Path = redact(unreadable.Path)
	}
	return err
}

func resolve(configPath, path string) string {
	if path == "" || filepath.IsAbs(path) {
		return path
	}
	return filepath.Join(filepath.Dir(configPath), path)
}

func readToken(path string) (Secret, error) {
	content, err := os.ReadFile(path)
	token := strings.TrimRight(string(content), " \t\n\f\r")
	if err == nil && token == "" {
		err = fmt.Errorf("%s is empty", path)
	}
	return NewSecret(token), err
}

func readCA(path string) (*tls.Config, error) {
	pem, err := os.ReadFile(path)
	if err != nil {
		return nil, err
	}
	roots := x509.NewCertPool()
	if !roots.AppendCertsFromPEM(pem) {
		return nil, fmt.Errorf("%s contains no PEM certificate", path)
	}
	return &tls.Config{RootCAs: roots}, nil
}

func (c *Config) isCluster() bool { return c.Identity != "" }

// fingerprint returns nil if the identity is invalid.
func (c *Config) fingerprint() []byte {
	if !c.isCluster() {
		sum := sha256.Sum256([]byte("ticketing/single/v3"))
		return sum[:]
	}
	if sum, err := hex.DecodeString(c.Identity); err == nil && len(sum) == sha256.Size {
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
	case c.Token.value() != "" && len(c.Token.value()) < minTokenBytes:
		return fmt.Errorf("the client token must have at least %d bytes", minTokenBytes)
	case len(c.Name) > maxNameBytes || strings.ContainsFunc(c.Name, isUnprintable):
		return fmt.Errorf("the name must be at most %d bytes of printable ASCII", maxNameBytes)
	case c.SilenceTimeout < time.Second || c.SilenceTimeout > time.Hour:
		return fmt.Errorf("silence timeout of %v: must be 1s to 1h", c.SilenceTimeout)
	}
	for i, address := range c.Connect {
		if slices.Contains(c.Connect[:i], address) {
			return fmt.Errorf("address %s is listed twice", redact(address))
		}
		if err := c.checkAddress(address); err != nil {
			return err
		}
	}
	return nil
}

// checkAddress applies to configured and advertised addresses alike.
func (c *Config) checkAddress(address string) error {
	host, port, _ := net.SplitHostPort(address)
	switch number, err := strconv.ParseUint(port, 10, 16); {
	case strings.Contains(address, "@"):
		return errors.New("an address must be host:port, without a user or password")
	case err != nil || number == 0 || host == "":
		return fmt.Errorf("address %q: expected host:port", redact(address))
	case c.Token.value() == "" && host != "localhost" && !net.ParseIP(host).IsLoopback():
		return fmt.Errorf("address %s is not on loopback, so set a client token", address)
	}
	return nil
}

func (c *Config) logger() *slog.Logger { return cmp.Or(c.Logger, slog.Default()) }

func isUnprintable(r rune) bool { return r < ' ' || r > '~' }

func defaultName() string {
	host, _ := os.Hostname()
	host = strings.Join(strings.FieldsFunc(host, isUnprintable), "")
	pid := ":" + strconv.Itoa(os.Getpid())
	return host[:min(len(host), maxNameBytes-len(pid))] + pid
}
