package ticketing

// This file paces the calls of OnQueued. Waking every waiter at once would put thousands of goroutines
// ahead of the reader and of the next holder. So waiters take turns, and each wakes the next one just
// before it runs its callback. Callbacks that block then overlap freely. Callbacks that keep the
// processors busy make the turns slow, and the turns then pause.

import (
	"container/list"
	"time"
)

// turns is guarded by Client.mu.
type turns struct {
	queue     list.List // the waiters that have a position to deliver and are not in their callback
	current   *call     // the waiter that was woken and has not run yet
	startedAt time.Time // the first of the turns since the last pause; zero before it
	paused    bool
}

// offerPosition replaces any position that the caller has not received yet. It requires c.mu.
func (c *Client) offerPosition(call *call, position Position) {
	needsTurn := !call.hasPosition && !call.inCallback
	call.position, call.hasPosition = position, true
	if needsTurn {
		c.requestTurn(call)
	}
}

// deliverPosition uses the caller's turn. It locks c.mu itself.
func (c *Client) deliverPosition(call *call, onQueued func(Position)) {
	position, isPending := c.beginCallback(call)
	if isPending {
		onQueued(position)
		c.endCallback(call)
	}
}

func (c *Client) beginCallback(call *call) (_ Position, isPending bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	call.hasPosition, call.inCallback = false, true
	c.endTurn(call)
	return call.position, call.stage != stageEnded
}

func (c *Client) endCallback(call *call) {
	c.mu.Lock()
	defer c.mu.Unlock()
	call.inCallback = false
	if call.hasPosition && call.stage != stageEnded {
		c.requestTurn(call)
	}
}

func (c *Client) requestTurn(call *call) {
	call.turn = c.turns.queue.PushBack(call)
	if c.turns.current == nil && !c.turns.paused {
		c.turns.wakeNext()
	}
}

// endTurn withdraws the call's request for a turn, or passes its turn on.
func (c *Client) endTurn(call *call) {
	t := &c.turns
	if call.turn != nil {
		t.queue.Remove(call.turn)
		call.turn = nil
	}
	if t.current != call {
		return
	}
	t.current = nil
	if t.startedAt.IsZero() {
		t.startedAt = time.Now()
	}
	if busy := time.Since(t.startedAt); busy >= positionSlice {
		t.paused, t.startedAt = true, time.Time{}
		time.AfterFunc(min(busy, maxPositionPause), c.resumeTurns)
	} else {
		t.wakeNext()
	}
}

func (c *Client) resumeTurns() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.turns.paused = false
	c.turns.wakeNext()
}

func (t *turns) wakeNext() {
	if t.queue.Len() == 0 {
		t.startedAt = time.Time{}
		return
	}
	t.current = t.queue.Remove(t.queue.Front()).(*call)
	t.current.turn = nil
	t.current.events <- struct{}{}
}
