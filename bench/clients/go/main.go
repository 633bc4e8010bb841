// Command bench measures the Go client and redsync for ../run.py.
package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"math"
	"os"
	"runtime/debug"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/go-redsync/redsync/v4"
	"github.com/go-redsync/redsync/v4/redis/goredis/v9"
	"github.com/redis/go-redis/v9"
	"ticketing.local/ticketing"
)

const key = "bench"

var options = ticketing.Options{Lease: 30 * time.Second, Wait: time.Minute}

// lock acquires the key. Its release function reports whether the key was still held.
type lock func() (release func() bool)

func main() {
	mode, address, count := os.Args[1], os.Args[2], must(strconv.Atoi(os.Args[3]))
	if mode == "pending" {
		pending(connect(address), count)
		return
	}
	newLock := map[string]func(string) lock{"ticketing": ticketingLock, "redis": redisLock}[mode]
	contend(newLock(address), count, must(time.ParseDuration(os.Args[4]+"s")), must(time.ParseDuration(os.Args[5]+"s")))
}

func connect(address string) *ticketing.Client {
	return must(ticketing.New(ticketing.Config{Addresses: []string{address}, Resume: true}))
}

func ticketingLock(address string) lock {
	client := connect(address)
	return func() func() bool {
		ticket := must(client.Acquire(context.Background(), key, options))
		return func() bool { return must(ticket.Release()) == ticketing.Released }
	}
}

func redisLock(address string) lock {
	locks := redsync.New(goredis.NewPool(redis.NewClient(&redis.Options{Addr: address})))
	settings := []redsync.Option{redsync.WithExpiry(options.Lease), redsync.WithTries(math.MaxInt)}
	if ms := os.Getenv("RETRY_MS"); ms != "" {
		settings = append(settings, redsync.WithRetryDelay(must(time.ParseDuration(ms+"ms"))))
	}
	return func() func() bool {
		mutex := locks.NewMutex(key, settings...)
		if err := mutex.Lock(); err != nil {
			log.Fatal(err)
		}
		return func() bool { return must(mutex.Unlock()) }
	}
}

type result struct {
	pairs   int
	maxWait time.Duration
}

func contend(acquire lock, workers int, warmup, duration time.Duration) {
	start, results := time.Now().Add(warmup), make(chan result)
	for range workers {
		go func() { results <- work(acquire, start, start.Add(duration)) }()
	}
	var total result
	for range workers {
		r := <-results
		total = result{total.pairs + r.pairs, max(total.maxWait, r.maxWait)}
	}
	fmt.Printf(`{"pairs": %d, "max_wait_ms": %f}`+"\n", total.pairs, total.maxWait.Seconds()*1000)
}

func work(acquire lock, start, end time.Time) (r result) {
	for called := time.Now(); called.Before(end); called = time.Now() {
		release := acquire()
		if time.Now().After(start) {
			r.maxWait = max(r.maxWait, time.Since(called))
		}
		if !release() {
			log.Fatal("the lock was lost")
		}
		if now := time.Now(); now.After(start) && now.Before(end) {
			r.pairs++
		}
	}
	return r
}

// pending includes the stack of each caller's goroutine in its result.
func pending(client *ticketing.Client, count int) {
	defer client.Close()
	must(client.Acquire(context.Background(), key, options))
	debug.FreeOSMemory()
	kib, threads := status("VmRSS"), status("Threads")
	var queued sync.WaitGroup
	queued.Add(count)
	options.OnQueued = func(int) { queued.Done() }
	for range count {
		go func() {
			// Closing the client makes these calls indeterminate.
			if _, err := client.Acquire(context.Background(), key, options); !errors.Is(err, ticketing.ErrIndeterminate) {
				log.Fatal("a waiter ended early: ", err)
			}
		}()
	}
	queued.Wait()
	fmt.Printf(`{"extra_bytes": %d, "extra_threads": %d}`+"\n", (status("VmRSS")-kib)*1024, status("Threads")-threads)
}

func status(field string) int {
	_, rest, _ := strings.Cut(string(must(os.ReadFile("/proc/self/status"))), field+":")
	return must(strconv.Atoi(strings.Fields(rest)[0]))
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}
