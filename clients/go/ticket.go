package ticketing

import (
	"context"
	"slices"
	"sync"
	"time"
)

// Ticket is a held lock. It is safe for concurrent use.
type Ticket struct {
	client     *Client
	keys       []string
	token      uint64
	validUntil time.Time

	mu       sync.Mutex
	release  *call
	contexts map[context.Context]context.CancelCauseFunc
}

// ReleaseOutcome is the server's reply to a release. In every case the lock is no longer held.
type ReleaseOutcome string

const (
	// Released means that the lock was held until this release.
	Released ReleaseOutcome = "released"
	// NotCurrent means that the lease had expired, or that an operator had released the lock.
	NotCurrent ReleaseOutcome = "not current"
	// NotCurrentAfterRetry is like NotCurrent, except that an earlier attempt of this release, whose
	// reply was lost, may have succeeded.
	NotCurrentAfterRetry ReleaseOutcome = "not current after a retry"
)

func newTicket(client *Client, call *call) *Ticket {
	return &Ticket{
		client:     client,
		keys:       call.keys,
		token:      call.token,
		validUntil: call.validUntil,
		contexts:   map[context.Context]context.CancelCauseFunc{},
	}
}

// Token returns the fencing token. Pass it to the database with every write that the lock protects.
func (t *Ticket) Token() uint64 { return t.token }

// Domain identifies the issuer of the token; see [Client.Domain].
func (t *Ticket) Domain() string { return t.client.Domain() }

// Keys returns the keys in ascending order.
func (t *Ticket) Keys() []string { return slices.Clone(t.keys) }

// ValidUntil returns the earliest time at which the lease can expire.
func (t *Ticket) ValidUntil() time.Time { return t.validUntil }

// TimeLeft returns a lower bound on the remaining lease, or zero once a release has started. The
// monotonic clock may stop while the machine is suspended, so this does not replace fencing.
func (t *Ticket) TimeLeft() time.Duration {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.release != nil {
		return 0
	}
	return max(time.Until(t.validUntil), 0)
}

// Context returns a child of parent for the work under the lock. It ends when only margin is left
// of the lease, with the cause [ErrLeaseEnding], or on release, with the cause [ErrReleased].
// Canceling it does not release the lock.
func (t *Ticket) Context(parent context.Context, margin time.Duration) (context.Context, context.CancelFunc) {
	held, end := context.WithCancelCause(parent)
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.release != nil {
		end(ErrReleased)
	}
	t.contexts[held] = end
	ctx, cancel := context.WithDeadlineCause(held, t.validUntil.Add(-max(margin, 0)), ErrLeaseEnding)
	return ctx, func() {
		cancel()
		end(nil)
		t.mu.Lock()
		defer t.mu.Unlock()
		delete(t.contexts, held)
	}
}

// Release releases the lock, retrying for up to 5 s. Errors match [ErrUnconfirmed]. Further calls
// return the same result.
//
// It takes no context, because a canceled request must release its lock too.
func (t *Ticket) Release() (ReleaseOutcome, error) {
	t.mu.Lock()
	if t.release == nil {
		for _, end := range t.contexts {
			end(ErrReleased)
		}
		t.client.mu.Lock()
		t.release = t.client.startRelease(t.keys, t.token)
		t.client.mu.Unlock()
	}
	t.mu.Unlock()
	<-t.release.events
	return t.release.outcome, t.release.err
}
