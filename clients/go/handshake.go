package ticketing

import (
	"cmp"
	"context"
	"crypto/hmac"
	"crypto/sha256"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"
	"slices"
	"time"
)

const (
	modeSingle  = 0
	modeCluster = 1

	// An empty ClientHello. It is shorter than an HMAC, so a server without TLS logs no refusal.
	tlsProbe = "\x16\x03\x01\x00\x04\x01\x00\x00\x00"
	tlsAlert = "\x15\x03"
)

// handshake runs the TLS and token handshakes. It returns the connection to use from then on, and the
// server's slot. Configuration errors match errRefused.
func handshake(conn net.Conn, config *Config, server endpoint) (_ net.Conn, slot byte, err error) {
	conn.SetDeadline(time.Now().Add(handshakeTimeout))
	defer conn.SetDeadline(time.Time{})
	needsTLS := func() bool { return false }
	if config.TLS == nil {
		needsTLS = startTLSProbe(conn)
	} else if conn, err = startTLS(conn, config.TLS.Clone(), server); err != nil {
		return nil, 0, err
	}
	var hello [28]byte
	_, err = io.ReadFull(conn, hello[:])
	switch mode, slot := hello[10], hello[11]; {
	case needsTLS():
		err = wrap(errRefused, "this is an admin port, or a client port with TLS; check connect, or set tls_ca")
	case err != nil:
		err = fmt.Errorf("reading the server's hello: %w", err)
	case string(hello[:10]) != "TCKCLI3\x00\x00\x03",
		!(mode == modeSingle && slot == slotUnknown) && !(mode == modeCluster && slot < maxSlots):
		err = wrap(errRefused, "the server does not speak Ticketing's wire version 3; check the port in connect")
	case mode == modeSingle && config.isCluster():
		err = wrap(errRefused, "the server is a single node; remove identity")
	case mode == modeCluster && !config.isCluster():
		err = wrap(errRefused, "the server belongs to a cluster; set identity")
	default:
		err = authenticate(conn, config, hello)
	}
	return conn, hello[11], err
}

func startTLS(conn net.Conn, settings *tls.Config, server endpoint) (net.Conn, error) {
	settings.ServerName = cmp.Or(settings.ServerName, server.tlsName())
	secure := tls.Client(conn, settings)
	switch err := secure.Handshake(); {
	case errors.As(err, new(*tls.CertificateVerificationError)):
		return nil, wrap(errRefused, "TLS: %v; check tls_ca and the host name", err)
	case errors.As(err, new(tls.RecordHeaderError)):
		return nil, wrap(errRefused, "the server does not use TLS; remove tls_ca, or turn TLS on there")
	case err != nil:
		return nil, fmt.Errorf("during the TLS handshake: %w", err)
	}
	return secure, nil
}

// startTLSProbe tells a TLS server, which stays silent until the client speaks, from a slow one. It
// closes conn if it finds TLS. The returned function must be called: it ends the probe.
func startTLSProbe(conn net.Conn) (foundTLS func() bool) {
	ctx, cancel := context.WithCancel(context.Background())
	result := make(chan bool, 1)
	timer := time.AfterFunc(tlsProbeDelay, func() {
		found := speaksTLS(ctx, conn.RemoteAddr().String())
		if found {
			conn.Close()
		}
		result <- found
	})
	return func() bool {
		cancel()
		return !timer.Stop() && <-result
	}
}

func speaksTLS(ctx context.Context, address string) bool {
	conn, err := new(net.Dialer).DialContext(ctx, "tcp", address)
	if err != nil {
		return false
	}
	defer conn.Close()
	defer context.AfterFunc(ctx, func() { conn.Close() })()
	var reply [len(tlsAlert)]byte
	io.WriteString(conn, tlsProbe)
	io.ReadFull(conn, reply[:])
	return string(reply[:]) == tlsAlert
}

func authenticate(conn net.Conn, config *Config, hello [28]byte) error {
	versionAndMode, slotAndNonce := hello[8:11], hello[11:]
	mac := hmac.New(sha256.New, []byte(config.Token.value()))
	mac.Write(slices.Concat([]byte("TCK/CLIENT/AUTH3"), versionAndMode, config.fingerprint(), slotAndNonce))
	if _, err := conn.Write(mac.Sum(nil)); err != nil {
		return err
	}
	var verdict [1]byte
	switch _, err := io.ReadFull(conn, verdict[:]); {
	case err != nil:
		return fmt.Errorf("reading the handshake result: %w", err)
	case verdict[0] == 0:
		return wrap(errRefused, "the server refused this client; check the client token and, in a cluster, the identity")
	case verdict[0] != 1:
		return wrap(errProtocol, "invalid handshake result %d", verdict[0])
	}
	return nil
}
