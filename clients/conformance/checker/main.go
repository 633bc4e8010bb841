// Command checker tests a history for linearizability against a model of a fenced lock, and prints
// Porcupine's verdict: Ok, Illegal, or Unknown after a timeout.
//
// Each line of the history file is a successful acquire and its release, with times in nanoseconds:
//
//	KEY TOKEN OUTCOME LEASE ACQUIRE_CALL ACQUIRE_RETURN RELEASE_CALL RELEASE_RETURN
//
// OUTCOME is released, not_current or unconfirmed. Failed acquires are left out, because their
// callers never act as holders.
package main

import (
	"fmt"
	"log"
	"os"
	"strings"
	"time"

	"github.com/anishathalye/porcupine"
)

// lock is the state of one key.
type lock struct {
	token     uint64 // of the latest grant
	held      bool
	expiresAt int64 // the earliest time at which the lease can end
}

type acquire struct {
	token      uint64
	returnedAt int64
	expiresAt  int64
}

type release struct {
	token     uint64
	confirmed bool
}

func step(state, operation, _ any) (bool, any) {
	current := state.(lock)
	switch op := operation.(type) {
	case acquire:
		free := !current.held || op.returnedAt >= current.expiresAt
		return free && op.token > current.token, lock{op.token, true, op.expiresAt}
	case release:
		// Even not_current may have freed the lock, in an attempt whose reply was lost.
		if current.held && current.token == op.token {
			return true, lock{token: op.token}
		}
		return !op.confirmed, current
	}
	panic("unknown operation")
}

// parse returns the operations of each key.
func parse(text string) (map[string][]porcupine.Operation, error) {
	histories := map[string][]porcupine.Operation{}
	for _, line := range strings.Split(strings.TrimSpace(text), "\n") {
		var (
			key, outcome string
			token        uint64
			lease        int64
			a, r         porcupine.Operation
		)
		_, err := fmt.Sscan(line, &key, &token, &outcome, &lease, &a.Call, &a.Return, &r.Call, &r.Return)
		if err != nil {
			return nil, fmt.Errorf("line %q: %w", line, err)
		}
		a.Input = acquire{token, a.Return, a.Call + lease}
		r.Input = release{token, outcome == "released"}
		if outcome == "unconfirmed" {
			// The release may still take effect after its caller has given up.
			r.Return += lease
		}
		histories[key] = append(histories[key], a, r)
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
	model := porcupine.Model{Init: func() any { return lock{} }, Step: step}
	verdict := porcupine.Ok
	for _, history := range histories {
		if verdict = porcupine.CheckOperationsTimeout(model, history, time.Minute); verdict != porcupine.Ok {
			break
		}
	}
	fmt.Println(verdict)
}
