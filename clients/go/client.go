// Package ticketing is the client of Ticketing, a distributed lock server with FIFO queues, leases
// and fencing tokens.
//
// Create one [Client] per process and share it:
//
//	options := ticketing.Options{Lease: 5 * time.Second, Wait: time.Minute}
//	return client.WithLock(ctx, []string{"seat/A-12"}, options, func(ctx context.Context, t *ticketing.Ticket) error {
//		return sell(ctx, "A-12", t.Token())
//	})
//
// A paused process can outlive its lease, so the database must check the fencing token.
package ticketing

import (
	"cmp"
	"context"
	"crypto/rand"
	"encoding/hex"
	"fmt"
	"log/slog"
	"math"
	"slices"
	"strings"
	"sync"
	"time"
)

// Client is a client of one server or cluster. It reconnects by itself, and is safe for concurrent
// use.
type Client struct {
	config      *Config
	id          [16]byte
	inBubble    bool
	hook, logs  worker
	connections context.Context // the parent of every link
	disconnect  context.CancelCauseFunc
	goroutines  sync.WaitGroup
	closeOnce   sync.Once

	// mu guards the fields below, and all links and calls. It is never held during I/O or callbacks.
	mu      sync.Mutex
	closed  bool          // no new acquires
	stopped bool          // no new releases either
	changed chan struct{} // closed and replaced to wake waitUntil

	lastID        uint64             // of calls and requests
	calls         map[*call]struct{} // the calls that have not ended
	acquires      int                // how many of them are acquires
	untaken       map[*call]struct{} // granted acquires whose callers have not run yet
	readyAcquires callQueue
	readyReleases callQueue // includes Cancels
	turns         turns

	sweeper *time.Timer
	sweepAt time.Time // the earliest wakeAt of any call; zero if no sweep is scheduled
	sweptAt time.Time
	inGrace bool // the last sweep was postponed

	links      []*link // the seeds, then the discovered ones
	advertised [maxSlots]string

	leader   byte   // a slot, or slotUnknown
	term     uint64 // the highest term whose leader was announced
	notices  uint64 // counts leader notices, to recognize a redirect that predates the last one
	fallback *link  // the first link to try while the leader is unknown or unreachable
}

// Open calls [LoadConfig] and [New].
func Open(path string) (*Client, error) {
	config, err := LoadConfig(path)
	if err != nil {
		return nil, err
	}
	return New(config)
}

// New returns a client that connects in the background. Errors match [ErrInvalidArgument].
func New(config Config) (*Client, error) {
	config.Name = cmp.Or(config.Name, defaultName())
	config.SilenceTimeout = cmp.Or(config.SilenceTimeout, defaultSilenceTimeout)
	if err := cmp.Or(config.readCredentials(), config.validate()); err != nil {
		return nil, wrap(ErrInvalidArgument, "%v", err)
	}
	if isInBubble() {
		return nil, errBubble
	}
	c, seeds := newClient(&config), config.Connect
	if !config.isCluster() {
		// With a standby connection, one broken socket does not stop service.
		seeds = slices.Repeat(seeds, 2)
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, address := range seeds {
		c.addLink(newLink(strings.TrimSpace(address), true), 0)
	}
	return c, nil
}

func newClient(config *Config) *Client {
	c := &Client{
		config:   config,
		inBubble: isInBubble(),
		changed:  make(chan struct{}),
		calls:    map[*call]struct{}{},
		untaken:  map[*call]struct{}{},
		turns:    turns{bursts: newBursts()},
		leader:   slotUnknown,
	}
	c.connections, c.disconnect = context.WithCancelCause(context.Background())
	c.sweeper = time.AfterFunc(math.MaxInt64, c.sweep)
	c.turns.timer = time.AfterFunc(math.MaxInt64, c.resumeTurns)
	c.turns.timer.Stop()
	rand.Read(c.id[:])
	c.hook.onPanic = func(value any) { c.log(slog.LevelError, "OnEvent panicked", "panic", value) }
	c.hook.onDrops = func(count int) { c.log(slog.LevelWarn, "OnEvent is too slow", "dropped", count) }
	c.logs.onPanic = func(any) {} // There is no other place to report it.
	c.logs.onDrops = func(count int) { config.logger().Warn("ticketing: the logger is too slow", "dropped", count) }
	return c
}

// isInBubble detects testing/synctest, whose clock has no monotonic reading. That clock stands still
// while a socket is being read, so a real client's deadlines would never pass.
func isInBubble() bool {
	now := time.Now()
	return now == now.Round(0)
}

// Ready waits for a connection, which is useful for checking the configuration at startup. It fails
// with [ErrInvalidArgument], [ErrClosed], or ctx's error together with the last connection error.
func (c *Client) Ready(ctx context.Context) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	if !c.waitUntil(ctx, func() bool { return c.route() != nil || c.unusable() != nil }) {
		return wrap(ctx.Err(), "%v", c.problem())
	}
	return c.unusable()
}

