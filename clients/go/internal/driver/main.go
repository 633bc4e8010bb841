// Command driver connects the Go client to the suite in clients/conformance.
package main

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"os"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"ticketing.local/ticketing"
)

var errWork = errors.New("as requested")

var failures = map[string]error{
	"held":          ticketing.ErrHeld,
	"overloaded":    ticketing.ErrOverloaded,
	"indeterminate": ticketing.ErrIndeterminate,
}

type driver struct {
	fake    *ticketing.Fake
	client  *ticketing.Client
	tickets sync.Map
}

func main() {
	d := &driver{}
	if err := d.connect(); err != nil {
		fmt.Printf("0\t%s\n", failure(err))
		return
	}
	fmt.Println("0\tstarted")
	finishes := map[string]chan string{}
	cancels := map[string]context.CancelFunc{}
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		fields := strings.Split(lines.Text(), "\t")
		id, command, args := fields[0], fields[1], fields[2:]
		if command == "cancel" {
			cancels[args[0]]()
			continue
		}
		if command == "finish" {
			finishes[args[0]] <- args[1]
			continue
		}
		finish := make(chan string, 1)
		ctx, cancel := context.WithCancel(context.Background())
		cancels[id], finishes[id] = cancel, finish
		go func() { fmt.Printf("%s\t%s\n", id, d.run(ctx, id, command, args, finish)) }()
	}
}

func (d *driver) connect() error {
	config, err := ticketing.LoadConfig(os.Args[1])
	if os.Getenv("DRIVER_HOOK") != "" {
		config.OnEvent = hook
	}
	if slices.Contains(os.Args, "--fake") {
		d.fake = ticketing.NewFake(config)
		d.client, err = d.fake.Client, nil
	} else if err == nil {
		d.client, err = ticketing.New(config)
	}
	return err
}

func (d *driver) run(ctx context.Context, id, command string, args []string, finish <-chan string) string {
	switch command {
	case "acquire":
		keys, options := parseAcquire(id, args)
		ticket, err := d.client.AcquireSet(ctx, keys, options)
		if err != nil {
			return failure(err)
		}
		d.tickets.Store(id, ticket)
		return acquired(ticket)
	case "scope":
		keys, options := parseAcquire(id, args)
		err := d.client.WithLock(ctx, keys, options, func(_ context.Context, ticket *ticketing.Ticket) error {
			d.tickets.Store(id, ticket)
			fmt.Printf("%s\t%s\n", id, acquired(ticket))
			if <-finish != "ok" {
				return errWork
			}
			return nil
		})
		if err != nil {
			return failure(err)
		}
		return "done"
	case "release":
		return released(d.ticket(args[0]).Release())
	case "dismiss":
		return released(d.ticket(args[0]).ReleaseAndDismissFor(millis(args[1]), args[2], args[3:]...))
	case "reopen":
		return released(d.ticket(args[0]).ReleaseAndReopen(args[1:]...))
	case "release_token":
		token, _ := strconv.ParseUint(args[0], 10, 64)
		return released(d.client.Release(args[1:], token))
	case "detach":
		if _, err := d.ticket(args[0]).Detach(); err != nil {
			return released("", err)
		}
		return "detached"
	case "forget":
		d.tickets.Delete(args[0])
		runtime.GC()
		return "done"
	case "fail_next":
		d.fake.FailNext(failures[args[0]])
		return "done"
	case "lose":
		d.fake.Lose(args[0])
		return "done"
	case "ending":
		ticket := d.ticket(args[0])
		ctx, cancel := ticket.Context(ctx, millis(args[1]))
		defer cancel()
		<-ctx.Done()
		return fmt.Sprintf("ending\t%d", ticket.TimeLeft().Milliseconds())
	case "try_config":
		if err := tryConfig(ctx, args[0]); err != nil {
			return failure(err)
		}
		return "done"
	case "pairs":
		tasks, _ := strconv.Atoi(args[0])
		return d.repeatPairs(ctx, tasks, time.Now().Add(millis(args[1])))
	case "crowd":
		calls, _ := strconv.Atoi(args[0])
		return d.crowd(ctx, calls, millis(args[1]), args[2:])
	case "close":
		d.client.Close()
		return "closed"
	}
	panic("unknown command " + command)
}

