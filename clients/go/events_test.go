package ticketing

import (
	"log/slog"
	"runtime"
	"testing"
)

type writerFunc func()

func (f writerFunc) Write(bytes []byte) (int, error) {
	f()
	return len(bytes), nil
}

func TestBrokenLoggerAndHookDelayNoCall(t *testing.T) {
	entered, unblock, events := make(chan bool, 10), make(chan bool), 0
	logger := slog.New(slog.NewTextHandler(writerFunc(func() {
		entered <- true
		<-unblock
		panic("the logger failed")
	}), nil))
	client := NewFake(Config{Logger: logger, OnEvent: func(Event) {
		events++
		runtime.Goexit()
	}}).Client
	defer client.Close()
	<-entered
	hold(t, client).Release()
	close(unblock)
	client.hook.flush(t.Context())
	if events != 3 {
		t.Errorf("%d events, want Connected, AcquireEnded and LockEnded", events)
	}
}

func TestEventsBehindABlockedHookAreBounded(t *testing.T) {
	gate, ran, dropped := make(chan bool), 0, 0
	w := worker{onDrops: func(count int) { dropped += count }}
	w.submit(func() { <-gate; <-gate })
	gate <- true
	for range maxEvents + 3 {
		w.submit(func() { ran++ })
	}
	gate <- true
	w.flush(t.Context())
	if ran != maxEvents || dropped != 3 {
		t.Errorf("%d ran, %d dropped", ran, dropped)
	}
}