// Domain identifies the server or cluster that issues the fencing tokens. Tokens are comparable
// only within one domain. It is empty while a single node is not connected; see [Client.Ready].
func (c *Client) Domain() string {
	c.mu.Lock()
	defer c.mu.Unlock()
	l := c.route()
	if l == nil && !c.config.isCluster() {
		return ""
	}
	return c.domain(cmp.Or(l, c.links[0]).topology.clusterID)
}

func (c *Client) domain(clusterID [16]byte) string {
	if c.config.isCluster() {
		return "cluster:" + strings.ToLower(strings.TrimSpace(c.config.Identity))
	}
	return "single:" + hex.EncodeToString(clusterID[:])
}

// Acquire acquires a key: 1 to 128 bytes of UTF-8 without space, LF or CR. It returns at most 0.5 s
// after the wait ends, or within 5 s if the wait is zero, unless the client is behind.
//
// If ctx ends first, Acquire leaves the queue and its error matches ctx.Err(). Other errors match
// [ErrNotAcquired], [ErrIndeterminate] or [ErrInvalidArgument]. Once Acquire has returned, ctx has
// no effect on the lock.
func (c *Client) Acquire(ctx context.Context, key string, options Options) (*Ticket, error) {
	return c.acquire(ctx, []string{key}, &options)
}

// AcquireSet is like [Client.Acquire] for 1 to 16 distinct keys in any order. They are granted
// atomically, with one token and one lease.
func (c *Client) AcquireSet(ctx context.Context, keys []string, options Options) (*Ticket, error) {
	return c.acquire(ctx, slices.Sorted(slices.Values(keys)), &options)
}

// WithLock acquires keys like [Client.AcquireSet], runs work, and releases the lock, also after a
// panic. The work's context ends with the lease.
//
// It returns the acquire's error, the work's error, or else [ErrLockLost] if the lock was lost before
// its release, even if the work itself released it. An unconfirmed release after work that ended in
// time is only logged.
func (c *Client) WithLock(
	ctx context.Context, keys []string, options Options, work func(context.Context, *Ticket) error,
) (err error) {
	ticket, err := c.AcquireSet(ctx, keys, options)
	if err != nil {
		return err
	}
	defer func() {
		ticket.end(dismissal{})
		if err == nil && ticket.isLost() {
			err = wrap(ErrLockLost, "%q", ticket.Keys())
		}
	}()
	ctx, cancel := ticket.Context(ctx, 0)
	defer cancel()
	return work(ctx, ticket)
}

// Release is like [Ticket.Release] for a lock that any process acquired; see [Ticket.Detach]. It needs
// all the keys of a set, in any order, and otherwise fails with [ErrInvalidArgument].
func (c *Client) Release(keys []string, token uint64) (ReleaseOutcome, error) {
	if err := c.validateCall(keys); err != nil {
		return "", err
	}
	if token == 0 {
		return "", wrap(ErrInvalidArgument, "token 0 is never issued")
	}
	c.mu.Lock()
	call := c.startRelease(slices.Sorted(slices.Values(keys)), token)
	c.mu.Unlock()
	<-call.events
	return call.outcome, call.err
}

// Close fails and cancels pending acquires, waits up to 5 s for pending releases and cancellations,
// stops the client's goroutines, and waits up to 1 s for the hook. It always returns nil.
//
// Release your tickets first. Close leaves them to expire, because their work may still be running.
func (c *Client) Close() error {
	c.closeOnce.Do(func() {
		c.drain()
		c.disconnect(errClientClosed)
		c.goroutines.Wait()
		c.sweeper.Stop()
		ctx, cancel := context.WithTimeout(context.Background(), eventFlushTimeout)
		defer cancel()
		c.hook.flush(ctx)
		c.logs.flush(ctx)
	})
	return nil
}

