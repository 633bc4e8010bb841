package ticketing

// These tests cover behavior that is specific to Go. The rest is in clients/conformance.

import (
	"context"
	"errors"
	"math/rand/v2"
	"net"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"go.uber.org/goleak"
)

// The lease exceeds the wait, so a leaked grant fails the test.
var long = Options{Lease: 200 * time.Second, Wait: 30 * time.Second}

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

func connect(t *testing.T) *Client {
	t.Helper()
	client, err := Open(os.Getenv("TEST_CLIENT_CONFIG"))
	if err != nil {
		t.Fatalf("run these tests with `make test-clients CLIENT=go`: %v", err)
	}
	t.Cleanup(func() { client.Close() })
	wantError(t, client.Ready(t.Context()), nil)
	return client
}

// connectToSilentServer returns a client whose connections are stuck in the handshake.
func connectToSilentServer(t *testing.T) *Client {
	t.Helper()
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	wantError(t, err, nil)
	t.Cleanup(func() { listener.Close() })
	client, err := New(Config{Connect: []string{listener.Addr().String()}})
	wantError(t, err, nil)
	t.Cleanup(func() { client.Close() })
	return client
}

// hold acquires the key that is named after the test.
func hold(t *testing.T, client *Client) *Ticket {
	t.Helper()
	ticket, err := client.Acquire(t.Context(), t.Name(), long)
	wantError(t, err, nil)
	t.Cleanup(func() { ticket.Release() })
	return ticket
}

func wantError(t *testing.T, got, want error) {
	t.Helper()
	if !errors.Is(got, want) {
		t.Fatalf("got error %v, want %v", got, want)
	}
}

func whenQueued(action func()) Options {
	options := long
	options.OnQueued = func(Position) { action() }
	return options
}

func TestReleaseSucceedsAfterTheContextIsCanceled(t *testing.T) {
	ctx, cancel := context.WithCancel(t.Context())
	ticket, err := connect(t).Acquire(ctx, t.Name(), long)
	wantError(t, err, nil)
	cancel()
	for range 2 {
		if outcome, err := ticket.Release(); outcome != Released {
			t.Fatalf("got %q, %v", outcome, err)
		}
	}
}

func TestCancellationDoesNotLookLikeContention(t *testing.T) {
	client := connect(t)
	hold(t, client)
	canceled, cancel := context.WithCancel(t.Context())
	_, errCanceled := client.Acquire(canceled, t.Name(), whenQueued(cancel))
	expiring, cancel := context.WithTimeout(t.Context(), 20*time.Millisecond)
	defer cancel()
	_, errExpired := client.Acquire(expiring, t.Name(), long)
	_, errHeld := client.Acquire(t.Context(), t.Name(), Options{Lease: time.Second})

	kinds := []error{context.Canceled, context.DeadlineExceeded, ErrNotAcquired, ErrIndeterminate}
	for i, err := range []error{errCanceled, errExpired, errHeld} {
		for j, kind := range kinds {
			if errors.Is(err, kind) != (i == j) {
				t.Errorf("errors.Is(%v, %v) = %v", err, kind, i != j)
			}
		}
	}
}

func TestTicketContextEnds(t *testing.T) {
	ticket := hold(t, connect(t))
	margin := long.Lease - 50*time.Millisecond
	ending, cancel := ticket.Context(t.Context(), margin)
	defer cancel()
	if deadline, _ := ending.Deadline(); ticket.ValidUntil().Sub(deadline) != margin {
		t.Errorf("deadline %v, lease until %v", deadline, ticket.ValidUntil())
	}
	<-ending.Done()
	wantError(t, context.Cause(ending), ErrLeaseEnding)

	before, cancel := ticket.Context(t.Context(), 0)
	defer cancel()
	wantError(t, before.Err(), nil)
	ticket.Release()
	after, cancel := ticket.Context(t.Context(), 0)
	defer cancel()
	wantError(t, context.Cause(before), ErrReleased)
	wantError(t, context.Cause(after), ErrReleased)
}

func TestCloseReleasesAGrantThatWasNotTaken(t *testing.T) {
	client, other := connect(t), connect(t)
	held := hold(t, other)
	isGranted := func() bool {
		client.mu.Lock()
		defer client.mu.Unlock()
		return len(client.untaken) == 1
	}
	// The caller cannot take its grant while it is inside the callback.
	_, err := client.Acquire(t.Context(), t.Name(), whenQueued(func() {
		held.Release()
		for !isGranted() {
			time.Sleep(time.Millisecond)
		}
		client.Close()
	}))
	wantError(t, err, ErrClosed)
	hold(t, other)
}

func TestPanicInOnQueuedLeavesTheQueue(t *testing.T) {
	client := connect(t)
	held := hold(t, client)
	defer func() {
		if recover() == nil {
			t.Error("the panic did not reach the caller")
		}
		held.Release()
		hold(t, client)
	}()
	client.Acquire(t.Context(), t.Name(), whenQueued(func() { panic("callback failed") }))
}

