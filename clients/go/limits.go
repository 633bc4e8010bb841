package ticketing

import "time"

// Limits of the arguments of an acquire.
const (
	MaxWait     = 255 * time.Second
	MaxLease    = 250 * time.Second
	MaxKeyBytes = 128
	MaxSetKeys  = 16
)

// MaxPending limits a client's concurrent acquires and, separately, its releases and cancellations.
// Further calls fail with [ErrUnavailable] or [ErrUnconfirmed].
const MaxPending = 65_536

const (
	minTokenBytes = 16
	maxNameBytes  = 64

	// The server's default limits on unanswered requests per connection. Further requests wait in
	// the client.
	maxInFlight            = 32_768
	maxInFlightForReleases = maxInFlight + 4_096

	writeBatchBytes = 64 << 10
	readBufferBytes = 32 << 10
)

// clients/rust/src/sans_io/states.md explains these timeouts.
const (
	handshakeTimeout      = 10 * time.Second
	minReconnectPause     = 100 * time.Millisecond
	maxReconnectPause     = 3200 * time.Millisecond
	refusedPause          = 30 * time.Second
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
