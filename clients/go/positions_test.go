//go:build go1.25

package ticketing

import (
	"context"
	"testing"
	"testing/synctest"
	"time"
)

func TestNoCallbackStartsUntilABurstHasEndedAndPaused(t *testing.T) {
	for callback, want := range map[time.Duration]time.Duration{
		0:                      10 * time.Millisecond,
		100 * time.Millisecond: 200 * time.Millisecond,
		10 * time.Second:       2 * maxPositionBurst,
	} {
		synctest.Test(t, func(t *testing.T) {
			client := NewFake(Config{}).Client
			defer client.Close()
			_, err := client.Acquire(t.Context(), "k", long)
			wantError(t, err, nil)
			began, slow, late := time.Now(), long, long
			slow.OnQueued = func(Position) { time.Sleep(callback) }
			for range 3 {
				go client.Acquire(t.Context(), "k", slow)
			}
			time.Sleep(10 * time.Millisecond)
			ctx, cancel := context.WithCancel(t.Context())
			late.OnQueued = func(Position) { cancel() }
			_, err = client.Acquire(ctx, "k", late)
			wantError(t, err, context.Canceled)
			if got := time.Since(began); got != want {
				t.Errorf("after callbacks of %v, the next ran at %v; want %v", callback, got, want)
			}
			time.Sleep(callback)
		})
	}
}
