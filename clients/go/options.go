package ticketing

import (
	"slices"
	"strings"
	"time"
	"unicode"
	"unicode/utf8"
)

// Options are the parameters of an acquire. Only Lease is required.
type Options struct {
	// Lease is how long the lock may be held, counted from the grant: 1 s to [MaxLease], rounded up
	// to whole seconds. It cannot be renewed.
	Lease time.Duration
	// Wait is the longest time in the queue, up to [MaxWait]. Zero tries once without queueing.
	Wait time.Duration
	// MinWork is the time that the work needs. A grant with less of its lease left is released, and
	// the acquire fails with [ErrLeaseTooShort].
	MinWork time.Duration
	// Mode applies to the keys that Modes does not list. The default is [Exclusive].
	Mode Mode
	// Modes gives keys of a set their own mode.
	Modes map[string]Mode
	// Dismissible lets a holder end the wait with a [DismissedError].
	Dismissible bool
	// OnQueued receives the position when the acquire joins the queue or resumes, and then at most
	// once a second as it changes. It runs on the caller's goroutine, and a slow one skips positions.
	// It receives only the newest position, and does not start once the acquire has ended.
	OnQueued func(Position)
}

// Position is a waiter's position in the queue of the key that it waits for now.
type Position struct {
	Ahead int // the number of waiters ahead
	// EstimatedWait follows from the key's recent grant rate. It is zero unless HasEstimate.
	EstimatedWait time.Duration
	// HasEstimate is false until the leader has granted the key to a waiter.
	HasEstimate bool
}

// Mode limits the number of a key's holders. The zero value is [Exclusive].
type Mode struct {
	shared bool
	others int // the holders allowed besides this one, unless shared
}

// Exclusive allows no other holder.
func Exclusive() Mode { return Mode{} }

// Shared allows any number of holders. They have different tokens, so they need two fences; see the
// fencing guide.
func Shared() Mode { return Mode{shared: true} }

// Permits allows count holders, 1 to [MaxPermits]. Permits cannot be fenced, so a holder that outlives
// its lease makes it one more.
func Permits(count int) Mode { return Mode{others: count - 1} }

// modes returns the mode of each key, or nil if the options need neither modes nor flags.
func (o *Options) modes(keys []string) (modes []Mode) {
	if o.Mode == Exclusive() && len(o.Modes) == 0 && !o.Dismissible && o.OnQueued == nil {
		return nil
	}
	for _, key := range keys {
		mode, isListed := o.Modes[key]
		if !isListed {
			mode = o.Mode
		}
		modes = append(modes, mode)
	}
	return modes
}

func (o *Options) validateModes(keys []string) error {
	for key := range o.Modes {
		if !slices.Contains(keys, key) {
			return wrap(ErrInvalidArgument, "Modes lists %q, which is not among the keys", key)
		}
	}
	for _, mode := range o.modes(keys) {
		if mode.others < 0 || mode.others >= MaxPermits {
			return wrap(ErrInvalidArgument, "%d permits: must be 1 to %d", mode.others+1, MaxPermits)
		}
	}
	return nil
}

func (o *Options) roundedLease() time.Duration {
	return (o.Lease + time.Second - 1).Truncate(time.Second)
}

func (o *Options) validate() error {
	switch {
	case o.Lease < time.Second || o.Lease > MaxLease: // "Lease: 30" means 30 ns.
		return wrap(ErrInvalidArgument, "Lease of %v: must be 1s to %v, such as 30*time.Second", o.Lease, MaxLease)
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

func isValidReason(reason string) bool {
	isText := utf8.ValidString(reason) && !strings.ContainsFunc(reason, unicode.IsControl)
	return isText && reason != "" && len(reason) <= MaxReasonBytes
}
