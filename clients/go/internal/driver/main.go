// Command driver connects the Go client to the suite in clients/conformance.
package main

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"os"
	"strconv"
	"strings"
	"sync"
	"time"

	"ticketing.local/ticketing"
)

type driver struct {
	client  *ticketing.Client
	tickets sync.Map
}

func main() {
	client, err := ticketing.Open(os.Args[1])
	if err != nil {
		fmt.Printf("0\t%s\n", failure(err))
		return
	}
	fmt.Println("0\tstarted")
	d := &driver{client: client}
	cancels := map[string]context.CancelFunc{}
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		fields := strings.Split(lines.Text(), "\t")
		id, command, args := fields[0], fields[1], fields[2:]
		if command == "cancel" {
			cancels[args[0]]()
			continue
		}
		ctx, cancel := context.WithCancel(context.Background())
		cancels[id] = cancel
		go func() { fmt.Printf("%s\t%s\n", id, d.run(ctx, id, command, args)) }()
	}
}

func (d *driver) run(ctx context.Context, id, command string, args []string) string {
	switch command {
	case "acquire":
		ticket, err := d.client.AcquireSet(ctx, args[3:], ticketing.Options{
			Wait:     millis(args[0]),
			Lease:    millis(args[1]),
			MinWork:  millis(args[2]),
			OnQueued: func(ahead int) { fmt.Printf("%s\tqueued\t%d\n", id, ahead) },
		})
		if err != nil {
			return failure(err)
		}
		d.tickets.Store(id, ticket)
		return fmt.Sprintf("acquired\t%d\t%d", ticket.Token(), ticket.TimeLeft().Milliseconds())
	case "release":
		outcome, err := d.ticket(args[0]).Release()
		if err != nil {
			return failure(err)
		}
		if outcome != ticketing.Released {
			return "not_current"
		}
		return "released"
	case "ending":
		ticket := d.ticket(args[0])
		ctx, cancel := ticket.Context(ctx, millis(args[1]))
		defer cancel()
		<-ctx.Done()
		return fmt.Sprintf("ending\t%d", ticket.TimeLeft().Milliseconds())
	case "close":
		d.client.Close()
		return "closed"
	}
	panic("unknown command " + command)
}

func (d *driver) ticket(id string) *ticketing.Ticket {
	ticket, _ := d.tickets.Load(id)
	return ticket.(*ticketing.Ticket)
}

func millis(field string) time.Duration {
	count, _ := strconv.Atoi(field)
	return time.Duration(count) * time.Millisecond
}

var kinds = map[error]string{
	ticketing.ErrBusy:            "busy",
	ticketing.ErrTimedOut:        "timed_out",
	ticketing.ErrLeaseTooShort:   "lease_too_short",
	ticketing.ErrUnavailable:     "unavailable",
	ticketing.ErrClosed:          "closed",
	ticketing.ErrIndeterminate:   "indeterminate",
	ticketing.ErrInvalidArgument: "invalid_argument",
	ticketing.ErrUnconfirmed:     "unconfirmed",
	context.Canceled:             "canceled",
}

func failure(err error) string {
	for target, kind := range kinds {
		if errors.Is(err, target) {
			return fmt.Sprintf("error\t%s\t%v", kind, err)
		}
	}
	panic(err)
}
