package ticketing

import (
	"cmp"
	"crypto/hmac"
	"crypto/sha256"
	"crypto/tls"
	"fmt"
	"io"
	"net"
	"slices"
	"time"
)

// handshake runs the TLS and token handshakes, and returns the connection to use from then on.
func handshake(conn net.Conn, config *Config, l *link) (net.Conn, error) {
	conn.SetDeadline(time.Now().Add(handshakeTimeout))
	defer conn.SetDeadline(time.Time{})
	if config.TLS != nil {
		host, _, _ := net.SplitHostPort(l.address)
		settings := config.TLS.Clone()
		settings.ServerName = cmp.Or(settings.ServerName, host)
		secure := tls.Client(conn, settings)
		if err := secure.Handshake(); err != nil {
			return nil, fmt.Errorf("TLS: %w; check the CA, the host name and that the server has TLS on", err)
		}
		conn = secure
	}
	expected := position{modeSingle, slotUnknown}
	if config.isCluster() {
		expected = position{modeCluster, byte(l.index)}
	}
	return conn, authenticate(conn, config, expected)
}

func authenticate(conn net.Conn, config *Config, expected position) error {
	var hello [28]byte
	if _, err := io.ReadFull(conn, hello[:]); err != nil {
		return fmt.Errorf("reading the server's hello: %w", err)
	}
	if string(hello[:10]) != "TCKCLI3\x00\x00\x03" {
		return wrap(errRefused, "the server does not speak Ticketing's wire version 3; check the port")
	}
	if found := (position{hello[10], hello[11]}); found != expected {
		return wrap(errRefused, "expected %v, found %v; check the identity and the order of the addresses", expected, found)
	}
	versionAndMode, slotAndNonce := hello[8:11], hello[11:]
	mac := hmac.New(sha256.New, []byte(config.Token))
	mac.Write(slices.Concat([]byte("TCK/CLIENT/AUTH3"), versionAndMode, config.fingerprint(), slotAndNonce))
	if _, err := conn.Write(mac.Sum(nil)); err != nil {
		return err
	}
	var verdict [1]byte
	switch _, err := io.ReadFull(conn, verdict[:]); {
	case err != nil:
		return fmt.Errorf("reading the handshake result: %w", err)
	case verdict[0] == 0:
		return wrap(errRefused, "check the client token and, in a cluster, the identity")
	case verdict[0] != 1:
		return wrap(errProtocol, "invalid handshake result %d", verdict[0])
	}
	return nil
}

const (
	modeSingle  = 0
	modeCluster = 1
)

// position is a server's place in its deployment.
type position struct{ mode, slot byte }

func (p position) String() string {
	if p.mode == modeSingle {
		return "a single node"
	}
	return fmt.Sprintf("slot %d of a cluster", p.slot)
}
