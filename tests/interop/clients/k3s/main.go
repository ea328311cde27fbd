// The calls that a k3s server makes to an external datastore besides kube-apiserver's, using k3s's own client.
//
// A new cluster's certificates lie in one key, which the first server locks, fills and reads back;
// the others wait for it and read it. Then the key is written again and again until standard input
// ends, whatever happens to the datastore meanwhile. The last line of the output is what was found, as
// JSON; exit code 1 means that an answer was not etcd's.
package main

import (
	"context"
	"encoding/json"
	"flag"
	"fmt"
	"io"
	"log"
	"os"
	"strconv"
	"strings"
	"sync/atomic"
	"time"

	"github.com/k3s-io/kine/pkg/client"
	"github.com/k3s-io/kine/pkg/endpoint"
	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	callTimeout = 10 * time.Second   // k3s's own, after which it ends and is started again
	prefix      = "/calls/bootstrap" // k3s's own is /bootstrap, where a real one may have left its key
	keyExists   = "key exists"
)

type found struct {
	LeaderElect bool     `json:"leader_elect"` // whether k3s lets several servers run
	Versions    []string `json:"versions"`     // one for each endpoint
	Writes      int      `json:"writes"`
	Unsure      int      `json:"unsure"` // writes without an answer, looked up afterwards
	SlowestMs   int64    `json:"slowest_ms"`
}

func main() {
	log.SetFlags(0)
	var config endpoint.Config
	flag.StringVar(&config.Endpoint, "datastore-endpoint", "", "as k3s has it")
	flag.StringVar(&config.BackendTLSConfig.CAFile, "datastore-cafile", "", "as k3s has it")
	flag.StringVar(&config.BackendTLSConfig.CertFile, "datastore-certfile", "", "as k3s has it")
	flag.StringVar(&config.BackendTLSConfig.KeyFile, "datastore-keyfile", "", "as k3s has it")
	flag.Parse()

	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	etcd, err := endpoint.Listen(ctx, config)
	check("take the endpoint", err)
	store, err := client.New(etcd)
	check("make a client", err)
	defer store.Close()

	report := found{LeaderElect: etcd.LeaderElect, Versions: versions(ctx, etcd)}
	revision := bootstrap(ctx, store, prefix+"/first")
	compact(ctx, store, revision)
	write(ctx, store, prefix+"/first", &report)
	check("print", json.NewEncoder(os.Stdout).Encode(report))
}

func check(what string, err error) {
	if err != nil {
		log.Fatalf("%s: %v", what, err)
	}
}

func refused(what string, err error, text string) {
	if err == nil || !strings.Contains(err.Error(), text) {
		log.Fatalf("%s: %v, where %q was due", what, err, text)
	}
}

// Each endpoint's version, as kube-apiserver asks for it before it trusts progress notifications.
func versions(ctx context.Context, etcd endpoint.ETCDConfig) []string {
	config, err := etcd.TLSConfig.ClientConfig()
	check("read certificates", err)
	direct, err := clientv3.New(clientv3.Config{Endpoints: etcd.Endpoints, TLS: config})
	check("make etcd's client", err)
	defer direct.Close()
	var all []string
	for _, one := range etcd.Endpoints {
		status, err := direct.Status(ctx, one)
		check("ask for the status of "+one, err)
		all = append(all, status.Version)
	}
	return all
}

// The certificates' way into the datastore: lock, fill, read, and a lock that its holder left behind.
func bootstrap(ctx context.Context, store client.Client, key string) int64 {
	check("lock", store.Create(ctx, key, nil))
	refused("lock what is locked", store.Create(ctx, key, nil), keyExists)
	lock := only(ctx, store)
	if len(lock.Data) != 0 {
		log.Fatalf("a lock has content: %q", lock.Data)
	}
	check("take a lock away", store.Delete(ctx, key, lock.Modified))
	refused("take it away twice", store.Delete(ctx, key, lock.Modified), "doesnt match")
	_, err := store.Get(ctx, key)
	refused("read what is gone", err, client.ErrNotFound.Error())

	check("lock again", store.Create(ctx, key, nil))
	lock = only(ctx, store)
	secret := strings.Repeat("certificates and keys ", 4000) // some 90 kB, as large as real ones
	check("fill", store.Update(ctx, key, lock.Modified, []byte(secret)))
	refused("fill twice", store.Update(ctx, key, lock.Modified, nil), "doesnt match")
	filled := only(ctx, store)
	if string(filled.Data) != secret || filled.Modified <= lock.Modified {
		log.Fatalf("read back %d bytes of revision %d", len(filled.Data), filled.Modified)
	}

	// A new token: the same under another key, then the old one goes.
	check("copy", store.Create(ctx, key+"-new", filled.Data))
	both, err := store.List(ctx, prefix, 0)
	check("list", err)
	if len(both) != 2 || string(both[0].Key) != key || string(both[1].Key) != key+"-new" {
		log.Fatalf("listed %d keys in another order than theirs", len(both))
	}
	check("delete the copy", store.Delete(ctx, key+"-new", both[1].Modified))
	old, err := store.List(ctx, prefix, int(both[1].Modified))
	check("list the past", err)
	if len(old) != 2 {
		log.Fatalf("of the past %d keys are left", len(old))
	}
	return both[1].Modified
}

func only(ctx context.Context, store client.Client) client.Value {
	all, err := store.List(ctx, prefix, 0)
	check("list", err)
	if len(all) != 1 {
		log.Fatalf("%d keys, where one was due", len(all))
	}
	return all[0]
}

func compact(ctx context.Context, store client.Client, revision int64) {
	_, err := store.Compact(ctx, revision)
	check("compact", err)
	_, err = store.Compact(ctx, revision)
	refused("compact twice", err, "required revision has been compacted")
	_, err = store.List(ctx, prefix, int(revision-1))
	refused("list what is compacted", err, "required revision has been compacted")
}

// Count in the key. A write without an answer is looked up, and must be there once or not at all.
func write(ctx context.Context, store client.Client, key string, report *found) {
	var ended atomic.Bool
	go func() {
		_, _ = io.Copy(io.Discard, os.Stdin)
		ended.Store(true)
	}()
	last := only(ctx, store)
	fmt.Println("writing")
	for !ended.Load() {
		report.Writes++
		began := time.Now()
		want := strconv.Itoa(report.Writes)
		one, cancel := context.WithTimeout(ctx, callTimeout)
		if err := store.Update(one, key, last.Modified, []byte(want)); err != nil {
			report.Unsure++
			log.Printf("write %s: %v", want, err)
		}
		now, err := store.Get(one, key)
		cancel()
		check("read after a write", err)
		if string(now.Data) != want {
			if now.Modified != last.Modified {
				log.Fatalf("%q was written over by %q", want, now.Data)
			}
			report.Writes-- // it never happened
		}
		last = now
		if report.Writes%50 == 0 {
			fmt.Println(report.Writes, "written")
		}
		report.SlowestMs = max(report.SlowestMs, time.Since(began).Milliseconds())
	}
}
