// Thousands of leases, kept alive by etcd's own Go client as Kubernetes and others use it.
//
// A bystander puts and reads one key all the while. Each phase prints one line of JSON: how long
// it took, what became of the leases, and how long the bystander waited.
package main

import (
	"context"
	"encoding/json"
	"flag"
	"fmt"
	"os"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

const (
	pause     = 10 * time.Millisecond // of the bystander, between calls
	underWay  = 16                    // grants and revokes of one connection
	patience  = 60 * time.Second
	tooLong   = 15 * time.Minute
	bystander = "bystander"
)

func check(err error) {
	if err != nil {
		panic(err)
	}
}

func connect(endpoints []string) *clientv3.Client {
	client, err := clientv3.New(clientv3.Config{
		Endpoints: endpoints, DialTimeout: patience, Logger: zap.NewNop(),
	})
	check(err)
	return client
}

// waits notes how long one who has nothing to do with leases waits for each call.
type waits struct {
	mutex sync.Mutex
	took  []time.Duration
}

func (w *waits) run(ctx context.Context, client *clientv3.Client) {
	for number := 0; ctx.Err() == nil; number++ {
		began := time.Now()
		var err error
		if number%2 == 0 {
			_, err = client.Put(ctx, bystander, "value")
		} else {
			_, err = client.Get(ctx, bystander)
		}
		if err == nil {
			w.mutex.Lock()
			w.took = append(w.took, time.Since(began))
			w.mutex.Unlock()
		}
		time.Sleep(pause)
	}
}

// taken returns the median, the 99th percentile and the longest since the previous call.
func (w *waits) taken() (int, []float64) {
	w.mutex.Lock()
	defer w.mutex.Unlock()
	took := w.took
	w.took = nil
	if len(took) == 0 {
		return 0, nil
	}
	slices.Sort(took)
	found := []float64{}
	for _, place := range []int{len(took) / 2, len(took) * 99 / 100, len(took) - 1} {
		found = append(found, float64(took[place].Microseconds())/1000)
	}
	return len(took), found
}

type program struct {
	clients []*clientv3.Client
	leases  [][]clientv3.LeaseID // of each connection
	others  waits
	kept    context.Context // ends when nobody renews them any more
	lost    atomic.Int64    // that the client gave up before
}

// each does something with every lease of every connection, several at a time.
func (p *program) each(do func(client *clientv3.Client, at *clientv3.LeaseID) error) int {
	var done sync.WaitGroup
	var refused atomic.Int64
	for number, client := range p.clients {
		places := make(chan *clientv3.LeaseID)
		go func() {
			defer close(places)
			for place := range p.leases[number] {
				places <- &p.leases[number][place]
			}
		}()
		for range underWay {
			done.Go(func() {
				for place := range places {
					if do(client, place) != nil {
						refused.Add(1)
					}
				}
			})
		}
	}
	done.Wait()
	return int(refused.Load())
}

func (p *program) count(ctx context.Context) int {
	found, err := p.clients[0].Leases(ctx)
	if err != nil {
		return -1
	}
	return len(found.Leases)
}

// grant makes a lease and begins to renew it.
func (p *program) grant(client *clientv3.Client, ttl int64, key bool) (clientv3.LeaseID, error) {
	granted, err := client.Grant(p.kept, ttl)
	if err != nil {
		return 0, err
	}
	answers, err := client.KeepAlive(p.kept, granted.ID)
	if err != nil {
		return 0, err
	}
	go func() {
		for range answers {
		}
		if p.kept.Err() == nil {
			p.lost.Add(1)
		}
	}()
	if key {
		name := fmt.Sprintf("leased/%x", granted.ID)
		_, err = client.Put(p.kept, name, "value", clientv3.WithLease(granted.ID))
	}
	return granted.ID, err
}

func (p *program) phase(name string, act func() map[string]any) {
	p.others.taken()
	began := time.Now()
	found := act()
	found["phase"] = name
	found["seconds"] = float64(time.Since(began).Milliseconds()) / 1000
	calls, wait := p.others.taken()
	found["others_calls"], found["others_ms"] = calls, wait
	check(json.NewEncoder(os.Stdout).Encode(found))
}

func main() {
	endpoints := flag.String("endpoints", "", "with commas between")
	leases := flag.Int("leases", 10_000, "")
	connections := flag.Int("connections", 9, "")
	ttl := flag.Int64("ttl", 30, "seconds")
	length := flag.Duration("keep", 2*time.Minute, "how long they are renewed")
	keys := flag.Bool("keys", false, "attach a key to each")
	end := flag.String("end", "revoke", "or expire")
	flag.Parse()
	ctx, cancel := context.WithTimeout(context.Background(), tooLong)
	defer cancel()

	all := strings.Split(*endpoints, ",")
	kept, leave := context.WithCancel(ctx)
	defer leave()
	p := &program{kept: kept}
	for number := range *connections {
		p.clients = append(p.clients, connect(all))
		own := *leases / *connections
		if number < *leases%*connections {
			own++
		}
		p.leases = append(p.leases, make([]clientv3.LeaseID, own))
	}
	go p.others.run(ctx, connect(all))
	p.phase("idle", func() map[string]any {
		time.Sleep(2 * time.Second)
		return map[string]any{}
	})
	p.phase("grant", func() map[string]any {
		refused := p.each(func(client *clientv3.Client, at *clientv3.LeaseID) error {
			var err error
			*at, err = p.grant(client, *ttl, *keys)
			return err
		})
		return map[string]any{"refused": refused, "leases": p.count(ctx)}
	})
	p.phase("keep", func() map[string]any {
		time.Sleep(*length)
		found := map[string]any{"lost": p.lost.Load(), "leases": p.count(ctx)}
		leave()
		return found
	})
	p.phase(*end, func() map[string]any {
		refused := 0
		if *end == "revoke" {
			refused = p.each(func(client *clientv3.Client, at *clientv3.LeaseID) error {
				_, err := client.Revoke(ctx, *at)
				return err
			})
		}
		for p.count(ctx) != 0 && ctx.Err() == nil {
			time.Sleep(100 * time.Millisecond)
		}
		return map[string]any{"refused": refused, "leases": p.count(ctx)}
	})
}
