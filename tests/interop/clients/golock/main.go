// etcd's own Go client under TLS, over every endpoint, with the scenarios of third_party.py.
package main

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/hex"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"os"
	"strings"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
)

const (
	timeout   = 60 * time.Second
	meanwhile = 500 * time.Millisecond
)

type seen map[string]any

type program struct {
	endpoints      []string
	tls            *tls.Config
	user, password string
	client         *clientv3.Client
}

func check(err error) {
	if err != nil {
		panic(err)
	}
}

func (p *program) connect(user, password string) (*clientv3.Client, error) {
	return clientv3.New(clientv3.Config{
		Endpoints: p.endpoints, TLS: p.tls, DialTimeout: 20 * time.Second,
		Username: user, Password: password,
	})
}

func (p *program) session() *concurrency.Session {
	session, err := concurrency.NewSession(p.client, concurrency.WithTTL(60))
	check(err)
	return session
}

func (p *program) value(ctx context.Context, key string) string {
	found, err := p.client.Get(ctx, key)
	check(err)
	return string(found.Kvs[0].Value)
}

func (p *program) put(ctx context.Context, key, value string) {
	_, err := p.client.Put(ctx, key, value)
	check(err)
}

func (p *program) count(ctx context.Context, key string) int {
	found, err := p.client.Get(ctx, key)
	check(err)
	return len(found.Kvs)
}

func (p *program) kv(ctx context.Context) seen {
	p.put(ctx, "go/a", "one")
	p.put(ctx, "go/b", "\x00\xff")
	found, err := p.client.Get(ctx, "go/", clientv3.WithPrefix())
	check(err)
	keys := []string{}
	for _, kv := range found.Kvs {
		keys = append(keys, string(kv.Key))
	}
	deleted, err := p.client.Delete(ctx, "go/a")
	check(err)
	missing, err := p.client.Get(ctx, "go/a")
	check(err)
	return seen{
		"value": string(found.Kvs[0].Value), "bytes": hex.EncodeToString(found.Kvs[1].Value),
		"version": found.Kvs[0].Version, "keys": keys, "deleted": deleted.Deleted == 1,
		"missing": make([]string, len(missing.Kvs)),
	}
}

// stream reads a prefix in pieces, and at once, and compares.
func (p *program) stream(ctx context.Context) seen {
	value := strings.Repeat("v", 50_000)
	for number := 0; number < 60; number++ {
		p.put(ctx, fmt.Sprintf("go-stream/%02d", number), value)
	}
	whole, err := p.client.Get(ctx, "go-stream/", clientv3.WithPrefix(), clientv3.WithLimit(50))
	check(err)
	pieces, err := p.client.GetStream(ctx, "go-stream/", clientv3.WithPrefix(), clientv3.WithLimit(50))
	check(err)
	count := 0
	counted := make(chan clientv3.RangeStreamResponse)
	go func() {
		defer close(counted)
		for piece := range pieces {
			count++
			counted <- piece
		}
	}()
	joined, err := clientv3.GetStreamToGetResponse(counted)
	check(err)
	same := len(joined.Kvs) == len(whole.Kvs) && joined.More == whole.More &&
		joined.Count == whole.Count && joined.Header.Revision == whole.Header.Revision
	for index := range joined.Kvs {
		same = same && joined.Kvs[index].String() == whole.Kvs[index].String()
	}
	return seen{"same": same, "several": count > 1}
}

func (p *program) txn(ctx context.Context) seen {
	_, err := p.client.Delete(ctx, "go/t")
	check(err)
	run := func(compare clientv3.Cmp, value string) bool {
		done, err := p.client.Txn(ctx).If(compare).Then(clientv3.OpPut("go/t", value)).Commit()
		check(err)
		return done.Succeeded
	}
	absent := clientv3.Compare(clientv3.CreateRevision("go/t"), "=", 0)
	one := clientv3.Compare(clientv3.Value("go/t"), "=", "one")
	return seen{
		"created": run(absent, "one"), "again": run(absent, "two"),
		"moved": run(one, "three"), "late": run(one, "four"), "value": p.value(ctx, "go/t"),
	}
}

func (p *program) watch(ctx context.Context) seen {
	put, err := p.client.Put(ctx, "go/w", "one")
	check(err)
	p.put(ctx, "go/w", "two")
	_, err = p.client.Delete(ctx, "go/w")
	check(err)
	events := []string{}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	for answer := range p.client.Watch(ctx, "go/w", clientv3.WithRev(put.Header.Revision)) {
		check(answer.Err())
		for _, event := range answer.Events {
			events = append(events, strings.TrimSpace(event.Type.String()+" "+string(event.Kv.Value)))
		}
		if len(events) == 3 {
			break
		}
	}
	return seen{"events": events}
}

