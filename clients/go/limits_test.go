package ticketing

import (
	"fmt"
	"strings"
	"testing"
	"time"
)

func TestPendingCallsAndRequestsInFlightAreBounded(t *testing.T) {
	// This client has no goroutines, so the test decides when requests are sent.
	l, keys, now := newLink(0, "server:1"), []string{"k"}, time.Now()
	l.up = true
	client := &Client{config: &Config{}, links: []*link{l}, calls: map[*call]struct{}{}}
	wantInFlight := func(want int) {
		t.Helper()
		for call := client.nextReady(l); call != nil; call = client.nextReady(l) {
			client.send(nil, l, call, now)
		}
		if len(l.requests) != want {
			t.Errorf("%d requests in flight, want %d", len(l.requests), want)
		}
	}
	for range MaxPending {
		client.startAcquire(&call{opcode: opAcquire, keys: keys})
	}
	wantError(t, client.startAcquire(newAcquire(keys, &long)), ErrUnavailable)
	wantInFlight(maxInFlight)
	for range MaxPending {
		client.start(&call{opcode: opRelease, keys: keys}, nil)
	}
	wantError(t, client.startRelease(keys, 1).err, ErrUnconfirmed)
	wantInFlight(maxInFlightForReleases)
	if len(client.calls) != 2*MaxPending {
		t.Errorf("%d calls were accepted", len(client.calls))
	}
}

func TestInvalidArguments(t *testing.T) {
	client := connectToSilentServer(t)
	for _, keys := range [][]string{nil, {"a\n"}, {"a\r"}, {"\xff"}} {
		_, err := client.AcquireSet(t.Context(), keys, long)
		wantError(t, err, ErrInvalidArgument)
	}
	for _, options := range []Options{{Lease: -1}, {Lease: 1, Wait: -1}, {Lease: 1, MinWork: -1}} {
		_, err := client.Acquire(t.Context(), "k", options)
		wantError(t, err, ErrInvalidArgument)
	}
}

func TestInvalidConfigs(t *testing.T) {
	local, identity := []string{"[::1]:1"}, strings.Repeat("ab", 32)
	for _, config := range []Config{
		{},
		{Addresses: []string{"localhost:65536"}},
		{Addresses: local, Identity: identity},
		{Addresses: []string{"[::1]:1", "[::1]:2", "[::1]:1"}, Identity: identity},
		{Addresses: local, Token: Secret(strings.Repeat("t", minTokenBytes-1))},
		{Addresses: local, Name: strings.Repeat("n", maxNameBytes+1)},
		{Addresses: local, Name: "café"},
		{Addresses: local, SilenceTimeout: time.Second - 1},
		{Addresses: local, SilenceTimeout: time.Hour + 1},
	} {
		_, err := New(config)
		wantError(t, err, ErrInvalidArgument)
	}
}

func TestTokenIsNotPrinted(t *testing.T) {
	if text := fmt.Sprintf("%v %+[1]v %#[1]v", Config{Token: "hunter2"}); strings.Contains(text, "hunter2") {
		t.Error(text)
	}
}
