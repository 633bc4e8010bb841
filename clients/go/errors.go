package ticketing

import (
	"errors"
	"fmt"
)

// A failed acquire matches exactly one of these errors under [errors.Is], or else the error of its
// context.
var (
	// ErrNotAcquired means that the caller does not hold the lock. Trying again is safe.
	ErrNotAcquired = errors.New("ticketing: not acquired")
	// ErrIndeterminate means that the lock may have been granted. Do not enter the critical
	// section. The client cancels the request in the background.
	ErrIndeterminate = errors.New("ticketing: outcome unknown")
	// ErrInvalidArgument means that retrying will not help. It is also returned if every server
	// refuses the client.
	ErrInvalidArgument = errors.New("ticketing: invalid argument or configuration")
)

// These errors tell why a lock was not acquired. Each also matches [ErrNotAcquired].
var (
	ErrBusy          = wrap(ErrNotAcquired, "the key is held, or the server is at capacity")
	ErrTimedOut      = wrap(ErrNotAcquired, "the wait timed out")
	ErrLeaseTooShort = wrap(ErrNotAcquired, "too little of the lease was left")
	ErrUnavailable   = wrap(ErrNotAcquired, "no server took the request")
	ErrClosed        = wrap(ErrNotAcquired, "the client is closed")
)

// ErrUnconfirmed means that a release failed, so the lock may stay held until its lease expires.
var ErrUnconfirmed = errors.New("ticketing: release not acknowledged; the lease will expire instead")

// These errors are the [context.Cause] of a [Ticket.Context].
var (
	ErrLeaseEnding = errors.New("ticketing: the lease is ending")
	ErrReleased    = errors.New("ticketing: the lock was released")
)

var (
	errRefused       = errors.New("handshake refused")
	errProtocol      = errors.New("protocol violation by the server")
	errNoReply       = errors.New("timed out waiting for the server's reply")
	errLeaderChanged = errors.New("the leader changed before the reply")
	errServerUnsure  = errors.New("the server does not know whether the request committed")
	errClientClosed  = errors.New("the client was closed")
)

// wrap returns an error that matches only kind. Causes are included as text, so that a dial
// timeout, for example, cannot be mistaken for the deadline of the caller's context.
func wrap(kind error, format string, args ...any) error {
	return fmt.Errorf("%w: %s", kind, fmt.Sprintf(format, args...))
}
