package main

import (
	"context"
	"errors"
	"fmt"
	"math/rand"
	"sync"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
)

const (
	putClients  = 4
	putKeys     = 10_000
	noiseValues = 1000
)

// A putLoad writes random values to keys that nobody watches. Failed puts are counted, and are not fatal.
type putLoad struct {
	Writers   int     `json:"writers"` // a closed loop: each writer waits for its response
	PerS      float64 `json:"per_s"`   // an open loop: puts start on schedule
	Seconds   float64 `json:"seconds"`
	DeadlineS float64 `json:"deadline_s"`
	Bytes     int     `json:"bytes"`
}

// A putOutcome is "ok", "refused" (too many requests) or "failed", with times since the start of the load.
type putOutcome struct {
	Status string  `json:"status"`
	SentS  float64 `json:"sent_s"`
	DoneS  float64 `json:"done_s"`
}

func duration(seconds float64) time.Duration {
	return time.Duration(seconds * float64(time.Second))
}

func putStatus(err error) string {
	switch {
	case err == nil:
		return "ok"
	case errors.Is(err, rpctypes.ErrTooManyRequests):
		return "refused"
	}
	return "failed"
}

func (g *generator) runPuts(load putLoad) {
	noise := make([]byte, noiseValues*load.Bytes)
	rand.New(rand.NewSource(g.seed)).Read(noise)
	values, began := string(noise), time.Now()
	var count atomic.Int64
	put := func() {
		key, sent := int(count.Add(1))%putKeys, time.Since(began)
		ctx, cancel := context.WithTimeout(context.Background(), duration(load.DeadlineS))
		defer cancel()
		client := g.resources[key%min(putClients, len(g.resources))].client
		_, err := client.Put(ctx, fmt.Sprint("/puts/", key), values[key%noiseValues*load.Bytes:][:load.Bytes])
		outcome := putOutcome{putStatus(err), sent.Seconds(), time.Since(began).Seconds()}
		record(func(h *history) { h.Puts = append(h.Puts, outcome) })
	}
	isRunning := func() bool { return time.Since(began) < duration(load.Seconds) }
	var group sync.WaitGroup
	for range load.Writers {
		group.Go(func() {
			for isRunning() {
				put()
			}
		})
	}
	// Goroutines are reused, because each new one has to grow its stack.
	idle := make(chan bool)
	for due := began; load.PerS > 0 && isRunning(); due = due.Add(duration(1 / load.PerS)) {
		time.Sleep(time.Until(due))
		select {
		case idle <- true:
		default:
			group.Go(func() {
				for isDue := true; isDue; isDue = <-idle {
					put()
				}
			})
		}
	}
	close(idle)
	group.Wait()
}
