package ticketing

import (
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"encoding/hex"
	"errors"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/BurntSushi/toml"
)

// Config configures a [Client]. Only Addresses is required for a single node on loopback.
type Config struct {
	// Addresses holds the host:port of a single node, or of 3 or 5 nodes in slot order.
	Addresses []string
	// Identity is the output of `ticketing cluster fingerprint`, or empty for a single node.
	Identity string
	// Token is the client token, at least 16 bytes long. It may be empty only on loopback.
	Token Secret
	// TLS enables TLS if it is not nil.
	TLS *tls.Config
	// Resume lets an acquire keep its place in the queue when its connection or the leader fails.
	// Otherwise such an acquire fails with [ErrIndeterminate].
	Resume bool
	// Name is shown to operators: up to 64 bytes of printable ASCII, by default host:pid.
	Name string
	// SilenceTimeout closes a silent connection that has outstanding requests: 1 s to 1 h, by
	// default 3 s.
	SilenceTimeout time.Duration
}

// Secret is a string that package fmt does not print.
type Secret string

// Format implements [fmt.Formatter].
func (Secret) Format(state fmt.State, _ rune) { fmt.Fprint(state, "[redacted]") }

// LoadConfig reads a client.toml, resolving relative paths against its directory. The environment
// variable TICKETING_CLIENT_TOKEN overrides its token file. Errors match [ErrInvalidArgument].
func LoadConfig(path string) (Config, error) {
	config, err := readConfig(path)
	if err != nil {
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
	case len(meta.Undecoded()) > 0:
		const known = "connect, identity, token_file, tls_ca or resume"
		return config, fmt.Errorf("unknown key %s; expected %s", meta.Undecoded()[0], known)
	}
	config = Config{Addresses: file.Connect, Identity: file.Identity, Resume: file.Resume}
	config.Token = Secret(strings.TrimSuffix(os.Getenv("TICKETING_CLIENT_TOKEN"), "\n"))
	if config.Token == "" && file.TokenFile != "" {
		config.Token, err = readToken(resolve(path, file.TokenFile))
	}
	if err == nil && file.TLSCA != "" {
		config.TLS, err = readCA(resolve(path, file.TLSCA))
	}
	return config, err
}

func resolve(configPath, path string) string {
	if filepath.IsAbs(path) {
		return path
	}
	return filepath.Join(filepath.Dir(configPath), path)
}

func readToken(path string) (Secret, error) {
	content, err := os.ReadFile(path)
	token := Secret(strings.TrimRight(string(content), " \t\n\f\r"))
	if err == nil && token == "" {
		err = fmt.Errorf("token file %s is empty", path)
	}
	return token, err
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
	switch count := len(c.Addresses); {
	case !c.isCluster() && count != 1:
		return fmt.Errorf("%d addresses: give one, or set the cluster's identity", count)
	case c.isCluster() && count != 3 && count != 5:
		return fmt.Errorf("%d addresses: a cluster has 3 or 5", count)
	case c.fingerprint() == nil:
		return errors.New("the identity must be the 64 hex digits of `ticketing cluster fingerprint`")
	case c.Token != "" && len(c.Token) < minTokenBytes:
		return fmt.Errorf("the client token must have at least %d bytes", minTokenBytes)
	case len(c.Name) > maxNameBytes || strings.ContainsFunc(c.Name, isUnprintable):
		return fmt.Errorf("the name must be at most %d bytes of printable ASCII", maxNameBytes)
	case c.SilenceTimeout < time.Second || c.SilenceTimeout > time.Hour:
		return fmt.Errorf("silence timeout of %v: must be 1s to 1h", c.SilenceTimeout)
	}
	for i, address := range c.Addresses {
		host, port, _ := net.SplitHostPort(address)
		switch number, err := strconv.ParseUint(port, 10, 16); {
		case err != nil || number == 0 || host == "":
			return fmt.Errorf("address %q: expected host:port", address)
		case slices.Contains(c.Addresses[:i], address):
			return fmt.Errorf("address %s is listed twice", address)
		case c.Token == "" && host != "localhost" && !net.ParseIP(host).IsLoopback():
			return fmt.Errorf("address %s is not on loopback, so set a client token", address)
		}
	}
	return nil
}

func isUnprintable(r rune) bool { return r < ' ' || r > '~' }

func defaultName() string {
	host, _ := os.Hostname()
	host = strings.Join(strings.FieldsFunc(host, isUnprintable), "")
	pid := ":" + strconv.Itoa(os.Getpid())
	return host[:min(len(host), maxNameBytes-len(pid))] + pid
}