func tryConfig(ctx context.Context, path string) error {
	client, err := ticketing.Open(path)
	if err != nil {
		return err
	}
	defer client.Close()
	ticket, err := client.Acquire(ctx, "k", ticketing.Options{Lease: 30 * time.Second, Wait: 30 * time.Second})
	if err == nil {
		_, err = ticket.Release()
	}
	return err
}

func (d *driver) repeatPairs(ctx context.Context, tasks int, end time.Time) string {
	var pairs atomic.Int64
	errs := make(chan error, tasks)
	for task := range tasks {
		go func() {
			key := fmt.Sprint("pairs/", task)
			options := ticketing.Options{Lease: 30 * time.Second, Wait: 30 * time.Second}
			var err error
			for ; err == nil && time.Now().Before(end); pairs.Add(1) {
				var ticket *ticketing.Ticket
				if ticket, err = d.client.Acquire(ctx, key, options); err == nil {
					_, err = ticket.Release()
				}
			}
			errs <- err
		}()
	}
	for range tasks {
		if err := <-errs; err != nil {
			return failure(err)
		}
	}
	return fmt.Sprintf("pairs\t%d", pairs.Load())
}

func (d *driver) ticket(id string) *ticketing.Ticket {
	ticket, _ := d.tickets.Load(id)
	return ticket.(*ticketing.Ticket)
}

func millis(field string) time.Duration {
	count, _ := strconv.Atoi(field)
	return time.Duration(count) * time.Millisecond
}

func parseAcquire(id string, args []string) (keys []string, options ticketing.Options) {
	options = ticketing.Options{
		Wait:        millis(args[0]),
		Lease:       millis(args[1]),
		MinWork:     millis(args[2]),
		Dismissible: strings.Contains(args[3], "dismissible"),
		Modes:       map[string]ticketing.Mode{},
	}
	if strings.Contains(args[3], "on_queued") {
		options.OnQueued = func(position ticketing.Position) {
			waitMS := ""
			if position.HasEstimate {
				waitMS = fmt.Sprint(position.EstimatedWait.Milliseconds())
			}
			fmt.Printf("%s\tqueued\t%d\t%s\n", id, position.Ahead, waitMS)
		}
	}
	for pair := range slices.Chunk(args[4:], 2) {
		mode, key := pair[0], pair[1]
		keys = append(keys, key)
		if count, err := strconv.Atoi(mode); err == nil {
			options.Modes[key] = ticketing.Permits(count)
		} else if mode == "shared" {
			options.Modes[key] = ticketing.Shared()
		}
	}
	return keys, options
}

func acquired(ticket *ticketing.Ticket) string {
	return fmt.Sprintf("acquired\t%d\t%d\t%s", ticket.Token(), ticket.TimeLeft().Milliseconds(), ticket.Domain())
}

func released(outcome ticketing.ReleaseOutcome, err error) string {
	switch {
	case err != nil:
		return failure(err)
	case outcome != ticketing.Released:
		return "not_current"
	}
	return "released"
}

func failure(err error) string {
	var dismissed *ticketing.DismissedError
	switch {
	case err == errWork:
		return "error\twork_failed\t" + err.Error()
	case errors.As(err, &dismissed):
		return fmt.Sprintf("error\t%s\t%s\t%s", ticketing.Outcome(err), dismissed.Key, dismissed.Reason)
	}
	return fmt.Sprintf("error\t%s\t%v", ticketing.Outcome(err), err)
}

func hook(event ticketing.Event) {
	switch e := event.(type) {
	case ticketing.AcquireEnded:
		fmt.Printf("hook\tacquire_ended\t%s\t%d\t%s\n", e.Outcome, e.Wait.Milliseconds(), strings.Join(e.Keys, "\t"))
	case ticketing.LockEnded:
		fmt.Printf("hook\tlock_ended\t%s\t%d\t%s\n", e.Outcome, e.Hold.Milliseconds(), strings.Join(e.Keys, "\t"))
	case ticketing.Connected:
		fmt.Printf("hook\tconnected\t%s\n", e.Address)
	case ticketing.Disconnected:
		fmt.Printf("hook\tdisconnected\t%s\t%v\n", e.Address, e.Cause)
	}
	switch os.Getenv("DRIVER_HOOK") {
	case "throw":
		panic("the hook failed")
	case "block":
		select {}
	}
}
