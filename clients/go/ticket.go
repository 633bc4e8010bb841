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
// keys, which the ticket may hold in any mode. The default is a single key, or a set's exclusive keys.
// An expired or released ticket dismisses no waiter.
//
// The reason must be 1 to [MaxReasonBytes] of UTF-8 without control characters. With an invalid
// argument it only releases the lock, and fails with [ErrInvalidArgument].
func (t *Ticket) ReleaseAndDismiss(reason string, keys ...string) (ReleaseOutcome, error) {
	return t.ReleaseAndDismissFor(0, reason, keys...)
}

// ReleaseAndDismissFor is like [Ticket.ReleaseAndDismiss], and also dismisses the acquires that arrive
// within duration, at most [MaxDismissal]. [Ticket.ReleaseAndReopen] or a leader change ends that early.
func (t *Ticket) ReleaseAndDismissFor(duration time.Duration, reason string, keys ...string) (ReleaseOutcome, error) {
	mask, err := t.mask(keys)
	switch {
	case !isValidReason(reason):
		err = wrap(ErrInvalidArgument, "the reason must be 1 to %d bytes without control characters", MaxReasonBytes)
	case duration != 0 && duration < time.Millisecond, duration > MaxDismissal: // "30" means 30 ns.
		err = wrap(ErrInvalidArgument, "dismissal of %v: must be 0, or 1ms to %v", duration, MaxDismissal)
	}
	return t.releaseWith(dismissal{mask, (duration + time.Millisecond - 1).Truncate(time.Millisecond), reason}, err)
}

// ReleaseAndReopen is like [Ticket.Release], but first ends a lasting dismissal of keys, as after a
// refund. The keys are those of [Ticket.ReleaseAndDismiss].
func (t *Ticket) ReleaseAndReopen(keys ...string) (ReleaseOutcome, error) {
	mask, err := t.mask(keys)
	return t.releaseWith(dismissal{mask: mask}, err)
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

func (t *Ticket) releaseWith(d dismissal, invalid error) (ReleaseOutcome, error) {
	if invalid != nil {
		t.end(dismissal{})
		return "", invalid
	}
	t.end(d)
	return t.Release()
}

// mask selects the named keys, or the default ones.
func (t *Ticket) mask(named []string) (mask uint16, _ error) {
	held := t.grant.keys
	for _, key := range named {
		if !slices.Contains(held, key) {
			return 0, wrap(ErrInvalidArgument, "cannot dismiss or reopen %q: it is not one of the ticket's keys", key)
		}
	}
	for index, key := range held {
		isDefault := len(held) == 1 || t.grant.modeOf(key) == Exclusive()
		if slices.Contains(named, key) || (len(named) == 0 && isDefault) {
			mask |= 1 << index
		}
	}
	if mask == 0 {
		return 0, wrap(ErrInvalidArgument, "the set has no exclusive key; name the keys to dismiss or reopen")
	}
	return mask, nil
}

// end starts the ticket's release unless the ticket has ended, and waits for the result.
func (t *Ticket) end(dismissal dismissal) {
	t.mu.Lock()
	if t.markEnded() {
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

// isLost applies the rule of docs/reference/clients.md to a detached ticket, or one whose release has ended.
func (t *Ticket) isLost() bool {
	var outcome ReleaseOutcome
	if t.release != nil {
		outcome = t.release.outcome
	}
	return outcome == NotCurrent || (outcome != Released && isDue(t.ValidUntil(), t.endedAt))
}

func (t *Ticket) report() {
	outcome := "released"
	switch {
	case t.isLost():
		outcome = "lost"
	case t.release == nil:
		outcome = "detached"
	case t.release.err != nil:
		outcome = "unconfirmed"
		t.client.log(slog.LevelWarn, "release failed", "keys", t.Keys(), "error", t.release.err)
	}
	if t.client.config.OnEvent != nil {
		t.client.emit(LockEnded{t.Keys(), outcome, t.endedAt.Sub(t.takenAt)})
	}
}
