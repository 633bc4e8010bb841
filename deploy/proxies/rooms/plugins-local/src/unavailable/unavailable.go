// Package unavailable is a Traefik plugin that serves a fixed page, which no built-in middleware can do.
// Traefik interprets this file, so it needs no Go toolchain.
package unavailable

import (
	"context"
	"net/http"
)

type Config struct {
	HTML string
}

func CreateConfig() *Config {
	return &Config{}
}

func New(_ context.Context, _ http.Handler, config *Config, _ string) (http.Handler, error) {
	return http.HandlerFunc(func(response http.ResponseWriter, request *http.Request) {
		header := response.Header()
		header.Set("Content-Type", "text/html; charset=utf-8")
		header.Set("Cache-Control", "no-store")
		// The URL may be an invitation's link.
		header.Set("Referrer-Policy", "no-referrer")
		header.Set("Retry-After", "10")
		// Without a URL, a page with a fragment would only scroll. The dot keeps a path like //host on this site.
		header.Set("Refresh", "10; url=/."+request.Header.Get("X-Forwarded-Uri"))
		response.WriteHeader(http.StatusServiceUnavailable)
		response.Write([]byte(config.HTML))
	}), nil
}
