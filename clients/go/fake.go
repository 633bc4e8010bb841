package ticketing

// The fake replaces only the link: it takes the client's calls and feeds it the server's replies.

import (
	"slices"
	"sync/atomic"
	"syscall"
	"time"
)

// Fake is an in-memory lock server for tests, which opens no socket. Inside a testing/synctest bubble,
// its waits and leases take no real time.
//
// Tokens follow the wall clock, and all fakes have one domain. So a later fake, in any process, passes
// the fences that this one leaves in a database.
type Fake struct {
	// Client is the fake's only client. Pass it to the code under test, and close it afterwards.
	Client *Client

	// Client.mu guards the fields below.
	link       *link
	failures   []error
	owners     map[uint64]*fakeOwner // by acquire id
	holders    map[string][]*fakeOwner
	waiters    map[string][]*fakeOwner
	progress   map[string]*fakeProgress // of the held keys that have had a waiter
	dismissals map[string]fakeDismissal
}

const fakePositionInterval = time.Second

var lastFakeToken atomic.Uint64

// fakeProgress counts a key's grants since an acquire first had to wait for it.
type fakeProgress struct {
	since  time.Time
	grants int
}

type fakeDismissal struct {
	until  time.Time
	reason string
}

// fakeOwner is an acquire that is waiting or granted.
type fakeOwner struct {
	*request
	reserved int         // how many of its keys it holds or has reserved; it waits for the next one
	token    uint64      // 0 while it waits
	deadline time.Time   // the end of the wait, and then of the lease
	timer    *time.Timer // fires at the deadline
}

// NewFake returns a server on which every key is free. It uses only the config's OnEvent and Logger.
func NewFake(config Config) *Fake {
	c := newClient(&Config{OnEvent: config.OnEvent, Logger: config.Logger})
	f := &Fake{
		Client:     c,
		link:       newLink("fake", true),
		owners:     map[uint64]*fakeOwner{},
		holders:    map[string][]*fakeOwner{},
		waiters:    map[string][]*fakeOwner{},
		progress:   map[string]*fakeProgress{},
		dismissals: map[string]fakeDismissal{},
	}
	c.links = []*link{f.link}
	c.onLinkUp(f.link)
	c.goroutines.Add(1)
	go f.serve()
	return f
}

// FailNext makes the next valid acquire fail with err, such as [ErrHeld], [ErrOverloaded] or
// [ErrIndeterminate]. Several calls apply in order, and nil lets one acquire proceed.
func (f *Fake) FailNext(err error) {
	f.locked(func() { f.failures = append(f.failures, err) })
}

// Lose ends every hold of a key, as if an operator had released it. A key set ends as a whole.
func (f *Fake) Lose(key string) {
	f.locked(func() {
		f.end(reply{}, slices.DeleteFunc(slices.Clone(f.holders[key]), func(o *fakeOwner) bool { return o.token == 0 })...)
	})
}

func (f *Fake) locked(action func()) {
	f.Client.mu.Lock()
	defer f.Client.mu.Unlock()
	action()
}

func (f *Fake) serve() {
	defer f.Client.goroutines.Done()
	for {
		select {
		case <-f.link.wakeup:
			f.locked(f.takeCalls)
		case <-f.Client.connections.Done():
			f.locked(func() {
				for _, o := range f.owners {
					o.timer.Stop()
				}
			})
			return
		}
	}
}

func (f *Fake) takeCalls() {
	c := f.Client
	for call := c.nextReady(f.link); call != nil; call = c.nextReady(f.link) {
		c.send(nil, f.link, call, time.Now())
		clear(f.link.requests) // Replies are not matched by id.
		switch request := call.sent; {
		case request == nil: // Its deadline had passed.
		case call.isAcquire():
			f.acquire(request)
		case call.opcode == opCancel:
			if o := f.owners[call.acquireID]; o != nil {
				f.end(reply{opcode: replyStale}, o)
			}
			c.onReply(request, &reply{opcode: replyCanceled})
		default:
			c.onReply(request, f.release(call))
		}
	}
}

func (f *Fake) acquire(request *request) {
	call, o := request.call, &fakeOwner{request: request}
	if len(f.failures) > 0 {
		err := f.failures[0]
		if f.failures = f.failures[1:]; err != nil {
			f.Client.finish(call, err)
			return
		}
	}
	f.expireHolders(call.keys)
	f.owners[call.id] = o
	o.deadline = call.waitUntil
	o.timer = time.AfterFunc(time.Until(o.deadline), func() { f.locked(func() { f.expire(o) }) })
	switch f.advance(o); {
	case !f.isWaiting(o):
	case call.waitUntil.IsZero():
		f.end(reply{opcode: replyHeld}, o)
	default:
		f.reportPosition(o, -1)
	}
}

func (f *Fake) isWaiting(o *fakeOwner) bool { return f.owners[o.call.id] == o && o.token == 0 }

