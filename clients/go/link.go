package ticketing

// This file contains the goroutines that do the I/O. Its methods lock Client.mu themselves.

import (
	"context"
	"fmt"
	"math/rand/v2"
	"net"
	"sync"
	"time"
)

// heartbeatResolution is how often a connection is checked for silence.
const heartbeatResolution = 100 * time.Millisecond

// link represents the successive connections to one address.
type link struct {
	index   int // the slot, in a cluster
	address string
	wakeup  chan struct{}

	up           bool // the server has replied to Hello
	refused      bool
	problem      error  // why the link is not up
	term         uint64 // the last one that this server announced
	requests     map[uint64]*request
	readyCancels callQueue
	backoff      time.Duration

	pingDue     bool
	pingedAt    time.Time
	sentAt      time.Time
	silentSince time.Time // restarts when bytes arrive, and when an idle link sends a request
}

func newLink(index int, address string) *link {
	return &link{
		index:    index,
		address:  address,
		wakeup:   make(chan struct{}, 1),
		problem:  fmt.Errorf("%s: not connected yet", address),
		requests: map[uint64]*request{},
	}
}

// wake makes the link write its ready calls or, if it is down, reconnect soon.
func (l *link) wake() {
	select {
	case l.wakeup <- struct{}{}:
	default:
	}
}

// maintain keeps a link connected until ctx ends.
func (c *Client) maintain(ctx context.Context, l *link) {
	defer c.goroutines.Done()
	for ctx.Err() == nil {
		started := time.Now()
		err := c.serve(ctx, l)

		c.mu.Lock()
		if l.up && time.Since(started) >= maxReconnectPause {
			l.backoff = 0
		}
		c.onLinkDown(l, err)
		l.backoff = min(max(2*l.backoff, minReconnectPause), maxReconnectPause)
		pause, idlePause := minReconnectPause, l.backoff-minReconnectPause
		if l.refused {
			pause, idlePause = refusedPause, 0
		} else if c.acquires > 0 {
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
	dialer := net.Dialer{Timeout: handshakeTimeout}
	socket, err := dialer.DialContext(ctx, "tcp", l.address)
	if err != nil {
		return err
	}
	defer socket.Close()
	ctx, fail := context.WithCancelCause(ctx)
	defer fail(nil)
	context.AfterFunc(ctx, func() { socket.Close() })
	conn, err := handshake(socket, c.config, l)
	if err != nil {
		return err
	}
	c.mu.Lock()
	l.silentSince = time.Now()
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
	l.silentSince = time.Now()
	for {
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
		} else if _, err := conn.Write(out); err != nil {
			return fmt.Errorf("connection lost: %w", err)
		}
		if ctx.Err() != nil {
			return ctx.Err()
		}
		out = c.transmit(out[:0], l)
	}
}

// transmit appends the next batch of requests to out. They count as sent from now on.
func (c *Client) transmit(out []byte, l *link) []byte {
	c.mu.Lock()
	defer c.mu.Unlock()
	now := time.Now()
	if l.up && len(l.requests) == 0 {
		l.silentSince = now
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
	if l.up && len(l.requests) == 0 {
		return true
	}
	silence := time.Since(l.silentSince)
	isQuiet := max(silence, time.Since(l.sentAt)) >= pingInterval
	if l.up && isQuiet && time.Since(l.pingedAt) >= pingInterval {
		l.pingDue, l.pingedAt = true, time.Now()
		l.wake()
	}
	return silence < c.config.SilenceTimeout
}
