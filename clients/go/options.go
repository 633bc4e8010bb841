package ticketing

import (
	"slices"
	"strings"
	"time"
	"unicode/utf8"
)

// Options are the parameters of an acquire. Only Lease is required.
type Options struct {
	// Lease is how long the lock may be held, counted from the grant: up to [MaxLease], rounded up
	// to whole seconds. It cannot be renewed.
	Lease time.Duration
	// Wait is the longest time in the queue, up to [MaxWait]. Zero tries once without queueing.
	Wait time.Duration
	// MinWork is the time that the work needs. A grant with less of its lease left is released, and
	// the acquire fails with [ErrLeaseTooShort].
	MinWork time.Duration
	// OnQueued receives the approximate number of waiters ahead when the acquire joins the queue,
	// and again after a resume. It runs on the caller's goroutine.
	OnQueued func(ahead int)
}

func (o *Options) roundedLease() time.Duration {
	return (o.Lease + time.Second - 1).Truncate(time.Second)
}

func (o *Options) validate() error {
	switch {
	case o.Lease <= 0 || o.Lease > MaxLease:
		return wrap(ErrInvalidArgument, "Lease of %v: must be 1s to %v", o.Lease, MaxLease)
	case o.Wait < 0 || o.Wait > MaxWait:
		return wrap(ErrInvalidArgument, "Wait of %v: must be 0 to %v", o.Wait, MaxWait)
	case o.MinWork < 0 || o.MinWork > o.roundedLease():
		return wrap(ErrInvalidArgument, "MinWork of %v: must be 0 to the lease", o.MinWork)
	}
	return nil
}

func validateKeys(keys []string) error {
	if len(keys) == 0 || len(keys) > MaxSetKeys {
		return wrap(ErrInvalidArgument, "%d keys: must be 1 to %d", len(keys), MaxSetKeys)
	}
	for i, key := range keys {
		switch {
		case key == "" || len(key) > MaxKeyBytes:
			return wrap(ErrInvalidArgument, "key of %d bytes: must be 1 to %d", len(key), MaxKeyBytes)
		case !utf8.ValidString(key) || strings.ContainsAny(key, " \n\r"):
			return wrap(ErrInvalidArgument, "key %q: must be UTF-8 without space, LF or CR", key)
		case slices.Contains(keys[:i], key):
			return wrap(ErrInvalidArgument, "key %q is listed twice", key)
		}
	}
	return nil
}
