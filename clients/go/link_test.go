package ticketing

import (
	"context"
	"net"
	"runtime"
	"testing"
	"time"
)

// countingConn reports each write, without blocking the writer.
type countingConn struct {
	net.Conn
	writes chan struct{}
}

func (c countingConn) Write(bytes []byte) (int, error) {
	c.writes <- struct{}{}
	return len(bytes), nil
}

func TestRunnableCallersShareWrites(t *testing.T) {
	const callers = 64
	// On one thread, the order of the goroutines does not depend on the machine's load.
	defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(1))
	l, conn := newLink("server:1", true), countingConn{writes: make(chan struct{}, 2*callers)}
	l.up = true
	client := &Client{config: &Config{}, links: []*link{l}, calls: map[*call]struct{}{}}
	ctx, stop := context.WithCancel(t.Context())
	defer stop()
	go client.writeLoop(ctx, l, conn)
	<-conn.writes // Hello
	for range callers {
		go client.startAcquire(&call{opcode: opAcquire, keys: []string{"k"}})
	}
	for sent := 0; sent < callers; runtime.Gosched() {
		client.mu.Lock()
		sent = len(l.requests)
		client.mu.Unlock()
	}
	if writes := len(conn.writes); writes > callers/4 {
		t.Errorf("%d requests took %d writes", callers, writes)
	}
}

func TestDeadlinesWaitForAClientThatIsBehind(t *testing.T) {
	client, l := newClient(&Config{}), newLink("server:1", true)
	client.links, l.up = []*link{l}, true
	client.mu.Lock()
	defer client.mu.Unlock()
	defer client.sweeper.Stop()
	call := newRelease([]string{"k"}, 1)
	client.start(call, nil)
	now := call.sendBy.Add(time.Second)
	client.checkTimer(call, now)
	client.send(nil, l, call, now)
	l.receiving.Store(true)
	for range maxCatchUps {
		if call.stage != stageSent {
			t.Fatalf("the call ended after %d steps: %v", call.catchUps, call.err)
		}
		l.checkBacklog(call.wakeAt)
		client.checkTimer(call, call.wakeAt)
	}
	wantError(t, call.err, ErrUnconfirmed)
}
