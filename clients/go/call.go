package ticketing

// This file implements the life cycle of calls in clients/rust/src/sans_io/states.md. Its methods
// require Client.mu.

import (
	"cmp"
	"container/heap"
	"container/list"
	"slices"
	"time"
)

type stage uint8

const (
	stageReady stage = iota
	stageSent
	stagePaused
	stageEnded
)

// call is an acquire, a release or a Cancel.
type call struct {
	id      uint64 // also an acquire's id on the wire
	opcode  byte
	stage   stage
	attempt uint32
	keys    []string
	sent    *request // the latest attempt, in stageSent
	// doubt tells why an earlier attempt may have taken effect. It is never cleared, because a reply
	// describes only the attempt that it answers.
	doubt error

	queue      *callQueue // in stageReady
	queueIndex int

	// A zero time means never.
	sendBy    time.Time
	replyBy   time.Time
	wakeAt    time.Time
	lastPause time.Duration
	overdueAt time.Time // when the deadline of this stage was first postponed
	catchUps  int       // how often the deadline was postponed, because the client was behind

	lease     time.Duration
	waitUntil time.Time // zero for wait 0
	sequence  sequence
	acquireID uint64 // of the acquire that a Cancel ends

	modes           []Mode // nil if the acquire needs no modes and no flags
	dismissible     bool
	watchesPosition bool
	dismissal       dismissal
	ticket          *Ticket // the one that a release ends, if any

	position    Position // the newest one
	hasPosition bool     // OnQueued has not received it yet
	hasTurn     bool     // the caller was woken for OnQueued, which has not returned yet
	inCallback  bool
	turn        *list.Element // in turns.front or turns.back

	events     chan struct{} // signals the caller's turn to run OnQueued, and is closed when the call ends
	err        error
	token      uint64
	clusterID  [16]byte
	validUntil time.Time
	outcome    ReleaseOutcome
}

// request is one attempt of a call. It stays known until it is answered or its connection closes.
type request struct {
	call    *call
	link    *link
	sentAt  time.Time
	term    uint64 // link.term at sentAt
	notices uint64 // Client.notices at sentAt
	attempt uint32
	deposed bool // another node has become the leader since sentAt
}

func newAcquire(keys []string, options *Options) *call {
	call := &call{opcode: opAcquire, keys: keys, lease: options.roundedLease()}
	call.modes, call.dismissible = options.modes(keys), options.Dismissible
	call.watchesPosition = options.OnQueued != nil
	if len(keys) > 1 {
		call.opcode = opAcquireSet
	}
	if now := time.Now(); options.Wait == 0 {
		call.sendBy, call.replyBy = now.Add(trySendWindow), now.Add(tryTimeout)
	} else {
		call.waitUntil = now.Add(options.Wait)
		call.sendBy = now.Add(max(options.Wait, minSendWindow))
		call.replyBy = call.sendBy.Add(replyGrace)
	}
	return call
}

func (call *call) isAcquire() bool { return call.opcode == opAcquire || call.opcode == opAcquireSet }

// modeOf requires one of the call's keys.
func (call *call) modeOf(key string) Mode {
	if call.modes == nil {
		return Exclusive()
	}
	return call.modes[slices.Index(call.keys, key)]
}

// suspendCancelDeadline clears a Cancel's deadline until it is next sent, because only time with a
// ready leader counts.
func (call *call) suspendCancelDeadline() {
	if call.opcode == opCancel {
		call.sendBy, call.replyBy = time.Time{}, time.Time{}
	}
}

func newRelease(keys []string, token uint64) *call {
	deadline := time.Now().Add(releaseTimeout)
	call := &call{opcode: opRelease, keys: keys, token: token, sendBy: deadline, replyBy: deadline}
	if len(keys) > 1 {
		call.opcode = opReleaseSet
	}
	return call
}

func (c *Client) startRelease(keys []string, token uint64) *call {
	call := newRelease(keys, token)
	c.start(call, nil)
	return call
}

// start queues a call for the given link, or for the leader if that is nil.
func (c *Client) start(call *call, on *link) {
	c.lastID++
	call.id, call.events = c.lastID, make(chan struct{}, 1)
	c.calls[call] = struct{}{}
	switch {
	case c.stopped:
		c.finish(call, wrap(ErrUnconfirmed, "%v", errClientClosed))
	case len(c.calls)-c.acquires > MaxPending:
		c.finish(call, wrap(ErrUnconfirmed, "%d releases are pending", MaxPending))
	case on != nil:
		heap.Push(&on.readyCancels, call)
		on.wake()
	default:
		c.makeReady(call)
	}
}

func (c *Client) setStage(call *call, next stage, wakeAt time.Time) {
	if call.queue != nil {
		heap.Remove(call.queue, call.queueIndex)
	}
	call.stage, call.sent, call.overdueAt = next, nil, time.Time{}
	c.setTimer(call, wakeAt)
}

func (c *Client) setTimer(call *call, wakeAt time.Time) {
	call.wakeAt = wakeAt
	if !wakeAt.IsZero() && !isDue(c.sweepAt, wakeAt) {
		c.sweepAt = wakeAt
		c.sweeper.Reset(max(time.Until(wakeAt), time.Until(c.sweptAt)+minSweepInterval))
	}
}

