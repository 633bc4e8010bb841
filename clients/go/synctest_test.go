//go:build go1.25

package ticketing

import (
	"context"
	"testing"
	"testing/synctest"
	"time"
)

func TestFakeFollowsTheBubblesClock(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		client := NewFake(Config{}).Client
		defer client.Close()
		wantError(t, client.WithLock(t.Context(), []string{"k"}, long, func(ctx context.Context, _ *Ticket) error {
			_, err := client.Acquire(ctx, "k", long)
			wantError(t, err, ErrTimedOut)
			<-ctx.Done()
			return nil
		}), ErrLockLost)
	})
}

func TestFakeTokensIgnoreTheBubblesClock(t *testing.T) {
	fence := uint64(time.Now().UnixMicro()) - 1
	for range 2 {
		synctest.Test(t, func(t *testing.T) {
			client := NewFake(Config{}).Client
			defer client.Close()
			ticket, err := client.Acquire(t.Context(), "k", long)
			wantError(t, err, nil)
			if ticket.Token() <= fence {
				t.Errorf("token %d does not pass the fence %d", ticket.Token(), fence)
			}
			fence = ticket.Token()
		})
	}
}

func TestRealClientIsRejectedInABubble(t *testing.T) {
	outside := connect(t)
	synctest.Test(t, func(t *testing.T) {
		_, err := New(Config{Connect: []string{"127.0.0.1:1"}})
		wantError(t, err, ErrInvalidArgument)
		_, err = outside.Acquire(t.Context(), "k", Options{Lease: time.Second})
		wantError(t, err, ErrInvalidArgument)
	})
}
