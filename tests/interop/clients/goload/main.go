// Heavy but valid load from etcd's own Go client.
//
// The program prints "ready" when it has connected, runs one scenario, and prints one line of JSON:
// the number of successful calls, the errors by their text, and the number of lost connections.
// Each client also holds a watch, which must still deliver an event after the scenario.
package main

import (
	"context"
	"crypto/rand"
	"encoding/json"
	"flag"
	"fmt"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/stats"
	"google.golang.org/grpc/status"
)

const patience = 5 * time.Minute // the deadline of all calls, except in the scenario "deadlines"

var (
	endpoints = flag.String("endpoints", "", "client addresses, separated by commas")
	scenario  = flag.String("scenario", "", "the name of the scenario")
	count     = flag.Int("count", 1, "calls in total, or calls per second in a scenario with a duration")
	size      = flag.Int("size", 0, "bytes of a value")
	clients   = flag.Int("clients", 1, "clients, each with a connection to every endpoint")
	duration  = flag.Duration("duration", 0, "how long calls are made")
)

type report struct {
	mutex     sync.Mutex
	Succeeded int            `json:"succeeded"`
	Errors    map[string]int `json:"errors"`
	Closed    int64          `json:"closed_connections"`
	Seconds   float64        `json:"seconds"`
}

func (r *report) record(err error) {
	r.mutex.Lock()
	defer r.mutex.Unlock()
	if err == nil {
		r.Succeeded++
	} else {
		r.Errors[status.Convert(err).Message()]++
	}
}

// closeCounter counts the connections that have ended.
type closeCounter struct{ closed atomic.Int64 }

func (*closeCounter) TagRPC(ctx context.Context, _ *stats.RPCTagInfo) context.Context   { return ctx }
func (*closeCounter) HandleRPC(context.Context, stats.RPCStats)                         {}
func (*closeCounter) TagConn(ctx context.Context, _ *stats.ConnTagInfo) context.Context { return ctx }
func (c *closeCounter) HandleConn(_ context.Context, event stats.ConnStats) {
	if _, ended := event.(*stats.ConnEnd); ended {
		c.closed.Add(1)
	}
}

type load struct {
	ctx     context.Context
	clients []*clientv3.Client
	report  *report
}

type call func(client *clientv3.Client, number int) error

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

// atOnce makes all calls concurrently.
func (l *load) atOnce(calls int, one call) { l.paced(calls, 0, one) }

// paced starts the calls evenly over a period, whether or not the earlier ones have finished.
func (l *load) paced(calls int, period time.Duration, one call) {
	var group sync.WaitGroup
	began := time.Now()
	for number := range calls {
		time.Sleep(time.Until(began.Add(period * time.Duration(number) / time.Duration(calls))))
		group.Go(func() { l.report.record(one(l.clients[number%len(l.clients)], number)) })
	}
	group.Wait()
}

func (l *load) steadily(one call) { l.paced(int(duration.Seconds()*float64(*count)), *duration, one) }

func randomValue() string {
	value := make([]byte, *size)
	rand.Read(value)
	return string(value)
}

func (l *load) renewals() {
	lease := must(l.clients[0].Grant(l.ctx, 600)).ID
	l.steadily(func(client *clientv3.Client, _ int) error {
		_, err := client.KeepAliveOnce(l.ctx, lease)
		return err
	})
}

func (l *load) timesToLive() {
	lease := must(l.clients[0].Grant(l.ctx, 600)).ID
	l.atOnce(*count, func(client *clientv3.Client, _ int) error {
		_, err := client.TimeToLive(l.ctx, lease)
		return err
	})
}

func (l *load) puts() {
	value, prefix := randomValue(), rand.Text()
	l.atOnce(*count, func(client *clientv3.Client, number int) error {
		_, err := client.Put(l.ctx, fmt.Sprint(prefix, number), value)
		return err
	})
	stored := must(l.clients[0].Get(l.ctx, prefix, clientv3.WithPrefix(), clientv3.WithCountOnly())).Count
	if int(stored) < l.report.Succeeded {
		l.report.record(fmt.Errorf("only %d keys were stored", stored))
	}
}

// gets reads one value many times, alternately as a single key and as a range.
func (l *load) gets() {
	value := randomValue()
	must(l.clients[0].Put(l.ctx, "large", value))
	l.atOnce(*count, func(client *clientv3.Client, number int) error {
		options := []clientv3.OpOption{clientv3.WithPrefix()}[:number%2]
		response, err := client.Get(l.ctx, "large", options...)
		if err == nil && string(response.Kvs[0].Value) != value {
			err = fmt.Errorf("the value differs")
		}
		return err
	})
}

