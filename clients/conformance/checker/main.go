// Command checker tests a history for linearizability against a model of a fenced lock, and prints
// Porcupine's verdict: Ok, Illegal, or Unknown after a timeout.
//
// Each line of the history file is a successful acquire and its release, with times in nanoseconds:
//
//	KEY MODE TOKEN OUTCOME LEASE ACQUIRE_CALL ACQUIRE_RETURN RELEASE_CALL RELEASE_RETURN
//
// MODE is exclusive, shared or a number of permits. OUTCOME is released, not_current or unconfirmed.
// Failed acquires are left out, because their callers never act as holders.
package main

import (
	"cmp"
	"fmt"
	"log"
	"math"
	"os"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/anishathalye/porcupine"
)

// lock is the state of one key. Porcupine requires that a step leaves its input unchanged.
type lock struct {
	token   uint64 // of the latest grant
	holders []*acquire
}

type acquire struct {
	token      uint64
	previous   uint64 // the key's next lower token in the history
	maxHolders int
	returnedAt int64
	expiresAt  int64 // the earliest time at which the lease can end
}

type release struct {
	token     uint64
	confirmed bool
}

func (l lock) without(ended func(*acquire) bool) lock {
	return lock{l.token, slices.DeleteFunc(slices.Clone(l.holders), ended)}
}

func (l lock) isOverfull() bool {
	return slices.ContainsFunc(l.holders, func(h *acquire) bool { return len(l.holders) > h.maxHolders })
}

func step(state, operation, _ any) (bool, any) {
	current := state.(lock)
	switch op := operation.(type) {
	case *acquire:
		next := lock{op.token, append(slices.Clone(current.holders), op)}
		if next.isOverfull() {
			next = next.without(func(h *acquire) bool { return h != op && op.returnedAt >= h.expiresAt })
		}
		// Tokens rise, so an order that skips one would fail later. Rejecting it now shortens the search.
		return !next.isOverfull() && op.token > current.token && op.previous == current.token, next
	case release:
		// Even not_current may have freed the lock, in an attempt whose reply was lost.
		next := current.without(func(h *acquire) bool { return h.token == op.token })
		return len(next.holders) < len(current.holders) || !op.confirmed, next
	}
	panic("unknown operation")
}

func equal(a, b any) bool {
	return a.(lock).token == b.(lock).token && slices.Equal(a.(lock).holders, b.(lock).holders)
}

func parseMode(mode string) (maxHolders int, err error) {
	switch mode {
	case "exclusive":
		return 1, nil
	case "shared":
		return math.MaxInt, nil
	}
	return strconv.Atoi(mode)
}

// parse returns the operations of each key.
func parse(text string) (map[string][]porcupine.Operation, error) {
	histories := map[string][]porcupine.Operation{}
	grants := map[string][]*acquire{}
	for _, line := range strings.Split(strings.TrimSpace(text), "\n") {
		var (
			key, mode, outcome string
			token              uint64
			lease              int64
			a, r               porcupine.Operation
		)
		_, err := fmt.Sscan(line, &key, &mode, &token, &outcome, &lease, &a.Call, &a.Return, &r.Call, &r.Return)
		maxHolders, modeErr := parseMode(mode)
		if err := cmp.Or(err, modeErr); err != nil {
			return nil, fmt.Errorf("line %q: %w", line, err)
		}
		grant := &acquire{token: token, maxHolders: maxHolders, returnedAt: a.Return, expiresAt: a.Call + lease}
		a.Input, grants[key] = grant, append(grants[key], grant)
		r.Input = release{token, outcome == "released"}
		if outcome == "unconfirmed" {
			// The release may still take effect after its caller has given up.
			r.Return += lease
		}
		histories[key] = append(histories[key], a, r)
	}
	for _, list := range grants {
		slices.SortFunc(list, func(a, b *acquire) int { return cmp.Compare(a.token, b.token) })
		for i, grant := range list[1:] {
			grant.previous = list[i].token
		}
	}
	return histories, nil
}

func main() {
	if len(os.Args) != 2 {
		log.Fatal("usage: checker HISTORY_FILE")
	}
	text, err := os.ReadFile(os.Args[1])
	if err != nil {
		log.Fatal(err)
	}
	histories, err := parse(string(text))
	if err != nil {
		log.Fatal(err)
	}
	model := porcupine.Model{Init: func() any { return lock{} }, Step: step, Equal: equal}
	verdict := porcupine.Ok
	for _, history := range histories {
		if verdict = porcupine.CheckOperationsTimeout(model, history, time.Minute); verdict != porcupine.Ok {
			break
		}
	}
	fmt.Println(verdict)
}