func (p *program) lease(ctx context.Context) seen {
	lease, err := p.client.Grant(ctx, 60)
	check(err)
	_, err = p.client.Put(ctx, "go/l", "here", clientv3.WithLease(lease.ID))
	check(err)
	info, err := p.client.TimeToLive(ctx, lease.ID, clientv3.WithAttachedKeys())
	check(err)
	refreshed, err := p.client.KeepAliveOnce(ctx, lease.ID)
	check(err)
	before := p.count(ctx, "go/l")
	_, err = p.client.Revoke(ctx, lease.ID)
	check(err)
	keys := []string{}
	for _, key := range info.Keys {
		keys = append(keys, string(key))
	}
	return seen{
		"keys": keys, "refreshed": refreshed.TTL, "left": info.TTL > 50 && info.TTL <= 60,
		"before": before, "after": p.count(ctx, "go/l"),
	}
}

func (p *program) lock(ctx context.Context) seen {
	one, two := p.session(), p.session()
	defer one.Close()
	defer two.Close()
	first, second := concurrency.NewMutex(one, "go-lock"), concurrency.NewMutex(two, "go-lock")
	check(first.Lock(ctx))
	tried := second.TryLock(ctx)
	soon, cancel := context.WithTimeout(ctx, meanwhile)
	waited := second.Lock(soon)
	cancel()
	check(first.Unlock(ctx))
	later := second.Lock(ctx)
	check(second.Unlock(ctx))
	return seen{
		"first": true, "meanwhile": tried == nil || waited == nil, "released": true,
		"later": later == nil,
	}
}

func (p *program) election(ctx context.Context) seen {
	one, two := p.session(), p.session()
	defer one.Close()
	defer two.Close()
	first, second := concurrency.NewElection(one, "go-office"), concurrency.NewElection(two, "go-office")
	check(first.Campaign(ctx, "one"))
	leaders := second.Observe(ctx)
	before := string((<-leaders).Kvs[0].Value)
	elected := make(chan error)
	go func() { elected <- second.Campaign(ctx, "two") }()
	check(first.Resign(ctx))
	check(<-elected)
	after := string((<-leaders).Kvs[0].Value)
	check(second.Resign(ctx))
	return seen{"before": before, "after": after}
}

func (p *program) auth(ctx context.Context) seen {
	_, anonymous := p.client.Get(ctx, "mine/a")
	_, wrong := p.connect(p.user, "wrong")
	known, err := p.connect(p.user, p.password)
	check(err)
	defer known.Close()
	_, err = known.Put(ctx, "mine/a", "allowed")
	check(err)
	found, err := known.Get(ctx, "mine/a")
	check(err)
	_, outside := known.Put(ctx, "other", "x")
	return seen{
		"anonymous": anonymous == nil, "wrong": words(wrong),
		"value": string(found.Kvs[0].Value), "outside": words(outside),
	}
}

func words(err error) string {
	if err == nil {
		return "OK"
	}
	for _, known := range []string{"authentication failed", "permission denied"} {
		if strings.Contains(err.Error(), known) {
			return known
		}
	}
	return err.Error()
}

func run(name string, scenario func(context.Context) seen) (found seen) {
	defer func() {
		if reason := recover(); reason != nil {
			found = seen{"error": fmt.Sprint(reason)}
		}
		found["scenario"] = name
	}()
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	return scenario(ctx)
}

func main() {
	arguments := os.Args[1:]
	endpoints, files, names := strings.Split(arguments[0], ","), arguments[1:4], arguments[4]
	flags := flag.NewFlagSet("login", flag.ExitOnError)
	user, password := flags.String("user", "", ""), flags.String("password", "", "")
	check(flags.Parse(arguments[5:]))
	authority, err := os.ReadFile(files[0])
	check(err)
	pool := x509.NewCertPool()
	if !pool.AppendCertsFromPEM(authority) {
		check(errors.New("no certificate of an authority"))
	}
	pair, err := tls.LoadX509KeyPair(files[1], files[2])
	check(err)
	config := &tls.Config{RootCAs: pool, Certificates: []tls.Certificate{pair}}
	p := &program{endpoints: endpoints, tls: config, user: *user, password: *password}
	p.client, err = p.connect("", "")
	check(err)
	defer p.client.Close()
	scenarios := map[string]func(context.Context) seen{
		"kv": p.kv, "stream": p.stream, "txn": p.txn, "watch": p.watch, "lease": p.lease,
		"lock": p.lock, "election": p.election, "auth": p.auth,
	}
	for _, name := range strings.Split(names, ",") {
		check(json.NewEncoder(os.Stdout).Encode(run(name, scenarios[name])))
	}
}
