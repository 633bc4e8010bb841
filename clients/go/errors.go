package ticketing

import (
	"context"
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
	// ErrHeld means that the wait was zero, and a key is held or has waiters.
	ErrHeld = wrap(ErrNotAcquired, "the key is held")
	// ErrOverloaded says nothing about the key, which may be free. Try again after a pause.
	ErrOverloaded    = wrap(ErrNotAcquired, "the server is overloaded or at a limit; try again later")
	ErrTimedOut      = wrap(ErrNotAcquired, "the wait timed out")
	ErrLeaseTooShort = wrap(ErrNotAcquired, "too little of the lease was left")
	ErrUnavailable   = wrap(ErrNotAcquired, "no server took the request")
	ErrClosed        = wrap(ErrNotAcquired, "the client is closed")
	ErrDismissed     = wrap(ErrNotAcquired, "dismissed")
)

// DismissedError means that a holder ended the wait of a dismissible acquire. It matches [ErrDismissed].
type DismissedError struct {
	Key    string // the key that the acquire was waiting for
	Reason string // the holder's text, such as "sold out"
}

func (e *DismissedError) Error() string {
	return fmt.Sprintf("%v by the holder of %q: %q", ErrDismissed, e.Key, e.Reason)
}

func (e *DismissedError) Unwrap() error { return ErrDismissed }

// ErrPermissionDenied fails an acquire or a release. It also matches [ErrInvalidArgument].
var ErrPermissionDenied = wrap(ErrInvalidArgument, "permission denied: a key is outside the credential's prefixes")

// ErrLockLost means that the work of [Client.WithLock] succeeded, but may have overlapped with
// another holder. Check which of its writes took effect.
var ErrLockLost = errors.New("ticketing: the lock was lost before the work ended")

// ErrUnconfirmed means that a release failed, so the lock may stay held until its lease expires.
var ErrUnconfirmed = errors.New("ticketing: release not acknowledged; the lease will expire instead")

// These errors are the [context.Cause] of a [Ticket.Context].
var (
	ErrLeaseEnding = errors.New("ticketing: the lease is ending")
	ErrReleased    = errors.New("ticketing: the lock was released")
)

var (
	errRefused       = errors.New("handshake failed")
	errProtocol      = errors.New("protocol violation by the server")
	errNoReply       = errors.New("timed out waiting for the server's reply")
	errLeaderChanged = errors.New("the leader changed before the reply")
	errServerUnsure  = errors.New("the server does not know whether the request committed")
	errClientClosed  = errors.New("the client was closed")
	errUnneeded      = errors.New("the connection is no longer needed")
	errBubble        = wrap(ErrInvalidArgument, "a synctest bubble has its own clock; create a Fake inside it")
)

// Outcome returns the name that all client libraries give an error, such as "timed_out". It returns
// "acquired" for nil, and "other" for an error that this package does not report.
func Outcome(err error) string {
	for _, outcome := range outcomes {
		if errors.Is(err, outcome.err) {
			return outcome.name
		}
	}
	return "other"
}

var outcomes = []struct {
	err  error
	name string
}{
	{nil, "acquired"},
	{ErrHeld, "held"},
	{ErrOverloaded, "overloaded"},
	{ErrTimedOut, "timed_out"},
	{ErrDismissed, "dismissed"},
	{ErrLeaseTooShort, "lease_too_short"},
	{ErrClosed, "closed"},
	{ErrNotAcquired, "unavailable"},
	{ErrIndeterminate, "indeterminate"},
	{ErrPermissionDenied, "permission_denied"},
	{ErrInvalidArgument, "invalid_argument"},
	{ErrUnconfirmed, "unconfirmed"},
	{ErrLockLost, "lock_lost"},
	{context.Canceled, "canceled"},
	{context.DeadlineExceeded, "canceled"},
}

// wrap returns an error that matches only kind. Causes are included as text, so that a dial
// timeout, for example, cannot be mistaken for the deadline of the caller's context.
func wrap(kind error, format string, args ...any) error {
	return fmt.Errorf("%w: %s", kind, fmt.Sprintf(format, args...))
}
