package ticketing

import (
	"context"
	"log/slog"
	"slices"
	"sync"
	"time"
)

// Event is an input of [Config.OnEvent]: [AcquireEnded], [LockEnded], [Connected] or [Disconnected].
type Event interface{ isEvent() }

// AcquireEnded is reported once for each acquire with valid arguments.
type AcquireEnded struct {
	Keys    []string      // in ascending order
	Outcome string        // see [Outcome]
	Wait    time.Duration // the duration of the call
}

// LockEnded is reported once for each ticket, when its release has ended or it is detached.
type LockEnded struct {
	Keys    []string      // in ascending order
	Outcome string        // released, lost, unconfirmed or detached
	Hold    time.Duration // from the end of the acquire until the start of the release
}

// Connected means that a connection is ready for requests.
type Connected struct{ Address string }

// Disconnected means that a connection ended, or that an attempt to connect failed. Repeated failures
// are reported once.
type Disconnected struct {
	Address string
	Cause   error
}

func (AcquireEnded) isEvent() {}
func (LockEnded) isEvent()    {}
func (Connected) isEvent()    {}
func (Disconnected) isEvent() {}

func (c *Client) emit(event Event) {
	if c.config.OnEvent != nil {
		c.hook.submit(func() { c.config.OnEvent(event) })
	}
}

func (c *Client) reportAcquire(keys []string, err error, calledAt time.Time) {
	if c.config.OnEvent != nil {
		c.emit(AcquireEnded{slices.Clone(keys), Outcome(err), time.Since(calledAt)})
	}
}

func (c *Client) log(level slog.Level, message string, fields ...any) {
	c.logs.submit(func() { c.config.logger().Log(context.Background(), level, "ticketing: "+message, fields...) })
}

// worker runs the application's code in order, on a goroutine that exists only while it is needed.
type worker struct {
	onPanic func(value any)
	onDrops func(count int)

	mu      sync.Mutex
	jobs    []func()
	dropped int
	drained chan struct{} // nil while there is no goroutine
}

func (w *worker) submit(job func()) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if len(w.jobs) >= maxEvents {
		if w.dropped++; w.dropped > 1 {
			return
		}
		job = w.reportDrops
	}
	w.jobs = append(w.jobs, job)
	if w.drained == nil {
		w.drained = make(chan struct{})
		go w.run()
	}
}

func (w *worker) reportDrops() {
	w.mu.Lock()
	count := w.dropped
	w.dropped = 0
	w.mu.Unlock()
	w.onDrops(count)
}

func (w *worker) run() {
	job := w.next()
	defer func() {
		if job != nil { // It panicked, or called runtime.Goexit as t.Fatal does.
			w.onPanic(recover())
			go w.run()
		}
	}()
	for ; job != nil; job = w.next() {
		job()
	}
}

// next returns nil if the goroutine must exit.
func (w *worker) next() (job func()) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if len(w.jobs) == 0 {
		close(w.drained)
		w.jobs, w.drained = nil, nil
		return nil
	}
	job, w.jobs = w.jobs[0], w.jobs[1:]
	return job
}

func (w *worker) flush(ctx context.Context) {
	w.mu.Lock()
	drained := w.drained
	w.mu.Unlock()
	if drained != nil {
		select {
		case <-drained:
		case <-ctx.Done():
		}
	}
}