// reportPosition sends Queued if the owner has moved, and repeats that while it waits and watches.
func (f *Fake) reportPosition(o *fakeOwner, lastAhead int) {
	if !f.isWaiting(o) {
		return
	}
	key := o.call.keys[o.reserved]
	position := Position{Ahead: slices.Index(f.waiters[key], o)}
	if p := f.progress[key]; p.grants > 0 {
		position.EstimatedWait = time.Since(p.since) * time.Duration(position.Ahead+1) / time.Duration(p.grants)
		position.HasEstimate = true
	}
	if position.Ahead != lastAhead {
		f.Client.onReply(o.request, &reply{opcode: replyQueued, position: position})
	}
	if o.call.watchesPosition {
		time.AfterFunc(fakePositionInterval, func() { f.locked(func() { f.reportPosition(o, position.Ahead) }) })
	}
}

func (f *Fake) expire(o *fakeOwner) {
	if f.owners[o.call.id] == o && isDue(o.deadline, time.Now()) {
		f.end(reply{opcode: replyTimedOut}, o)
	}
}

// expireHolders does not wait for the timers, so that a test which sleeps for exactly the lease is
// deterministic.
func (f *Fake) expireHolders(keys []string) {
	for _, key := range keys {
		for _, o := range slices.Clone(f.holders[key]) {
			f.expire(o)
		}
	}
}

// advance queues an owner for its next key, or grants it if it has them all.
func (f *Fake) advance(o *fakeOwner) {
	if o.reserved < len(o.call.keys) {
		key := o.call.keys[o.reserved]
		if d := f.dismissals[key]; o.call.dismissible && time.Now().Before(d.until) {
			f.end(reply{opcode: replyDismissed, reason: d.reason}, o)
			return
		}
		f.waiters[key] = append(f.waiters[key], o)
		f.admit(key)
		return
	}
	queuedMS := uint32(time.Since(o.sentAt).Milliseconds())
	o.token, o.deadline = nextFakeToken(), time.Now().Add(o.call.lease)
	o.timer.Reset(o.call.lease)
	f.Client.onReply(o.request, &reply{opcode: replyAcquired, token: o.token, queuedMS: queuedMS})
}

func (f *Fake) admit(key string) {
	for len(f.waiters[key]) > 0 {
		head := f.waiters[key][0]
		objects := func(o *fakeOwner) bool {
			mode := o.call.modeOf(key)
			return !mode.shared && len(f.holders[key]) > mode.others
		}
		if objects(head) || slices.ContainsFunc(f.holders[key], objects) {
			if f.progress[key] == nil && !head.call.waitUntil.IsZero() {
				f.progress[key] = &fakeProgress{since: time.Now()}
			}
			return
		}
		if p := f.progress[key]; p != nil {
			p.grants++
		}
		f.holders[key], f.waiters[key] = append(f.holders[key], head), f.waiters[key][1:]
		head.reserved++
		f.advance(head)
	}
	if len(f.holders[key]) == 0 {
		delete(f.holders, key)
		delete(f.waiters, key)
		delete(f.progress, key)
	}
}

func (f *Fake) release(call *call) *reply {
	f.expireHolders(call.keys)
	var holders, dismissed []*fakeOwner
	for _, key := range call.keys {
		holders = append(holders, f.holders[key]...)
	}
	index := slices.IndexFunc(holders, func(o *fakeOwner) bool { return o.token == call.token })
	if index < 0 {
		return &reply{opcode: replyNotFound}
	}
	if !slices.Equal(holders[index].call.keys, call.keys) {
		return &reply{opcode: replyError, code: codeOtherKeys}
	}
	for position, key := range call.keys {
		switch d := call.dismissal; {
		case d.mask>>position&1 == 0:
		case d.reason == "":
			delete(f.dismissals, key)
		default:
			// A later dismissal never shortens an earlier one.
			duration := max(d.duration, time.Until(f.dismissals[key].until))
			f.dismissals[key] = fakeDismissal{time.Now().Add(duration), d.reason}
			dismissed = append(dismissed, f.waiters[key]...)
		}
	}
	dismissed = slices.DeleteFunc(dismissed, func(o *fakeOwner) bool { return !o.call.dismissible })
	f.end(reply{opcode: replyDismissed, reason: call.dismissal.reason}, append(dismissed, holders[index])...)
	return &reply{opcode: replyReleased}
}

// end removes owners, and only then admits others. Those that are still waiting get the reply.
func (f *Fake) end(r reply, owners ...*fakeOwner) {
	for _, o := range owners {
		delete(f.owners, o.call.id)
		o.timer.Stop()
		isOwner := func(other *fakeOwner) bool { return other == o }
		for _, key := range o.call.keys {
			f.holders[key] = slices.DeleteFunc(f.holders[key], isOwner)
			f.waiters[key] = slices.DeleteFunc(f.waiters[key], isOwner)
		}
		if o.token == 0 {
			r.keyIndex = byte(o.reserved)
			f.Client.onReply(o.request, &r)
		}
	}
	for _, o := range owners {
		for _, key := range o.call.keys {
			f.admit(key)
		}
	}
}

// nextFakeToken returns the Unix time in microseconds, or more if this process has issued that already.
func nextFakeToken() uint64 {
	// Unlike time.Now, this reads the real clock inside a synctest bubble.
	var now syscall.Timeval
	syscall.Gettimeofday(&now)
	for {
		last := lastFakeToken.Load()
		token := max(last+1, uint64(now.Sec)*1e6+uint64(now.Usec))
		if lastFakeToken.CompareAndSwap(last, token) {
			return token
		}
	}
}
