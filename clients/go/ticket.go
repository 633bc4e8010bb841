package ticketing

import (
	"context"
	"log/slog"
	"slices"
	"sync"
	"time"
)

// Ticket is a held lock. It is safe for concurrent use.
type Ticket struct {
	client  *Client
	grant   *call
	takenAt time.Time

	mu       sync.Mutex
	endedAt  time.Time // zero until the ticket is released or detached
	release  *call     // set together with endedAt, unless the ticket is detached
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
		client:   client,
		grant:    call,
		takenAt:  time.Now(),
		contexts: map[context.Context]context.CancelCauseFunc{},
	}
}

// Token returns the fencing token. Pass it to the database with every write that the lock protects.
func (t *Ticket) Token() uint64 { return t.grant.token }

// Domain identifies the issuer of the token; see [Client.Domain].
func (t *Ticket) Domain() string { return t.client.domain(t.grant.clusterID) }

// Keys returns the keys in ascending order.
func (t *Ticket) Keys() []string { return slices.Clone(t.grant.keys) }

// ValidUntil returns the earliest time at which the lease can expire.
func (t *Ticket) ValidUntil() time.Time { return t.grant.validUntil }

// TimeLeft returns a lower bound on the remaining lease, or zero once a release has started. The
// monotonic clock may stop while the machine is suspended, so this does not replace fencing.
func (t *Ticket) TimeLeft() time.Duration {
	t.mu.Lock()
	defer t.mu.Unlock()
	if !t.endedAt.IsZero() {
		return 0
	}
	return max(time.Until(t.grant.validUntil), 0)
}

// Context returns a child of parent for the work under the lock. It ends when only margin is left
// of the lease, with the cause [ErrLeaseEnding], or on release, with the cause [ErrReleased].
// Canceling it does not release the lock.
func (t *Ticket) Context(parent context.Context, margin time.Duration) (context.Context, context.CancelFunc) {
	held, end := context.WithCancelCause(parent)
	t.mu.Lock()
	defer t.mu.Unlock()
	if !t.endedAt.IsZero() {
		end(ErrReleased)
	}
	t.contexts[held] = end
	ctx, cancel := context.WithDeadlineCause(held, t.grant.validUntil.Add(-max(margin, 0)), ErrLeaseEnding)
	return ctx, func() {
		cancel()
		end(nil)
		t.mu.Lock()
		defer t.mu.Unlock()
		delete(t.contexts, held)
	}
}

// Release releases the lock, retrying for up to 5 s. Errors match [ErrUnconfirmed], or
// [ErrInvalidArgument] if the server rejects the release. Further calls return the same result.
//
// It takes no context, because a canceled request must release its lock too.
func (t *Ticket) Release() (ReleaseOutcome, error) {
	t.end(dismissal{})
	if t.release == nil {
		return "", wrap(ErrInvalidArgument, "the ticket was detached; use Client.Release")
	}
	return t.release.outcome, t.release.err
}

// ReleaseAndDismiss is like [Ticket.Release], but first ends the wait of the dismissible acquires of
// keys, by default all those that the ticket holds exclusively. An expired or released ticket dismisses
// no waiter.
//
// The reason must be 1 to [MaxReasonBytes] of UTF-8 without control characters, and the keys must be
// held exclusively. Otherwise it only releases the lock, and fails with [ErrInvalidArgument].
func (t *Ticket) ReleaseAndDismiss(reason string, keys ...string) (ReleaseOutcome, error) {
	dismissal, err := t.dismissal(reason, keys)
	if t.end(dismissal); err != nil {
		return "", err
	}
	return t.Release()
}

// Detach returns the token and leaves the lock held, until its lease ends or any process calls
// [Client.Release]. The ticket then counts as released, and a deferred Release has no effect.
// Detach fails with [ErrInvalidArgument] if a release has started.
func (t *Ticket) Detach() (uint64, error) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.release != nil {
		return 0, wrap(ErrInvalidArgument, "cannot detach a ticket after its release")
	}
	if t.markEnded() {
		t.report()
	}
	return t.Token(), nil
}

func (t *Ticket) dismissal(reason string, keys []string) (none dismissal, _ error) {
	exclusive := slices.DeleteFunc(t.Keys(), func(key string) bool { return t.grant.modeOf(key) != Exclusive() })
	if len(keys) == 0 {
		keys = exclusive
	}
	if len(keys) == 0 {
		return none, wrap(ErrInvalidArgument, "only an exclusive holder can dismiss waiters")
	}
	if !isValidReason(reason) {
		return none, wrap(ErrInvalidArgument, "the reason must be 1 to %d bytes without control characters", MaxReasonBytes)
	}
	result := dismissal{reason: reason}
	for _, key := range keys {
		if !slices.Contains(exclusive, key) {
			return none, wrap(ErrInvalidArgument, "cannot dismiss the waiters of %q: it is not held exclusively", key)
		}
		result.mask |= 1 << slices.Index(t.grant.keys, key)
	}
	return result, nil
}

// end waits for the ticket's release, and reports whether this call started it.
func (t *Ticket) end(dismissal dismissal) (started bool) {
	t.mu.Lock()
	if started = t.markEnded(); started {
		t.release = newRelease(t.grant.keys, t.Token())
		t.release.ticket, t.release.dismissal = t, dismissal
		t.client.mu.Lock()
		t.client.start(t.release, nil)
		t.client.mu.Unlock()
	}
	t.mu.Unlock()
	if t.release != nil {
		<-t.release.events
	}
	return started
}

// markEnded requires t.mu. It returns false if the ticket had ended already.
func (t *Ticket) markEnded() bool {
	if !t.endedAt.IsZero() {
		return false
	}
	t.endedAt = time.Now()
	for _, end := range t.contexts {
		end(ErrReleased)
	}
	return true
}

// isLost applies the rule of docs/reference/clients.md to a release that has ended.
func (t *Ticket) isLost() bool {
	outcome := t.release.outcome
	return outcome == NotCurrent || (outcome != Released && isDue(t.ValidUntil(), t.endedAt))
}

func (t *Ticket) report() {
	outcome := "released"
	switch {
	case t.release == nil:
		outcome = "detached"
	case t.isLost():
		outcome = "lost"
	case t.release.err != nil:
		outcome = "unconfirmed"
		t.client.log(slog.LevelWarn, "release failed", "keys", t.Keys(), "error", t.release.err)
	}
	if t.client.config.OnEvent != nil {
		t.client.emit(LockEnded{t.Keys(), outcome, t.endedAt.Sub(t.takenAt)})
	}
}