func receive(events clientv3.WatchChan) error {
	response, isOpen := <-events
	if !isOpen {
		return fmt.Errorf("the watch has ended")
	}
	return response.Err()
}

// watches creates and cancels watches: half of them on a shared stream, and half on a stream each.
func (l *load) watches() {
	l.atOnce(*count, func(client *clientv3.Client, number int) error {
		watcher := client.Watcher
		if number/len(l.clients)%2 == 1 {
			watcher = clientv3.NewWatcher(client)
			defer watcher.Close()
		}
		ctx, cancel := context.WithCancel(l.ctx)
		defer cancel()
		return receive(watcher.Watch(ctx, fmt.Sprint("watched", number), clientv3.WithCreatedNotify()))
	})
}

// fanOut delivers one large event to many watch streams.
func (l *load) fanOut() {
	streams := make([]clientv3.WatchChan, *count)
	for number := range streams {
		watcher := clientv3.NewWatcher(l.clients[number%len(l.clients)])
		defer watcher.Close()
		streams[number] = watcher.Watch(l.ctx, "shared")
	}
	must(l.clients[0].Put(l.ctx, "shared", randomValue()))
	l.atOnce(*count, func(_ *clientv3.Client, number int) error { return receive(streams[number]) })
}

// catchUp delivers one large past event to many watch streams.
func (l *load) catchUp() {
	revision := must(l.clients[0].Put(l.ctx, "past", randomValue())).Header.Revision
	l.atOnce(*count, func(client *clientv3.Client, _ int) error {
		watcher := clientv3.NewWatcher(client)
		defer watcher.Close()
		return receive(watcher.Watch(l.ctx, "past", clientv3.WithRev(revision)))
	})
}

// deadlines makes calls that give up after 1 to 100 ms. Half of them announce no deadline.
// One call in a hundred waits for the server's response.
func (l *load) deadlines() {
	lease := must(l.clients[0].Grant(l.ctx, 600)).ID
	l.steadily(func(client *clientv3.Client, number int) (err error) {
		limit := time.Duration(1+number%100) * time.Millisecond
		if number%100 == 0 {
			limit = patience
		}
		ctx, cancel := context.WithCancel(l.ctx)
		defer cancel()
		if number/100%2 == 0 {
			ctx, cancel = context.WithTimeout(ctx, limit)
			defer cancel()
		} else {
			defer time.AfterFunc(limit, cancel).Stop()
		}
		switch number % 3 {
		case 0:
			_, err = client.Put(ctx, "hurried", "value")
		case 1:
			_, err = client.Get(ctx, "hurried")
		default:
			_, err = client.KeepAliveOnce(ctx, lease)
		}
		// The server's copy of the deadline can expire just before the client's timer fires.
		if err != nil && (err == ctx.Err() || status.Code(err) == codes.DeadlineExceeded) {
			return fmt.Errorf("the client gave up")
		}
		return err
	})
}

func main() {
	flag.Parse()
	ctx, cancel := context.WithTimeout(context.Background(), patience)
	defer cancel()
	counter, run := &closeCounter{}, &load{ctx: ctx, report: &report{Errors: map[string]int{}}}
	var bystanders []clientv3.WatchChan
	for range *clients {
		client := must(clientv3.New(clientv3.Config{
			Endpoints:   strings.Split(*endpoints, ","),
			Logger:      zap.NewNop(),
			DialOptions: []grpc.DialOption{grpc.WithStatsHandler(counter)},
		}))
		run.clients = append(run.clients, client)
		bystanders = append(bystanders, client.Watch(ctx, "bystander"))
	}
	fmt.Println("ready")
	began := time.Now()
	map[string]func(){
		"renewals": run.renewals, "times-to-live": run.timesToLive, "puts": run.puts, "gets": run.gets,
		"watches": run.watches, "fan-out": run.fanOut, "catch-up": run.catchUp, "deadlines": run.deadlines,
	}[*scenario]()
	run.report.Seconds = time.Since(began).Seconds()
	for attempt := 0; attempt < 10; attempt++ { // the cluster may still be electing a leader
		if _, err := run.clients[0].Put(ctx, "bystander", "value"); err == nil {
			break
		}
	}
	for _, events := range bystanders {
		if err := receive(events); err != nil {
			run.report.record(err)
		}
	}
	run.report.Closed = counter.closed.Load()
	must(0, json.NewEncoder(os.Stdout).Encode(run.report))
}
