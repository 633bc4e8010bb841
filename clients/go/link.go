package ticketing

// This file contains the goroutines that do the I/O. Its methods lock Client.mu themselves.

import (
	"cmp"
	"context"
	"fmt"
	"math/rand/v2"
	"net"
	"runtime"
	"sync"
	"sync/atomic"
	"syscall"
	"time"
)

// heartbeatResolution is how often a connection is checked for silence.
const heartbeatResolution = 100 * time.Millisecond

// link represents the successive connections to one address.
type link struct {
	isSeed  bool
	stop    context.CancelCauseFunc
	address string
	wakeup  chan struct{}

	slot     byte     // from the last successful handshake
	topology topology // the last one that this server sent
	replaced bool     // another node has taken over this server's slot
	wanted   bool     // if not, a seed redials slowly and any other link is retired
	retired  bool     // no longer in Client.links

	negotiating  bool   // the handshake is done, and the reply to Hello is due
	failed       bool   // a failure was reported since the link was last up
	up           bool   // the server has replied to Hello
	refused      bool   // the last attempt ended in a configuration error
	problem      error  // why the link is not up
	term         uint64 // the last one that this server announced
	requests     map[uint64]*request
	readyCancels callQueue
	backoff      time.Duration

	probed      bool      // the server owes a Pong, although no request may be outstanding
	checkedAt   time.Time // the last check for silence
	pingDue     bool
	pingedAt    time.Time
	sentAt      time.Time
	silentSince time.Time // restarts when bytes arrive, and when an idle link sends a request

	socket     syscall.RawConn // of the latest connection
	receiving  atomic.Bool     // the reader has bytes that it has not handled yet
	writing    atomic.Bool     // the writer is in a write, which began at sentAt
	floodedAt  time.Time       // the last read of at least floodBytes
	lagging    bool            // the last check found the link behind
	caughtUpAt time.Time       // the last check that did not
}

func newLink(address string, isSeed bool) *link {
	return &link{
		isSeed:   isSeed,
		wanted:   true,
		slot:     slotUnknown,
		address:  address,
		wakeup:   make(chan struct{}, 1),
		problem:  fmt.Errorf("%s: not connected yet", address),
		requests: map[uint64]*request{},
	}
}

func (l *link) serves(slot byte) bool { return slot != slotUnknown && l.slot == slot && !l.replaced }

func (l *link) isIdle() bool { return l.up && !l.probed && len(l.requests) == 0 }

// isDrained reports whether a discovered link is not needed, and can close without losing a reply.
func (l *link) isDrained() bool { return !l.isSeed && !l.wanted && len(l.requests) == 0 }

// hasUnhandled reports whether bytes have arrived that the client has not handled.
func (l *link) hasUnhandled() bool {
	return (l.socket != nil && hasUnread(l.socket)) || l.receiving.Load()
}

// isBehind also counts the replies that may be on their way from the server's buffers.
func (l *link) isBehind(now time.Time) bool {
	return now.Sub(l.floodedAt) < floodTail || l.hasUnhandled()
}

func (l *link) checkBacklog(now time.Time) {
	if l.lagging = l.isBehind(now); !l.lagging {
		l.caughtUpAt = now
	}
}

// isCongested reports whether the server, not the client, keeps further acquires from being sent.
func (l *link) isCongested(now time.Time) bool {
	return len(l.requests) >= maxInFlight || (l.writing.Load() && now.Sub(l.sentAt) >= minStall)
}

// write sends a batch of requests.
func (l *link) write(conn net.Conn, batch []byte) error {
	l.writing.Store(true)
	defer l.writing.Store(false)
	_, err := conn.Write(batch)
	return err
}

// wake makes the link write its ready calls or, if it is down, reconnect soon.
func (l *link) wake() {
	select {
	case l.wakeup <- struct{}{}:
	default:
	}
}

// maintain keeps a link connected until ctx ends.
func (c *Client) maintain(ctx context.Context, l *link, delay time.Duration) {
	defer c.goroutines.Done()
	sleepJittered(ctx, delay, nil)
	for ctx.Err() == nil {
		started := time.Now()
		err := c.serve(ctx, l)

		c.mu.Lock()
		if l.up && time.Since(started) >= maxReconnectPause {
			l.backoff = 0
		}
		c.onLinkDown(l, cmp.Or(context.Cause(ctx), err))
		l.backoff = min(max(2*l.backoff, minReconnectPause), maxReconnectPause)
		pause, idlePause := minReconnectPause, l.backoff-minReconnectPause
		if l.refused {
			pause, idlePause = refusedPause, 0
		} else if c.acquires > 0 && l.wanted {
			idlePause = 0
		}
		c.mu.Unlock()

		sleepJittered(ctx, pause, nil)
		sleepJittered(ctx, idlePause, l.wakeup)
	}
}

// sleepJittered shortens the pause by up to half, so that clients do not all reconnect at once.
func sleepJittered(ctx context.Context, pause time.Duration, interrupt <-chan struct{}) {
	select {
	case <-time.After(pause - rand.N(pause/2+1)):
	case <-interrupt:
	case <-ctx.Done():
	}
}