// sweep runs the calls' timers, and locks c.mu itself. Few calls ever time out, so an occasional
// scan is cheaper than a runtime timer for each call.
func (c *Client) sweep() {
	c.mu.Lock()
	defer c.mu.Unlock()
	// After a stall, let the links read first. One grace never follows another, so that deadlines also
	// pass in a process that is always late.
	c.inGrace = !c.inGrace && isDue(c.sweepAt, time.Now().Add(-minStall))
	if c.inGrace {
		c.sweeper.Reset(stallGrace)
		return
	}
	c.sweptAt, c.sweepAt = time.Now(), time.Time{}
	for _, l := range c.links {
		l.checkBacklog(c.sweptAt)
	}
	for call := range c.calls {
		c.checkTimer(call, c.sweptAt)
	}
}

func (c *Client) checkTimer(call *call, now time.Time) {
	switch {
	case !isDue(call.wakeAt, now):
		c.setTimer(call, call.wakeAt)
	case call.stage == stagePaused && !isDue(call.sendBy, now):
		c.makeReady(call)
	case c.isHeldUp(call, now) && call.catchUps < maxCatchUps:
		call.catchUps++
		call.overdueAt = cmp.Or(call.overdueAt, now)
		c.setTimer(call, now.Add(catchUpInterval))
	case call.sent != nil && call.sent.deposed:
		c.giveUp(call, errLeaderChanged)
	default:
		c.giveUp(call, errNoReply)
	}
}

// isHeldUp reports whether a call may be waiting only for this client: to read its reply, or to send
// its first attempt.
func (c *Client) isHeldUp(call *call, now time.Time) bool {
	if call.sent != nil {
		return call.sent.link.caughtUpAt.Before(cmp.Or(call.overdueAt, now))
	}
	l := c.route()
	return call.attempt == 0 && l != nil && !l.isCongested(now)
}

func isDue(deadline, now time.Time) bool { return !deadline.IsZero() && !now.Before(deadline) }

func (c *Client) makeReady(call *call) {
	c.setStage(call, stageReady, call.sendBy)
	if call.isAcquire() {
		heap.Push(&c.readyAcquires, call)
	} else {
		heap.Push(&c.readyReleases, call)
	}
	c.wakeRoute()
}

// retry sends a call again after a pause, unless a leader was announced since its last attempt.
func (c *Client) retry(last *request) {
	call, limit := last.call, maxReleasePause
	if last.notices != c.notices {
		call.lastPause = 0
		c.makeReady(call)
		return
	}
	if call.isAcquire() {
		limit = maxAcquirePause
	}
	call.lastPause = min(max(2*call.lastPause, minRetryPause), limit)
	c.setStage(call, stagePaused, time.Now().Add(call.lastPause))
}

// mayRepeat reports whether a call may be sent again although it may have taken effect.
func (c *Client) mayRepeat(call *call) bool { return c.config.Resume || !call.isAcquire() }

// loseAttempt stops waiting for the reply to the latest attempt.
func (c *Client) loseAttempt(call *call, why error) {
	if !c.mayRepeat(call) {
		c.giveUp(call, why)
		return
	}
	call.doubt, call.lastPause = why, 0
	call.suspendCancelDeadline()
	c.makeReady(call)
}

// giveUp ends a call that has no definite reply. It reports why if an attempt is outstanding.
func (c *Client) giveUp(call *call, why error) {
	if call.sent != nil {
		call.doubt = why
	}
	switch {
	case !call.isAcquire():
		c.finish(call, wrap(ErrUnconfirmed, "%v", cmp.Or(call.doubt, c.problem())))
	case call.doubt != nil:
		c.fail(call, wrap(ErrIndeterminate, "%v", c.explain(call.doubt)))
	default:
		c.fail(call, cmp.Or(c.unusable(), wrap(ErrUnavailable, "%v", c.problem())))
	}
}

func (c *Client) giveUpAcquires(why error) {
	for call := range c.calls {
		if call.isAcquire() {
			c.giveUp(call, why)
		}
	}
}

// fail ends a call with err. For an acquire that the server may still know, it sends Cancel.
func (c *Client) fail(failed *call, err error) {
	sent := failed.sent
	c.finish(failed, err)
	if !failed.isAcquire() || (sent == nil && failed.doubt == nil) {
		return
	}
	var on *link
	if sent != nil && sent.link.up && !sent.deposed {
		on = sent.link // so that the Cancel cannot overtake the acquire
	}
	c.start(&call{opcode: opCancel, keys: failed.keys[:1], acquireID: failed.id}, on)
}

func (c *Client) finish(call *call, err error) {
	c.setStage(call, stageEnded, time.Time{})
	delete(c.calls, call)
	if call.isAcquire() {
		c.acquires--
	}
	call.err = err
	if call.ticket != nil {
		call.ticket.report()
	}
	close(call.events)
	c.turns.withdraw(call)
	if c.closed && len(c.calls) == 0 {
		c.notifyChanged()
	}
}

// callQueue is a [heap.Interface] with the oldest call first.
type callQueue []*call

func (q *callQueue) Len() int           { return len(*q) }
func (q *callQueue) Less(i, j int) bool { return (*q)[i].id < (*q)[j].id }

func (q *callQueue) Swap(i, j int) {
	calls := *q
	calls[i], calls[j] = calls[j], calls[i]
	calls[i].queueIndex, calls[j].queueIndex = i, j
}

func (q *callQueue) Push(value any) {
	call := value.(*call)
	call.queue, call.queueIndex = q, len(*q)
	*q = append(*q, call)
}

func (q *callQueue) Pop() any {
	calls, last := *q, len(*q)-1
	call := calls[last]
	call.queue, calls[last], *q = nil, nil, calls[:last]
	return call
}
