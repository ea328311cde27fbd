package main

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"sync"
	"time"

	"go.etcd.io/etcd/tests/v3/robustness/client"
	"go.etcd.io/etcd/tests/v3/robustness/identity"
	"go.etcd.io/etcd/tests/v3/robustness/report"
	"go.etcd.io/etcd/tests/v3/robustness/traffic"
	"go.uber.org/zap"
	"golang.org/x/time/rate"
)

const (
	// With etcd's 200 ms, too many writes on a busy machine have an unknown outcome to be validated.
	requestTimeout = 2 * time.Second
	// The limit for each step after the traffic. It only ends a wait that hangs.
	finishTimeout = time.Minute
	keyCount      = 10
)

type generator struct {
	traffic.Traffic
	profile traffic.KeyValue
}

var generators = map[string]generator{
	"EtcdPut":                {traffic.EtcdPut, traffic.KeyValueHigh},
	"EtcdPutDeleteLease":     {traffic.EtcdPutDeleteLease, traffic.KeyValueMedium},
	"EtcdDelete":             {traffic.EtcdDelete, traffic.KeyValueMedium},
	"Kubernetes":             {traffic.Kubernetes, traffic.KeyValueHigh},
	"KubernetesCreateDelete": {traffic.KubernetesCreateDelete, traffic.KeyValueMedium},
}

// record sends traffic to an empty cluster until standard input ends. It saves the history even if it fails.
func record(name, directory string, endpoints []string) error {
	load, known := generators[name]
	if !known {
		return fmt.Errorf("unknown generator %q", name)
	}
	saved, err := report.NewTestReport(zap.NewNop(), directory, nil,
		&report.TrafficDetail{ExpectUniqueRevision: load.ExpectUniqueRevision()})
	if err != nil {
		return err
	}
	traffic.RequestTimeout = requestTimeout
	ids, start := identity.NewIDProvider(), time.Now()
	clients, watchers := client.NewSet(ids, start), client.NewSet(ids, start)
	lastRevision, watched := make(chan int64, 1), make(chan error, 1)
	go func() {
		watched <- client.CollectClusterWatchEvents(context.Background(), client.CollectClusterWatchEventsParam{
			Lg: zap.NewNop(), Endpoints: endpoints, MaxRevisionChan: lastRevision, ClientSet: watchers,
		})
	}()

	if err = errors.Join(load.send(clients, endpoints), writeLastKey(clients, endpoints)); err == nil {
		lastRevision <- report.OperationsMaxRevision(clients.Reports())
		select {
		case err = <-watched:
		case <-time.After(finishTimeout):
			err = errors.New("the watch on a member did not reach the last revision")
		}
	}
	saved.SetClientReports(slices.Concat(clients.Reports(), watchers.Reports()))
	return errors.Join(err, saved.SaveEtcdData())
}

// send runs the loops for keys, watches and compactions until standard input ends.
func (load generator) send(clients *client.ClientSet, endpoints []string) error {
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	if err := traffic.CheckEmptyDatabaseAtStart(ctx, zap.NewNop(), endpoints, clients); err != nil {
		return err
	}
	compactor, err := clients.NewClient(endpoints)
	if err != nil {
		return err
	}
	var loops, compaction sync.WaitGroup
	finish := make(chan struct{})
	if err := load.startClients(ctx, &loops, clients, endpoints, finish); err != nil {
		return err
	}
	compacting, stopCompacting := context.WithCancel(ctx)
	defer stopCompacting()
	compaction.Go(func() {
		for !load.compact(compacting, compactor, finish) {
		}
	})
	// The only command stops the compactions. Its echo confirms that no further one is sent.
	for commands := bufio.NewScanner(os.Stdin); commands.Scan(); {
		stopCompacting()
		compaction.Wait()
		fmt.Println(commands.Text())
	}
	close(finish)
	deadline := time.AfterFunc(finishTimeout, cancel)
	loops.Wait()
	compaction.Wait()
	if !deadline.Stop() {
		return errors.New("a request was still waiting for its response long after the last fault")
	}
	return nil
}

func (load generator) startClients(
	ctx context.Context, loops *sync.WaitGroup, clients *client.ClientSet, endpoints []string, finish <-chan struct{},
) error {
	limiter := rate.NewLimiter(rate.Limit(load.profile.MaximalQPS), load.profile.BurstableQPS)
	keys, objects := traffic.NewKeyStore(keyCount, "key"), traffic.NewKubernetesStorage()
	writes := traffic.RunTrafficLoopParam{
		QPSLimiter: limiter, KeyStore: keys, Storage: objects, Finish: finish,
		IDs: clients.IdentityProvider(), LeaseIDStorage: identity.NewLeaseIDStorage(),
		NonUniqueRequestConcurrencyLimiter: traffic.NewConcurrencyLimiter(load.profile.MaxNonUniqueRequestConcurrency),
	}
	watches := traffic.RunWatchLoopParam{
		QPSLimiter: limiter, KeyStore: keys, Storage: objects, Finish: finish,
		Config: traffic.WatchDefault, Logger: zap.NewNop(),
	}
	return errors.Join(
		traffic.SimulateKeyValueTraffic(ctx, loops, &load.profile, endpoints, clients, load, writes),
		traffic.SimulateWatchTraffic(ctx, loops, &watches.Config, endpoints, clients, load, watches),
	)
}

// compact runs the loop of compactions, and returns false if the loop must be restarted.
//
// The loop draws a revision between its last compaction and the revision of the first member. It panics
// if that range is empty, which is legitimate while the first member lags behind the others.
func (load generator) compact(ctx context.Context, compactor *client.RecordingClient, finish <-chan struct{}) bool {
	defer func() {
		if cause := recover(); cause != nil && !strings.HasPrefix(fmt.Sprint(cause), "invalid argument to Int") {
			panic(cause)
		}
	}()
	load.RunCompactLoop(ctx, compactor, traffic.RunCompactLoopParam{Period: traffic.CompactionDefault.Period, Finish: finish})
	return true
}

// writeLastKey ends the history with a successful write, which the validators require.
func writeLastKey(clients *client.ClientSet, endpoints []string) error {
	writer, err := clients.NewClient(endpoints)
	if err != nil {
		return err
	}
	for deadline := time.Now().Add(finishTimeout); time.Now().Before(deadline); time.Sleep(time.Second) {
		ctx, cancel := context.WithDeadline(context.Background(), deadline)
		_, err = writer.Put(ctx, "last", fmt.Sprint(clients.IdentityProvider().NewRequestID()))
		cancel()
		if err == nil {
			return nil
		}
	}
	return fmt.Errorf("no write succeeded after the traffic: %w", err)
}