func (c *Client) drain() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.closed = true
	c.notifyChanged()
	c.giveUpAcquires(errClientClosed)
	for call := range c.untaken {
		c.returnGrant(call, ErrClosed)
	}
	ctx, cancel := context.WithTimeout(context.Background(), releaseTimeout)
	defer cancel()
	c.waitUntil(ctx, func() bool { return len(c.calls) == 0 })
	c.stopped = true
	for call := range c.calls {
		c.giveUp(call, errClientClosed)
	}
}

// acquire and its callees keep their stack frames small. A waiting caller then usually fits into a
// goroutine's initial 2 KiB of stack.
func (c *Client) acquire(ctx context.Context, keys []string, options *Options) (*Ticket, error) {
	if err := c.validateAcquire(keys, options); err != nil {
		return nil, err
	}
	calledAt := time.Now()
	ticket, err := c.await(ctx, newAcquire(keys, options), options)
	c.reportAcquire(keys, err, calledAt)
	return ticket, err
}

func (c *Client) await(ctx context.Context, call *call, options *Options) (*Ticket, error) {
	if err := ctx.Err(); err != nil {
		return nil, c.interrupted(err)
	}
	if err := c.startAcquire(call); err != nil {
		return nil, err
	}
	// Deferred, so that it also runs if OnQueued panics.
	defer c.abandon(call)
	for waiting := true; waiting; {
		select {
		case _, waiting = <-call.events:
		case <-ctx.Done():
		}
		if err := ctx.Err(); err != nil {
			return nil, c.interrupted(err)
		}
		if waiting {
			c.deliverPosition(call, options.OnQueued)
		}
	}
	return c.take(call, options.MinWork)
}

func (c *Client) interrupted(err error) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.explain(err)
}

func (c *Client) validateAcquire(keys []string, options *Options) error {
	return cmp.Or(c.validateCall(keys), options.validate(), options.validateModes(keys))
}

func (c *Client) validateCall(keys []string) error {
	if isInBubble() != c.inBubble {
		return errBubble
	}
	return validateKeys(keys)
}

func (c *Client) startAcquire(call *call) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	if err := c.unusable(); err != nil {
		return err
	}
	if c.acquires >= MaxPending {
		return wrap(ErrUnavailable, "%d acquires are pending; lower the concurrency", MaxPending)
	}
	c.acquires++
	c.start(call, nil)
	c.hurryReconnects()
	return nil
}

// take hands the result of an ended acquire to its caller.
func (c *Client) take(call *call, minWork time.Duration) (*Ticket, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if call.err != nil {
		return nil, call.err
	}
	if left := time.Until(call.validUntil); left <= 0 || left < minWork {
		const format = "%v, but the work needs %v; use a longer lease"
		c.returnGrant(call, wrap(ErrLeaseTooShort, format, max(left, 0), minWork))
		return nil, call.err
	}
	delete(c.untaken, call)
	return newTicket(c, call), nil
}

// abandon undoes an acquire, unless its caller has taken the result.
func (c *Client) abandon(call *call) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if _, granted := c.untaken[call]; granted {
		c.returnGrant(call, context.Canceled)
	} else if call.stage != stageEnded {
		c.fail(call, context.Canceled)
	}
}

// returnGrant releases a grant that its caller has not taken, and replaces it with err.
func (c *Client) returnGrant(call *call, err error) {
	delete(c.untaken, call)
	call.err = err
	c.startRelease(call.keys, call.token)
}

// waitUntil unlocks c.mu while it waits. It returns false if ctx ends first.
func (c *Client) waitUntil(ctx context.Context, condition func() bool) bool {
	for !condition() {
		if ctx.Err() != nil {
			return false
		}
		changed := c.changed
		c.mu.Unlock()
		select {
		case <-changed:
		case <-ctx.Done():
		}
		c.mu.Lock()
	}
	return true
}

func (c *Client) notifyChanged() {
	close(c.changed)
	c.changed = make(chan struct{})
}

// Format prints only the client's ID. By default, package fmt would read fields that other
// goroutines write.
func (c *Client) Format(f fmt.State, _ rune) { fmt.Fprintf(f, "ticketing.Client(%x)", c.id) }
