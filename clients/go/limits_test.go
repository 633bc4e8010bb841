package ticketing

import (
	"encoding/json"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"
)

func TestPendingCallsAndRequestsInFlightAreBounded(t *testing.T) {
	// This client has no goroutines, so the test decides when requests are sent.
	l, keys, now := newLink("server:1", true), []string{"k"}, time.Now()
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
	for _, options := range []Options{
		{Lease: -1}, {Lease: 30}, {Lease: MaxLease, Wait: -1}, {Lease: MaxLease, MinWork: -1},
		{Lease: MaxLease, Mode: Permits(-1)}, {Lease: MaxLease, Modes: map[string]Mode{"other": Shared()}},
	} {
		_, err := client.Acquire(t.Context(), "k", options)
		wantError(t, err, ErrInvalidArgument)
	}
}

func TestInvalidConfigs(t *testing.T) {
	local, identity := []string{"[::1]:1"}, strings.Repeat("ab", 32)
	var seeds []string
	for port := range maxSeeds + 1 {
		seeds = append(seeds, fmt.Sprint("localhost:", port+1))
	}
	for _, config := range []Config{
		{},
		{Connect: []string{"localhost:65536"}},
		{Identity: identity},
		{Connect: seeds, Identity: identity},
		{Connect: []string{"[::1]:1", "[::1]:2", "[::1]:1"}, Identity: identity},
		{Connect: local, Token: NewSecret(strings.Repeat("t", minTokenBytes-1))},
		{Connect: local, Name: strings.Repeat("n", maxNameBytes+1)},
		{Connect: local, Name: "café"},
		{Connect: local, SilenceTimeout: time.Second - 1},
		{Connect: local, SilenceTimeout: time.Hour + 1},
	} {
		_, err := New(config)
		wantError(t, err, ErrInvalidArgument)
	}
}

func TestInvalidConfigFiles(t *testing.T) {
	path := filepath.Join(t.TempDir(), "client.toml")
	for _, line := range []string{"tls_ca = ''", "token_file = ''", "identity = ''", "Resume = true", "[tls]"} {
		wantError(t, os.WriteFile(path, []byte("connect = ['localhost:1']\n"+line), 0o600), nil)
		_, err := LoadConfig(path)
		wantError(t, err, ErrInvalidArgument)
	}
}

func TestTokenIsNotPrinted(t *testing.T) {
	const token = "hunter2-hunter2-hunter2"
	config := Config{Connect: []string{"127.0.0.1:1"}, Token: NewSecret(token)}
	client, err := New(config)
	wantError(t, err, nil)
	client.Close()
	var out strings.Builder
	// Package fmt calls no methods on unexported fields.
	for _, value := range []any{config, &config, config.Token, struct{ config Config }{config}, client} {
		for _, verb := range []string{"%v", "%+v", "%#v", "%s", "%d", "%p"} {
			fmt.Fprintf(&out, verb, value)
		}
		wantError(t, json.NewEncoder(&out).Encode(value), nil)
		slog.New(slog.NewTextHandler(&out, nil)).Info("", "value", value)
		slog.New(slog.NewJSONHandler(&out, nil)).Info("", "value", value)
	}
	_, err = New(Config{Connect: []string{"tcp://shop:" + token + "@localhost:1"}})
	fmt.Fprint(&out, err)
	if strings.Contains(out.String(), token) {
		t.Error(out.String())
	}
}

func TestDiscoveredLinksAreBounded(t *testing.T) {
	client, seed := newClient(&Config{Connect: []string{"seed:1"}}), newLink("seed:1", true)
	defer client.Close()
	client.disconnect(nil) // so that no link dials
	client.links = []*link{seed}
	for port := range maxDiscoveredLinks + 1 {
		seed.topology.addresses = []string{fmt.Sprint("node:", port)}
		client.discover()
		client.links[len(client.links)-1].requests[1] = &request{}
	}
	if len(client.links) != 1+maxDiscoveredLinks {
		t.Errorf("%d links", len(client.links))
	}
	clear(client.links[1].requests)
	client.discover()
	if last := client.links[maxDiscoveredLinks].address; last != client.advertised[0] {
		t.Errorf("the newest link dials %s", last)
	}
}
