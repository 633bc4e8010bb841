// Package bound is a Traefik plugin that bounds the requests that one visitor has open at the shop. The visitor's
// other requests wait, whereas the built-in inFlightReq would refuse them, and so break a page with many images.
// Traefik interprets this file, so it needs no Go toolchain.
package bound

import (
	"context"
	"errors"
	"net/http"
	"sync"
)

const refusal = "You have too many open requests. Close other tabs of this site, and try again."

// Config has the limits of one visitor's requests.
type Config struct {
	Open    int
	Waiting int
}

type visitor struct {
	// Has an element for each open request.
	slots chan bool
	// Open or waiting.
	requests int
}

// The visitors that have a request. All routers share them, and they outlast a reload of the configuration.
var (
	visitors = map[string]*visitor{}
	mutex    sync.Mutex
)

type middleware struct {
	next   http.Handler
	config *Config
	name   string
}

func CreateConfig() *Config {
	return &Config{}
}

func New(_ context.Context, next http.Handler, config *Config, name string) (http.Handler, error) {
	if config.Open < 1 || config.Waiting < 0 {
		return nil, errors.New("open must be at least 1, and waiting at least 0")
	}
	return &middleware{next: next, config: config, name: name}, nil
}

func (m *middleware) ServeHTTP(response http.ResponseWriter, request *http.Request) {
	number := request.Header.Get("Ticketing-Visitor")
	if number == "" {
		m.next.ServeHTTP(response, request)
		return
	}
	// Each room counts its visitors from 1, and has its own middleware.
	key := m.name + " " + number
	owner := join(key, m.config)
	if owner == nil {
		response.Header().Set("Cache-Control", "no-store")
		response.Header().Set("Retry-After", "10")
		http.Error(response, refusal, http.StatusTooManyRequests)
		return
	}
	owner.slots <- true
	defer leave(key, owner)
	if request.Context().Err() == nil {
		m.next.ServeHTTP(response, request)
	}
}

// join returns nil if the visitor has too many requests.
func join(key string, config *Config) *visitor {
	mutex.Lock()
	defer mutex.Unlock()
	owner := visitors[key]
	if owner == nil {
		owner = &visitor{slots: make(chan bool, config.Open)}
		visitors[key] = owner
	}
	if owner.requests >= config.Open+config.Waiting {
		return nil
	}
	owner.requests++
	return owner
}

func leave(key string, owner *visitor) {
	<-owner.slots
	mutex.Lock()
	defer mutex.Unlock()
	owner.requests--
	if owner.requests == 0 {
		delete(visitors, key)
	}
}