// serve runs one connection and returns its first error.
func (c *Client) serve(ctx context.Context, l *link) error {
	server, err := c.config.endpoint(l.address)
	if err != nil {
		return err
	}
	dialer := net.Dialer{Timeout: handshakeTimeout}
	socket, err := dialer.DialContext(ctx, "tcp", server.String())
	if err != nil {
		return err
	}
	defer socket.Close()
	ctx, fail := context.WithCancelCause(ctx)
	defer fail(nil)
	context.AfterFunc(ctx, func() { socket.Close() })
	conn, slot, err := handshake(socket, c.config, server)
	if err != nil {
		return err
	}
	raw, err := socket.(syscall.Conn).SyscallConn()
	if err != nil {
		return err
	}
	c.mu.Lock()
	l.socket = raw
	l.slot, l.negotiating, l.refused = slot, true, false
	l.silentSince, l.checkedAt = time.Now(), time.Now()
	c.mu.Unlock()

	var loops sync.WaitGroup
	loops.Add(2)
	go func() { defer loops.Done(); fail(c.readLoop(l, conn)) }()
	go func() { defer loops.Done(); fail(c.writeLoop(ctx, l, conn)) }()
	fail(c.heartbeatLoop(ctx, l))
	loops.Wait()
	return context.Cause(ctx)
}

func (c *Client) readLoop(l *link, conn net.Conn) error {
	buffer, filled := make([]byte, readBufferBytes), 0
	for {
		count, readErr := conn.Read(buffer[filled:])
		l.receiving.Store(true)
		rest, err := c.receive(l, buffer[:filled+count])
		if err != nil {
			return err
		}
		if readErr != nil {
			return fmt.Errorf("connection lost: %w", readErr)
		}
		filled = copy(buffer, rest)
	}
}

// receive handles the complete frames of in, and returns the rest.
func (c *Client) receive(l *link, in []byte) ([]byte, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	l.receiving.Store(false)
	l.silentSince, l.probed = time.Now(), false
	if len(in) >= floodBytes {
		l.floodedAt = l.silentSince
	}
	for !l.retired {
		reply, size, err := parseReply(in)
		if size > 0 {
			err = c.onFrame(l, &reply)
		}
		if err != nil {
			return nil, err
		}
		if size == 0 {
			break
		}
		in = in[size:]
	}
	if l.isDrained() {
		c.retire(l)
		return nil, errUnneeded
	}
	if l.lagging {
		l.checkBacklog(time.Now()) // A busy link is only ever empty right after a read.
	}
	// The replies may have freed capacity or changed the route.
	c.wakeRoute()
	if len(l.readyCancels) > 0 {
		l.wake()
	}
	return in, nil
}

func (c *Client) writeLoop(ctx context.Context, l *link, conn net.Conn) error {
	out := appendHello(nil, c.id, c.config.Name)
	for {
		if len(out) == 0 {
			select {
			case <-l.wakeup:
			case <-ctx.Done():
			}
		} else if err := l.write(conn, out); err != nil {
			return fmt.Errorf("connection lost: %w", err)
		}
		if ctx.Err() != nil {
			return ctx.Err()
		}
		// The scheduler runs this goroutine right after the first caller that wakes it, so each request
		// would get its own write. Let the other runnable callers add theirs, as gRPC does. That can
		// take long, so it must precede the encoding of the remaining waits.
		if c.isBatchSmall(l) {
			runtime.Gosched()
		}
		out = c.transmit(out[:0], l)
	}
}

// isBatchSmall reports whether the link has some calls to send, but only a few.
func (c *Client) isBatchSmall(l *link) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.nextReady(l) != nil && len(l.readyCancels)+len(c.readyReleases)+len(c.readyAcquires) < smallBatchCalls
}

// transmit appends the next batch of requests to out. They count as sent from now on.
func (c *Client) transmit(out []byte, l *link) []byte {
	c.mu.Lock()
	defer c.mu.Unlock()
	now := time.Now()
	if l.isIdle() {
		l.silentSince = now
	}
	if l.retired {
		return out
	}
	if l.pingDue {
		out, l.pingDue = appendPing(out), false
	}
	for call := c.nextReady(l); call != nil && len(out) < writeBatchBytes; call = c.nextReady(l) {
		out = c.send(out, l, call, now)
	}
	if len(out) > 0 {
		l.sentAt = now
	}
	return out
}

func (c *Client) heartbeatLoop(ctx context.Context, l *link) error {
	ticks := time.Tick(heartbeatResolution)
	for c.heartbeat(l) {
		select {
		case <-ticks:
		case <-ctx.Done():
			return ctx.Err()
		}
	}
	return fmt.Errorf("the server was silent for %v", c.config.SilenceTimeout)
}

// heartbeat schedules a Ping if one is due, and reports whether the connection is alive.
func (c *Client) heartbeat(l *link) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	now := time.Now()
	// A stopped process could neither ping nor read, so that time is not the server's silence.
	if stall := now.Sub(l.checkedAt) - heartbeatResolution; stall >= minStall {
		l.silentSince = l.silentSince.Add(min(stall, now.Sub(l.silentSince)))
	}
	l.checkedAt = now
	if l.isIdle() {
		return true
	}
	if now.Sub(l.silentSince) >= pingInterval && l.hasUnhandled() {
		l.silentSince = now
	}
	silence := now.Sub(l.silentSince)
	isQuiet := max(silence, time.Since(l.sentAt)) >= pingInterval
	if l.up && isQuiet && time.Since(l.pingedAt) >= pingInterval {
		l.pingDue, l.pingedAt = true, now
		l.wake()
		if silence >= 2*pingInterval && len(l.requests) > 0 {
			c.probeIdleLinks(now, silence)
		}
	}
	return silence < c.config.SilenceTimeout
}

// probeIdleLinks requires c.mu. The cause of one link's silence, such as a NAT that forgot it, may
// affect the others. They share its deadline, but get at least half the timeout to reply.
func (c *Client) probeIdleLinks(now time.Time, silence time.Duration) {
	for _, l := range c.links {
		if l.isIdle() {
			l.probed, l.pingDue, l.pingedAt = true, true, now
			l.silentSince = now.Add(-min(silence, c.config.SilenceTimeout/2, now.Sub(l.silentSince)))
			l.wake()
		}
	}
}
