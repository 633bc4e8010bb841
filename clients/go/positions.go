package ticketing

// This file paces the calls of OnQueued. Waking every waiter at once would put thousands of goroutines
// ahead of the reader and of the next holder. So waiters take turns, and each wakes the next one just
// before it runs its callback. Callbacks that block then overlap, and busy processors slow the turns.
//
// The turns of one positionSlice form a burst. Once its callbacks have returned, none runs for as
// long as the burst took. The next holders are often the ones in their callbacks, so without that
// pause a queue would move no faster than the callbacks.

import (
	"container/list"
	"time"
)

// turns is guarded by Client.mu.
type turns struct {
	// The waiters that have a position to deliver and are not in their callback. Those near the
	// front of their key's queue alternate with the others.
	front, back list.List
	backIsNext  bool
	current     *call // the waiter that was woken and has not run yet

	startedAt   time.Time          // of the burst's first callback; zero between bursts
	burst       map[*call]struct{} // the burst's callbacks that have not returned
	pausedUntil time.Time
	timer       *time.Timer
}

// offerPosition replaces any position that the caller has not received yet. It requires c.mu.
func (c *Client) offerPosition(call *call, position Position) {
	needsTurn := !call.hasPosition && !call.inCallback
	reachesFront := call.turn != nil && isFront(position) && !isFront(call.position)
	call.position, call.hasPosition = position, true
	if needsTurn || reachesFront {
		c.requestTurn(call)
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
	if call.stage == stageEnded {
		return Position{}, false
	}
	t := &c.turns
	if t.startedAt.IsZero() {
		t.startedAt = time.Now()
	}
	t.burst[call] = struct{}{}
	call.hasPosition, call.inCallback = false, true
	c.endTurn(call)
	return call.position, true
}

func (c *Client) endCallback(call *call) {
	c.mu.Lock()
	defer c.mu.Unlock()
	call.inCallback = false
	delete(c.turns.burst, call)
	if call.hasPosition && call.stage != stageEnded {
		c.turns.enqueue(call)
	}
	c.advanceTurns()
}

func (c *Client) requestTurn(call *call) {
	c.turns.enqueue(call)
	c.advanceTurns()
}

// endTurn withdraws the call's request for a turn, or passes its turn on.
func (c *Client) endTurn(call *call) {
	c.turns.withdraw(call)
	if c.turns.current == call {
		c.turns.current = nil
		c.advanceTurns()
	}
}

// advanceTurns ends the burst if it is over, and wakes the next waiter if it may.
func (c *Client) advanceTurns() {
	t, now := &c.turns, time.Now()
	if t.current != nil {
		return
	}
	isEmpty := t.front.Len()+t.back.Len() == 0
	resumeAt := t.pausedUntil
	if !t.startedAt.IsZero() {
		switch took := now.Sub(t.startedAt); {
		case took < positionSlice:
			if isEmpty && len(t.burst) == 0 {
				t.startedAt = time.Time{}
			}
		case took < maxPositionBurst && len(t.burst) > 0:
			resumeAt = t.startedAt.Add(maxPositionBurst)
		default:
			resumeAt = now.Add(min(took, maxPositionBurst))
			t.startedAt, t.pausedUntil = time.Time{}, resumeAt
			clear(t.burst)
		}
	}
	switch {
	case isEmpty:
	case now.Before(resumeAt):
		t.timer.Reset(resumeAt.Sub(now))
	default:
		t.wakeNext()
	}
}

// resumeTurns locks c.mu itself.
func (c *Client) resumeTurns() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.advanceTurns()
}

func (t *turns) enqueue(call *call) {
	t.withdraw(call)
	if isFront(call.position) {
		call.turn = t.front.PushBack(call)
	} else {
		call.turn = t.back.PushBack(call)
	}
}

func (t *turns) withdraw(call *call) {
	if call.turn != nil {
		// A list ignores the elements of another.
		t.front.Remove(call.turn)
		t.back.Remove(call.turn)
		call.turn = nil
	}
}

func (t *turns) wakeNext() {
	next := t.front.Front()
	if next == nil || (t.backIsNext && t.back.Len() > 0) {
		next = t.back.Front()
	}
	t.backIsNext = !t.backIsNext
	t.current = next.Value.(*call)
	t.withdraw(t.current)
	t.current.events <- struct{}{}
}
