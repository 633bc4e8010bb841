package ticketing

// This file paces the calls of OnQueued. Waking every waiter at once would put thousands of goroutines
// ahead of the reader and of the next holder, so waiters take turns.

import (
	"container/list"
	"time"
)

// turns is guarded by Client.mu.
type turns struct {
	// The waiters that have a position to deliver and have not been woken for it. Those near the
	// front of their key's queue alternate with the others.
	front, back list.List
	backIsNext  bool
	bursts      bursts
	timer       *time.Timer
	timerAt     time.Time
}

// offerPosition replaces any position that the caller has not received yet. It requires c.mu.
func (c *Client) offerPosition(call *call, position Position) {
	needsTurn := call.turn == nil && !call.hasTurn
	reachesFront := call.turn != nil && isFront(position) && !isFront(call.position)
	call.position, call.hasPosition = position, true
	if needsTurn || reachesFront {
		c.turns.enqueue(call)
		c.turns.advance()
	}
}

func isFront(position Position) bool { return position.Ahead < frontWaiters }

// deliverPosition uses the caller's turn. It locks c.mu itself.
func (c *Client) deliverPosition(call *call, onQueued func(Position)) {
	if position, isPending := c.beginCallback(call); isPending {
		defer c.endCallback(call)
		onQueued(position)
	}
}

func (c *Client) beginCallback(call *call) (_ Position, isPending bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	call.hasPosition, call.inCallback = false, call.stage != stageEnded
	return call.position, call.inCallback
}

func (c *Client) endCallback(call *call) {
	c.mu.Lock()
	defer c.mu.Unlock()
	call.inCallback = false
	if call.hasPosition && call.stage != stageEnded {
		c.turns.enqueue(call)
	}
	c.turns.end(call)
}

// resumeTurns locks c.mu itself.
func (c *Client) resumeTurns() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.turns.advance()
}

// withdraw handles the end of a call. A callback that is running keeps its turn until it returns.
func (t *turns) withdraw(call *call) {
	t.dequeue(call)
	if call.hasTurn && !call.inCallback {
		t.end(call)
	}
}

func (t *turns) end(call *call) {
	call.hasTurn = false
	t.bursts.end(call, time.Now())
	t.advance()
}

// advance wakes the waiters whose callbacks may start, and sets the timer for the others.
func (t *turns) advance() {
	now := time.Now()
	for t.front.Len()+t.back.Len() > 0 {
		if startAt := t.bursts.nextStart(now); now.Before(startAt) {
			if !startAt.Equal(t.timerAt) {
				t.timerAt = startAt
				t.timer.Reset(startAt.Sub(now))
			}
			return
		}
		call := t.takeNext()
		t.bursts.start(call, now)
		call.hasTurn = true
		call.events <- struct{}{}
	}
}

func (t *turns) takeNext() *call {
	next := t.front.Front()
	if next == nil || (t.backIsNext && t.back.Len() > 0) {
		next = t.back.Front()
	}
	t.backIsNext = !t.backIsNext
	call := next.Value.(*call)
	t.dequeue(call)
	return call
}

func (t *turns) enqueue(call *call) {
	t.dequeue(call)
	if isFront(call.position) {
		call.turn = t.front.PushBack(call)
	} else {
		call.turn = t.back.PushBack(call)
	}
}

func (t *turns) dequeue(call *call) {
	if call.turn != nil {
		// A list ignores the elements of another.
		t.front.Remove(call.turn)
		t.back.Remove(call.turn)
		call.turn = nil
	}
}
