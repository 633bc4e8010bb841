package main

import (
	"context"
	"fmt"
	"strconv"
	"strings"
	"sync/atomic"
	"time"

	"ticketing.local/ticketing"
)

// crowd starts many calls at once, and counts how they end.
func (d *driver) crowd(ctx context.Context, calls int, callback time.Duration, args []string) string {
	patterns, options := parseAcquire("", args)
	isScoped := strings.Contains(args[3], "scope")
	var positions atomic.Int64
	if options.OnQueued != nil {
		options.OnQueued = func(ticketing.Position) {
			positions.Add(1)
			time.Sleep(callback)
		}
	}
	kinds := make(chan string, calls)
	for call := range calls {
		go func() {
			keys, options := numbered(patterns, options, strconv.Itoa(call))
			kinds <- d.lockAndRelease(ctx, keys, options, isScoped)
		}()
	}
	counts := map[string]int{}
	for range calls {
		counts[<-kinds]++
	}
	event := fmt.Sprint("crowd\t", positions.Load())
	for kind, count := range counts {
		event += fmt.Sprintf("\t%s\t%d", kind, count)
	}
	return event
}

// numbered replaces each # in the keys with number.
func numbered(patterns []string, options ticketing.Options, number string) ([]string, ticketing.Options) {
	keys := make([]string, len(patterns))
	modes := make(map[string]ticketing.Mode, len(options.Modes))
	for index, pattern := range patterns {
		keys[index] = strings.ReplaceAll(pattern, "#", number)
		if mode, ok := options.Modes[pattern]; ok {
			modes[keys[index]] = mode
		}
	}
	options.Modes = modes
	return keys, options
}

func (d *driver) lockAndRelease(ctx context.Context, keys []string, options ticketing.Options, isScoped bool) string {
	var err error
	outcome := ticketing.Released
	if isScoped {
		err = d.client.WithLock(ctx, keys, options, func(context.Context, *ticketing.Ticket) error { return nil })
	} else {
		var ticket *ticketing.Ticket
		if ticket, err = d.client.AcquireSet(ctx, keys, options); err == nil {
			outcome, err = ticket.Release()
		}
	}
	if err != nil {
		return ticketing.Outcome(err)
	}
	return released(outcome, nil)
}
