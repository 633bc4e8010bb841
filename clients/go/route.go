package ticketing

// This file tracks the leader and assigns calls to links. Its methods require Client.mu.

import (
	"cmp"
	"errors"
	"fmt"
	"time"
)

// route returns the link that takes requests now, or nil. Using one link at a time batches writes
// and preserves their order.
func (c *Client) route() *link {
	if c.leader != nil && c.leader.up {
		return c.leader
	}
	for offset := range c.links {
		if l := c.links[(c.fallback+offset)%len(c.links)]; l.up {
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
	if isDue(call.sendBy, now) {
		c.giveUp(call, errNoReply)
		return out
	}
	if call.opcode == opCancel && call.sendBy.IsZero() {
		call.sendBy, call.replyBy = now.Add(releaseTimeout), now.Add(releaseTimeout)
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
	if l := c.route(); l != nil {
		return fmt.Errorf("%s: there is no leader, or the connection is congested", l.address)
	}
	return cmp.Or(c.leader, c.links[0]).problem
}

func (c *Client) onLinkUp(l *link) {
	// Stay on the current link, because requests on a new one could overtake earlier ones.
	c.fallback = cmp.Or(c.route(), l).index
	l.up, l.refused = true, false
	c.notifyChanged()
}

func (c *Client) onLinkDown(l *link, why error) {
	l.up, l.refused, l.pingDue = false, errors.Is(why, errRefused), false
	l.problem = fmt.Errorf("%s: %w", l.address, why)
	if c.route() == nil {
		c.term = 0 // Servers that lost their state come back with lower terms.
	}
	c.rerouteCancels(l)
	for _, request := range l.requests {
		if request.call.sent == request {
			c.loseAttempt(request.call, l.problem)
		}
	}
	clear(l.requests)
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
	if term < c.term {
		return
	}
	leader := from
	if c.config.isCluster() {
		c.onLeaderHint(from, slot)
		if slot == slotUnknown {
			return // There is no leader to resume at yet.
		}
		leader = c.links[slot]
	}
	if term > c.term {
		c.term, c.fallback = term, leader.index
		c.leaveOldLeaders(leader)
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
	if slot != slotUnknown && (from.term >= c.term || from == c.leader) {
		c.leader = c.links[slot]
	} else if from == c.leader {
		c.leader = nil
	}
}

func (c *Client) leaveOldLeaders(leader *link) {
	for _, l := range c.links {
		c.rerouteCancels(l)
	}
	for call := range c.calls {
		sent := call.sent
		if sent == nil || sent.link == leader || sent.term >= c.term {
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
