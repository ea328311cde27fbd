// A load generator that uses etcd's Go client as kube-apiserver does. Each resource type has its own
// client, which is connected to all members over mutual TLS, and a watch with previous values.
//
// It creates the objects and then runs one JSON command for each line of its standard input. After
// the creation and after each command, it prints the history since then as one line of JSON, which
// bench/kubernetes_history.py checks. A failed request ends it with status 1.
package main

import (
	"context"
	"encoding/json"
	"flag"
	"fmt"
	"io"
	"log"
	"math/rand"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/transport"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

const (
	timeout        = 30 * time.Second
	creators       = 32
	updatesPerRead = 50
)

// A command runs its parts in the order of the fields, except that a compaction runs beside the writers.
type command struct {
	Leases  []int64  `json:"leases"`  // the TTLs of leases to hold from now on
	Compact int64    `json:"compact"` // the revision to compact to
	Writers int      `json:"writers"`
	Seconds float64  `json:"seconds"`
	List    bool     `json:"list"` // read all objects, and the keys of the leases
	Puts    *putLoad `json:"puts"`
}

type generator struct {
	resources []*resource
	objects   []*object
	leases    []lease
	seed      int64
}

func check(err error, action string) {
	if err != nil {
		log.Fatalf("cannot %s: %v", action, err)
	}
}

func requestContext() (context.Context, context.CancelFunc) {
	return context.WithTimeout(context.Background(), timeout)
}

func connect(endpoints []string, certificates string) *clientv3.Client {
	tls, err := transport.TLSInfo{
		CertFile:      filepath.Join(certificates, "client.crt"),
		KeyFile:       filepath.Join(certificates, "client.key"),
		TrustedCAFile: filepath.Join(certificates, "ca.crt"),
	}.ClientConfig()
	check(err, "load the certificates")
	client, err := clientv3.New(clientv3.Config{
		Endpoints: endpoints, TLS: tls, Logger: zap.NewNop(),
		DialTimeout: timeout, DialKeepAliveTime: 30 * time.Second, DialKeepAliveTimeout: 10 * time.Second,
	})
	check(err, "connect")
	return client
}

// runWriters divides the objects among concurrent writers, and waits for them.
func (g *generator) runWriters(writers int, work func(own []*object, random *rand.Rand)) {
	if writers > len(g.objects) {
		log.Fatalf("%d writers need at least as many objects, but there are %d", writers, len(g.objects))
	}
	var group sync.WaitGroup
	for writer := range writers {
		own := g.objects[writer*len(g.objects)/writers : (writer+1)*len(g.objects)/writers]
		g.seed++
		random := rand.New(rand.NewSource(g.seed))
		group.Go(func() { work(own, random) })
	}
	group.Wait()
}

func (g *generator) update(writers int, duration time.Duration) {
	began := time.Now()
	g.runWriters(writers, func(own []*object, random *rand.Rand) {
		for count := random.Intn(updatesPerRead); time.Since(began) < duration; count++ {
			chosen := own[random.Intn(len(own))]
			chosen.update(random)
			if count%updatesPerRead == 0 {
				chosen.read()
			}
		}
	})
	record(func(h *history) { h.Seconds = time.Since(began).Seconds() })
}

func (g *generator) run(c command) {
	for _, ttl := range c.Leases {
		number := len(g.leases)
		g.leases = append(g.leases, holdLease(g.resources[number%len(g.resources)].client, number, ttl))
	}
	var compaction sync.WaitGroup
	if c.Compact > 0 {
		compaction.Go(func() {
			ctx, cancel := requestContext()
			defer cancel()
			_, err := g.resources[0].client.Compact(ctx, c.Compact, clientv3.WithCompactPhysical())
			check(err, "compact")
		})
	}
	g.update(c.Writers, duration(c.Seconds))
	compaction.Wait()
	if c.List {
		for _, r := range g.resources {
			r.list()
		}
		for _, held := range g.leases {
			held.verify()
		}
	}
	if c.Puts != nil {
		g.runPuts(*c.Puts)
	}
}

func (g *generator) printHistory() {
	deadline := time.Now().Add(timeout)
	for _, r := range g.resources {
		r.awaitEvents(deadline)
	}
	var finished history
	record(func(h *history) { finished, *h = *h, history{} })
	check(json.NewEncoder(os.Stdout).Encode(finished), "print the history")
}

func main() {
	endpoints := flag.String("endpoints", "", "client URLs, separated by commas")
	certificates := flag.String("certificates", "", "directory with ca.crt, client.crt and client.key")
	clients := flag.Int("clients", 32, "number of clients, each with its own prefix and watch")
	objects := flag.Int("objects", 2048, "number of objects")
	size := flag.Int("bytes", 3000, "size of an object")
	requiresLeader := flag.Bool("require-leader", true, "fail if a watch's member stays without a leader")
	flag.Parse()
	log.SetFlags(0)

	watches := context.Background()
	if *requiresLeader {
		watches = clientv3.WithRequireLeader(watches)
	}
	g := &generator{}
	for number := range *clients {
		client := connect(strings.Split(*endpoints, ","), *certificates)
		r := &resource{client: client, prefix: fmt.Sprintf("/registry/type-%02d/", number)}
		r.watch(watches)
		g.resources = append(g.resources, r)
	}
	random := rand.New(rand.NewSource(0))
	for number := range *objects {
		r, name := g.resources[number%*clients], "app-"+randomHex(random, 5)+"-"+fmt.Sprint(number)
		g.objects = append(g.objects, &object{resource: r, key: r.prefix + "default/" + name, pod: newPod(name, *size, random)})
	}
	g.runWriters(min(creators, *objects), func(own []*object, random *rand.Rand) {
		for _, created := range own {
			created.update(random)
		}
	})
	commands := json.NewDecoder(os.Stdin)
	commands.DisallowUnknownFields()
	for {
		g.printHistory()
		var next command
		err := commands.Decode(&next)
		if err == io.EOF {
			return
		}
		check(err, "read a command")
		g.run(next)
	}
}
