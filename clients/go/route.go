package ticketing

// This file tracks the leader and assigns calls to links. Its methods require Client.mu.

import (
	"cmp"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"time"
)

// route returns the link that takes requests now, or nil. Using one link at a time batches writes
// and preserves their order.
func (c *Client) route() *link {
	if l := c.linkOf(c.leader); l != nil {
		return l
	}
	first := max(slices.Index(c.links, c.fallback), 0)
	for offset := range c.links {
		if l := c.links[(first+offset)%len(c.links)]; l.up {
			return l
		}
	}
	return nil
}

func (c *Client) wakeRoute() {
	if l := c.route(); l != nil && c.nextReady(l) != nil {
		l.wake()
	}
}

// nextReady returns the next call to send on a link, or nil. Cancels and releases go first, because
// other clients are waiting for them.
func (c *Client) nextReady(l *link) *call {
	switch {
	case len(l.requests) >= maxInFlightForReleases:
		return nil
	case len(l.readyCancels) > 0:
		return l.readyCancels[0]
	case l != c.route():
		return nil
	case len(c.readyReleases) > 0:
		return c.readyReleases[0]
	case len(c.readyAcquires) > 0 && len(l.requests) < maxInFlight:
		return c.readyAcquires[0]
	}
	return nil
}

// send appends a call's next attempt to out. From then on, earlier attempts' grants are not used.
func (c *Client) send(out []byte, l *link, call *call, now time.Time) []byte {
	switch {
	case call.opcode == opCancel && call.sendBy.IsZero():
		call.sendBy, call.replyBy = now.Add(releaseTimeout), now.Add(releaseTimeout)
	case call.attempt > 0 && isDue(call.sendBy, now):
		c.giveUp(call, errNoReply)
		return out
	case call.attempt == 0 && isDue(call.replyBy, now.Add(replyGrace)):
		call.replyBy = now.Add(replyGrace) // The client was too busy to send it earlier.
	}
	c.setStage(call, stageSent, call.replyBy)
	call.attempt++
	call.sent = &request{call: call, link: l, sentAt: now, term: l.term, notices: c.notices, attempt: call.attempt}
	c.lastID++
	l.requests[c.lastID] = call.sent
	return appendRequest(out, c.lastID, call, now)
}

// unusable returns an error if the client is closed, or if every server refuses it.
func (c *Client) unusable() error {
	if c.closed {
		return ErrClosed
	}
	for _, l := range c.links {
		if !l.refused {
			return nil
		}
	}
	return wrap(ErrInvalidArgument, "%v", c.problem())
}

// problem tells why no server took a request.
func (c *Client) problem() error {
	if err := c.connectionError(); err != nil {
		return err
	}
	return fmt.Errorf("%s: there is no leader, or the connection is congested", c.route().address)
}

// connectionError returns nil unless all links are down, or the leader is known and unreachable.
func (c *Client) connectionError() error {
	last := c.findLink(func(l *link) bool { return l.serves(c.leader) })
	if c.route() == nil {
		return cmp.Or(c.findLink(func(l *link) bool { return l.refused }), last, c.links[0]).problem
	}
	if c.leader == slotUnknown || c.linkOf(c.leader) != nil {
		return nil
	}
	advertised := c.findLink(func(l *link) bool { return !l.up && l.address == c.advertised[c.leader] })
	if l := cmp.Or(advertised, last); l != nil {
		return fmt.Errorf("the leader, slot %d, is unreachable at %w", c.leader, l.problem)
	}
	return fmt.Errorf("no known address leads to the leader, slot %d; check its advertise setting", c.leader)
}

// explain adds the connection error to err, if there is one.
func (c *Client) explain(err error) error {
	if last := c.connectionError(); last != nil && last != err {
		return wrap(err, "last connection error: %v", last)
	}
	return err
}

func (c *Client) onLinkUp(l *link) {
	// Stay on the current link, because requests on a new one could overtake earlier ones.
	c.fallback = cmp.Or(c.route(), l)
	l.up, l.negotiating, l.failed = true, false, false
	c.emit(Connected{l.address})
	c.log(slog.LevelDebug, "connected", "address", l.address)
	c.notifyChanged()
}

func (c *Client) onLinkDown(l *link, why error) {
	refused := errors.Is(why, errRefused)
	if !l.failed || refused != l.refused {
		level := slog.LevelWarn
		if l.retired || c.stopped {
			level = slog.LevelDebug
		}
		c.emit(Disconnected{l.address, why})
		c.log(level, "disconnected", "address", l.address, "cause", why)
	}
	l.failed, l.refused = true, refused
	l.up, l.negotiating, l.probed, l.pingDue = false, false, false, false
	l.problem = fmt.Errorf("%s: %w", l.address, why)
	if c.route() == nil {
		c.term = 0 // Servers that lost their state come back with lower terms.
		for _, other := range c.links {
			if !other.negotiating {
				other.topology.addresses = nil
			}
		}
	}
	c.rerouteCancels(l)
	for _, request := range l.requests {
		if request.call.sent == request {
			c.loseAttempt(request.call, l.problem)
		}
	}
	clear(l.requests)
	c.discover()
	if c.unusable() != nil {
		c.giveUpAcquires(l.problem)
	}
	c.wakeRoute()
	c.notifyChanged()
}

func (c *Client) rerouteCancels(l *link) {
	for len(l.readyCancels) > 0 {
		c.makeReady(l.readyCancels[0])
	}
}

// onNotice handles the term and slot of a leader notice or a reply to Hello.
func (c *Client) onNotice(from *link, term uint64, slot byte) {
	from.term = term
	c.discover()
	if term < c.term {
		return
	}
	if c.config.isCluster() {
		c.onLeaderHint(from, slot)
		if slot == slotUnknown {
			return // There is no leader to resume at yet.
		}
	}
	if term > c.term {
		c.term, c.fallback = term, cmp.Or(c.linkOf(slot), from)
		c.leaveOldLeaders(from, slot)
	}
	c.notices++
	for call := range c.calls {
		if call.stage == stagePaused {
			call.lastPause = 0
			c.makeReady(call)
		}
	}
}

// onLeaderHint follows a server's opinion of the leader, unless the client has better information.
func (c *Client) onLeaderHint(from *link, slot byte) {
	if (slot != slotUnknown && from.term >= c.term) || from.serves(c.leader) {
		c.leader = slot
	}
}

func (c *Client) leaveOldLeaders(from *link, slot byte) {
	leads := func(l *link) bool { return l.serves(slot) || (l == from && !c.config.isCluster()) }
	for _, l := range c.links {
		c.rerouteCancels(l)
	}
	for call := range c.calls {
		sent := call.sent
		if sent == nil || leads(sent.link) || sent.term >= c.term {
			continue
		}
		sent.deposed = true
		if c.mayRepeat(call) {
			c.loseAttempt(call, errLeaderChanged)
		} else if deadline := time.Now().Add(oldLeaderGrace); deadline.Before(call.wakeAt) {
			c.setTimer(call, deadline)
		}
	}
}
