package main

// `make package` runs this test next to the README's examples.

import (
	"context"
	"testing"

	"go.opentelemetry.io/otel/metric"
	"ticketing.local/ticketing"
)

type histogram struct {
	metric.Float64Histogram
	outcomes chan string
}

func (h histogram) Record(_ context.Context, _ float64, options ...metric.RecordOption) {
	attributes := metric.NewRecordConfig(options).Attributes()
	outcome, _ := attributes.Value("outcome")
	h.outcomes <- outcome.AsString()
}

func TestMetrics(t *testing.T) {
	waits, holds := histogram{outcomes: make(chan string)}, histogram{outcomes: make(chan string)}
	client := ticketing.NewFake(ticketing.Config{OnEvent: record(waits, holds)}).Client
	defer client.Close()
	if err := buy(t.Context(), client, "A-12"); err != nil {
		t.Fatal(err)
	}
	if wait, hold := <-waits.outcomes, <-holds.outcomes; wait != "acquired" || hold != "released" {
		t.Error(wait, hold)
	}
}
