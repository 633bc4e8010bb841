package ticketing

import "time"

// bursts limits how many callbacks run at once, and pauses them. clients/rust/src/sans_io/states.md
// has the rules.
type bursts struct {
	running map[*call]struct{} // the latest burst's callbacks that have not returned
	stuck   map[*call]struct{} // those of earlier bursts
	size    int
	room    int  // how many more may join the latest burst
	wasFull bool // the latest burst ran out of room before a callback returned

	lastStartAt time.Time
	pausedUntil time.Time
	baseline    time.Duration // of the latest burst with the smallest size
}

func newBursts() bursts {
	return bursts{running: map[*call]struct{}{}, stuck: map[*call]struct{}{}, size: minBurstSize}
}

// nextStart returns when a callback may start, unless one returns before then.
func (b *bursts) nextStart(now time.Time) time.Time {
	if len(b.running) > 0 && b.room == 0 {
		if stuckAt := b.lastStartAt.Add(maxBurst); now.Before(stuckAt) {
			return stuckAt
		}
		b.endBurst(now)
	}
	return b.pausedUntil
}

func (b *bursts) start(call *call, now time.Time) {
	if len(b.running) == 0 {
		b.room = max(1, b.size-len(b.stuck))
	}
	b.room--
	b.running[call], b.wasFull, b.lastStartAt = struct{}{}, b.room == 0, now
}

func (b *bursts) end(call *call, now time.Time) {
	if _, isStuck := b.stuck[call]; isStuck {
		delete(b.stuck, call)
		b.pausedUntil = now.Add(maxBurst)
		return
	}
	delete(b.running, call)
	b.room = 0
	if len(b.running) == 0 {
		b.endBurst(now)
	}
}

func (b *bursts) endBurst(now time.Time) {
	for call := range b.running {
		b.stuck[call] = struct{}{}
		delete(b.running, call)
	}
	took := now.Sub(b.lastStartAt)
	if pauseEnd := now.Add(min(took, maxBurst)); took >= minBurstPause && pauseEnd.After(b.pausedUntil) {
		b.pausedUntil = pauseEnd
	}
	if b.size == minBurstSize {
		b.baseline = took
	}
	if b.wasFull && took < min(max(quickBurst, b.baseline*3/2), maxBurst/2) {
		b.size = min(2*b.size, maxBurstSize)
	} else {
		b.size = max(b.size/2, minBurstSize)
	}
}
