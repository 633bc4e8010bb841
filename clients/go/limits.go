package ticketing

import "time"

// Limits of the arguments of an acquire or a dismissal.
const (
	MaxWait        = 255 * time.Second
	MaxLease       = 250 * time.Second
	MaxKeyBytes    = 128
	MaxSetKeys     = 16
	MaxPermits     = 65_535
	MaxReasonBytes = 64
	MaxDismissal   = 60 * time.Second
)

// MaxPending limits a client's concurrent acquires and, separately, its releases and cancellations.
// Further calls fail with [ErrUnavailable] or [ErrUnconfirmed].
const MaxPending = 65_536

const (
	minTokenBytes   = 16
	maxFileBytes    = 4 << 20
	maxNameBytes    = 64
	maxAddressBytes = 259
	maxSeeds        = 16
	maxSlots        = 5
	// One per slot, and one for its predecessor's outstanding replies.
	maxDiscoveredLinks = 2 * maxSlots
	// The events that wait for a slow hook or logger.
	maxEvents = 16_384
	// A waiter with fewer than this many ahead is near the front.
	frontWaiters = 100
	// How many calls of OnQueued run at once.
	minBurstSize = 8
	maxBurstSize = 128

	// The server's default limits on unanswered requests per connection. Further requests wait in
	// the client.
	maxInFlight            = 32_768
	maxInFlightForReleases = maxInFlight + 4_096

	writeBatchBytes = 64 << 10
	smallBatchCalls = 25
	readBufferBytes = 32 << 10
	// A read this large suggests a backlog. It is less than the largest TLS record.
	floodBytes = 8 << 10
)

// clients/rust/src/sans_io/states.md explains these timeouts.
const (
	handshakeTimeout      = 10 * time.Second
	minReconnectPause     = 100 * time.Millisecond
	maxReconnectPause     = 3200 * time.Millisecond
	refusedPause          = maxReconnectPause
	pingInterval          = 500 * time.Millisecond
	defaultSilenceTimeout = 3 * time.Second

	minSweepInterval = 10 * time.Millisecond
	minRetryPause    = 10 * time.Millisecond
	maxAcquirePause  = 100 * time.Millisecond
	maxReleasePause  = 200 * time.Millisecond
	minSendWindow    = 250 * time.Millisecond
	replyGrace       = 250 * time.Millisecond
	oldLeaderGrace   = 250 * time.Millisecond
	trySendWindow    = 4500 * time.Millisecond
	tryTimeout       = 5 * time.Second
	releaseTimeout   = 5 * time.Second
)

const (
	// How long seeds may take to connect before advertised addresses are dialed too.
	seedGrace = 100 * time.Millisecond
	// How long a client without TLS awaits the hello before it checks whether the server uses TLS.
	tlsProbeDelay = 500 * time.Millisecond
	// A timer that fires minStall late shows that the process was stopped. The client then reads for
	// stallGrace before it judges deadlines.
	minStall   = 200 * time.Millisecond
	stallGrace = 50 * time.Millisecond
	// A deadline is postponed in these steps while the client is behind with reading or sending.
	catchUpInterval = 50 * time.Millisecond
	maxCatchUps     = 600
	// How long to wait for the rest of a backlog, which TCP may have to retransmit.
	floodTail = time.Second
	// The durations of a burst of callbacks: one that needs no pause, one after which the next may
	// be larger, and one after which its callbacks are stuck.
	minBurstPause = time.Millisecond
	quickBurst    = 125 * time.Millisecond
	maxBurst      = time.Second
	// How long Close waits for the hook and the logger.
	eventFlushTimeout = time.Second
)