func TestBlockedOnQueuedDeniesNoWaiterItsTurn(t *testing.T) {
	const waiters = minBurstSize + 1
	client := connect(t)
	hold(t, client)
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	blocked := make(chan struct{})
	options := long
	options.OnQueued = func(Position) {
		blocked <- struct{}{}
		<-ctx.Done()
	}
	for range waiters {
		go client.Acquire(ctx, t.Name(), options)
	}
	for range waiters {
		<-blocked
	}
}

func TestCloseInterruptsTheHandshake(t *testing.T) {
	defer goleak.VerifyNone(t)
	client := connectToSilentServer(t)
	ctx, cancel := context.WithTimeout(t.Context(), 50*time.Millisecond)
	defer cancel()
	wantError(t, client.Ready(ctx), context.DeadlineExceeded)
	client.Close()
	wantError(t, client.Ready(t.Context()), ErrClosed)
}

// This test gives the race detector concurrent grants, cancellations and releases.
func TestRandomCancellationsLeakNoLock(t *testing.T) {
	client := connect(t)
	var workers sync.WaitGroup
	var holders, grants, cancellations atomic.Int32
	attempt := func() {
		ctx, cancel := context.WithTimeout(t.Context(), time.Microsecond<<rand.N(20))
		defer cancel()
		ticket, err := client.Acquire(ctx, t.Name(), whenQueued(func() {}))
		if err != nil {
			cancellations.Add(1)
			if !errors.Is(err, context.DeadlineExceeded) {
				t.Error(err)
			}
			return
		}
		grants.Add(1)
		if holders.Add(1) != 1 {
			t.Error("two holders")
		}
		time.Sleep(time.Microsecond)
		holders.Add(-1)
		go ticket.Release()
		if outcome, err := ticket.Release(); outcome != Released {
			t.Errorf("got %q, %v", outcome, err)
		}
	}
	for range 16 {
		workers.Add(1)
		go func() {
			defer workers.Done()
			for range 100 {
				attempt()
			}
		}()
	}
	workers.Wait()
	if grants.Load() == 0 || cancellations.Load() == 0 {
		t.Errorf("%d grants, %d cancellations", grants.Load(), cancellations.Load())
	}
	hold(t, client)
}

func TestReleasedTicketHasNoTimeLeft(t *testing.T) {
	ticket := hold(t, connect(t))
	before := ticket.TimeLeft()
	ticket.Release()
	if after := ticket.TimeLeft(); before == 0 || after != 0 {
		t.Fatalf("%v left before the release, and %v after it", before, after)
	}
}

func TestClientKnowsItsDomainOnceConnected(t *testing.T) {
	client := connect(t)
	if got, want := client.Domain(), hold(t, client).Domain(); got != want {
		t.Errorf("got %q, want %q", got, want)
	}
	if got := connectToSilentServer(t).Domain(); got != "" {
		t.Errorf("got %q without a connection", got)
	}
}

func TestDeadlineCarriesTheConnectionError(t *testing.T) {
	client := connectToSilentServer(t)
	ctx, cancel := context.WithTimeout(t.Context(), 20*time.Millisecond)
	defer cancel()
	_, err := client.Acquire(ctx, "k", long)
	wantError(t, err, context.DeadlineExceeded)
	if !strings.Contains(err.Error(), client.config.Connect[0]) {
		t.Error(err)
	}
}

func TestWithLockReleasesAfterAPanicButNotAfterDetach(t *testing.T) {
	client, keys, token := connect(t), []string{t.Name()}, uint64(0)
	func() {
		defer func() { recover() }()
		client.WithLock(t.Context(), keys, long, func(context.Context, *Ticket) error { panic("the work failed") })
		t.Error("the panic did not reach the caller")
	}()
	wantError(t, client.WithLock(t.Context(), keys, long, func(_ context.Context, ticket *Ticket) (err error) {
		defer ticket.Release()
		token, err = ticket.Detach()
		return err
	}), nil)
	if outcome, err := client.Release(keys, token); outcome != Released {
		t.Errorf("got %q, %v", outcome, err)
	}
}

func TestUnknownKeyIsShownUnlessItCouldBeAToken(t *testing.T) {
	path := t.TempDir() + "/client.toml"
	for key, isShown := range map[string]bool{"conect": true, "the-secret-token": false} {
		wantError(t, os.WriteFile(path, []byte(key+" = 1"), 0o600), nil)
		_, err := LoadConfig(path)
		wantError(t, err, ErrInvalidArgument)
		if strings.Contains(err.Error(), key) != isShown {
			t.Error(err)
		}
	}
}

func TestDetachFailsAfterARelease(t *testing.T) {
	ticket := hold(t, connect(t))
	ticket.Release()
	_, err := ticket.Detach()
	wantError(t, err, ErrInvalidArgument)
}

func TestDismissalOfNanosecondsIsRejected(t *testing.T) {
	client := NewFake(Config{}).Client
	defer client.Close()
	for _, duration := range []time.Duration{30, -time.Second} {
		ticket, err := client.Acquire(t.Context(), "k", Options{Lease: time.Minute})
		wantError(t, err, nil)
		_, err = ticket.ReleaseAndDismissFor(duration, "sold out")
		wantError(t, err, ErrInvalidArgument)
	}
}
