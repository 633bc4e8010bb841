//go:build go1.25

package ticketing

import (
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"
)

// callbackStarts queues 1,000 waiters for a held key, and counts the callbacks that start at each of
// the first instants.
func callbackStarts(t *testing.T, instants int, callback func()) (times []time.Duration, counts []int) {
	client := NewFake(Config{}).Client
	_, err := client.Acquire(t.Context(), "k", long)
	wantError(t, err, nil)
	var mu sync.Mutex
	var waiters sync.WaitGroup
	began, options := time.Now(), long
	options.OnQueued = func(Position) {
		mu.Lock()
		if now := time.Since(began); !slices.Contains(times, now) {
			times, counts = append(times, now), append(counts, 0)
		}
		counts[len(counts)-1]++
		mu.Unlock()
		callback()
	}
	for range 1000 {
		waiters.Go(func() { client.Acquire(t.Context(), "k", options) })
	}
	time.Sleep(20 * time.Second)
	client.Close()
	waiters.Wait()
	return times[:instants], counts[:instants]
}

func wantBursts(t *testing.T, callback func(), wantMs []time.Duration, wantCounts []int) {
	times, counts := callbackStarts(t, len(wantMs), callback)
	for index := range times {
		times[index] /= time.Millisecond
	}
	if !slices.Equal(times, wantMs) || !slices.Equal(counts, wantCounts) {
		t.Errorf("%d callbacks started at %d ms; want %d at %d ms", counts, times, wantCounts, wantMs)
	}
}

func TestCallbacksThatOverlapGetLargerBursts(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		sleep := func() { time.Sleep(200 * time.Millisecond) }
		wantBursts(t, sleep, []time.Duration{0, 400, 800, 1200, 1600, 2000}, []int{8, 16, 32, 64, 128, 128})
	})
}

func TestCallbacksThatWaitForEachOtherStayFew(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		pool := make(chan struct{}, 1)
		usePool := func() {
			pool <- struct{}{}
			time.Sleep(10 * time.Millisecond)
			<-pool
		}
		wantBursts(t, usePool, []time.Duration{0, 160, 480, 640}, []int{8, 16, 8, 16})
	})
}

func TestStuckCallbacksAreJoinedByOneAtATime(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		block := func() { time.Sleep(time.Minute) }
		wantBursts(t, block, []time.Duration{0, 2000, 4000}, []int{8, 1, 1})
	})
}
