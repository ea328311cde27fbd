package main

import (
	"context"
	"fmt"
	"log"
	"math/rand"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// A resource is a resource type of kube-apiserver: a key prefix with its own client and watch.
type resource struct {
	client  *clientv3.Client
	prefix  string
	written atomic.Int64 // acknowledged writes
	watched atomic.Int64 // delivered events
}

// An object belongs to one writer at a time, so the comparison in its update must always succeed.
type object struct {
	resource *resource
	key      string
	pod      *pod
	version  version
}

// watch returns when the watch is established, and records its events from then on.
func (r *resource) watch(ctx context.Context) {
	responses := r.client.Watch(ctx, r.prefix,
		clientv3.WithPrefix(), clientv3.WithPrevKV(), clientv3.WithProgressNotify(), clientv3.WithCreatedNotify())
	if first := <-responses; !first.Created || first.Err() != nil {
		log.Fatalf("cannot watch %s: %v", r.prefix, first.Err())
	}
	go func() {
		for response := range responses {
			check(response.Err(), "watch "+r.prefix)
			at := nowMs()
			for _, change := range response.Events {
				seen := event{r.prefix, string(change.Kv.Key), versionOf(change.Kv), versionOf(change.PrevKv), at}
				record(func(h *history) { h.Events = append(h.Events, seen) })
			}
			r.watched.Add(int64(len(response.Events)))
		}
		log.Fatalf("the watch on %s has ended", r.prefix)
	}()
}

// awaitEvents waits for one event per write. It gives up at the deadline, and the history shows the gap.
func (r *resource) awaitEvents(deadline time.Time) {
	for r.watched.Load() < r.written.Load() && time.Now().Before(deadline) {
		time.Sleep(time.Millisecond)
	}
}

func (r *resource) list() {
	ctx, cancel := requestContext()
	defer cancel()
	response, err := r.client.Get(ctx, r.prefix, clientv3.WithPrefix())
	check(err, "list "+r.prefix)
	record(func(h *history) {
		if h.Listed == nil {
			h.Listed = map[string]version{}
		}
		for _, kv := range response.Kvs {
			h.Listed[string(kv.Key)] = versionOf(kv)
		}
	})
}

// update sends kube-apiserver's transaction: compare the mod revision, then put, else get.
func (o *object) update(random *rand.Rand) {
	o.pod.update(random)
	value := o.pod.encode()
	ctx, cancel := requestContext()
	defer cancel()
	sent := nowMs()
	response, err := o.resource.client.Txn(ctx).
		If(clientv3.Compare(clientv3.ModRevision(o.key), "=", o.version[0])).
		Then(clientv3.OpPut(o.key, string(value))).
		Else(clientv3.OpGet(o.key)).
		Commit()
	done := nowMs()
	check(err, "update "+o.key)
	if !response.Succeeded {
		log.Fatalf("lost write: %s no longer has the acknowledged mod revision %d", o.key, o.version[0])
	}
	o.version = newVersion(response.Header.Revision, value)
	o.resource.written.Add(1)
	record(func(h *history) { h.Writes = append(h.Writes, write{o.key, o.version, sent, done}) })
}

// read gets the object. The client uses the members in turn, so this is rarely the member that wrote it.
func (o *object) read() {
	ctx, cancel := requestContext()
	defer cancel()
	response, err := o.resource.client.Get(ctx, o.key)
	check(err, "get "+o.key)
	seen := read{Key: o.key, Expected: o.version}
	if len(response.Kvs) > 0 {
		seen.Version = versionOf(response.Kvs[0])
	}
	record(func(h *history) { h.Reads = append(h.Reads, seen) })
}

// A lease has one key, and is kept alive until the program ends.
type lease struct {
	client *clientv3.Client
	key    string
}

func holdLease(client *clientv3.Client, number int, ttl int64) lease {
	ctx, cancel := requestContext()
	defer cancel()
	held := lease{client, fmt.Sprintf("/registry/masterleases/%d-ttl-%d", number, ttl)}
	granted, err := client.Grant(ctx, ttl)
	check(err, "grant a lease")
	_, err = client.Put(ctx, held.key, "held", clientv3.WithLease(granted.ID))
	check(err, "put "+held.key)
	renewals, err := client.KeepAlive(context.Background(), granted.ID)
	check(err, "keep a lease alive")
	go func() {
		for range renewals {
		}
		held.recordExpiry()
	}()
	return held
}

// verify records an expiry that the client has not noticed yet.
func (l lease) verify() {
	ctx, cancel := requestContext()
	defer cancel()
	response, err := l.client.Get(ctx, l.key)
	check(err, "get "+l.key)
	if len(response.Kvs) == 0 {
		l.recordExpiry()
	}
}

func (l lease) recordExpiry() {
	record(func(h *history) { h.ExpiredLeases = append(h.ExpiredLeases, l.key) })
}
