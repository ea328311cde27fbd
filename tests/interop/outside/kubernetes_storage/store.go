package main

import (
	"context"
	"os"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/kubernetes"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/serializer"
	"k8s.io/apiserver/pkg/apis/example"
	examplev1 "k8s.io/apiserver/pkg/apis/example/v1"
	"k8s.io/apiserver/pkg/storage"
	"k8s.io/apiserver/pkg/storage/etcd3"
	suite "k8s.io/apiserver/pkg/storage/testing"
	"k8s.io/utils/clock"
)

const (
	podPrefix   = "/pods/"
	valuePrefix = "test!" // the suite expects this prefix on stored values
)

var (
	ctx  = context.Background()
	pods = example.Resource("pods")
)

type plainTest func(context.Context, *testing.T, storage.Interface)

// store is Kubernetes' etcd store, with the parts that the suite's hooks inspect or replace.
type store struct {
	storage.Interface
	direct      *kubernetes.Client // for the hooks and the compactor, whose reads must not be counted
	reads       *suite.KVRecorder
	lists       *suite.KubernetesRecorder
	codec       *breakableCodec
	prefixer    *suite.PrefixTransformer
	transformer *replaceableTransformer
}

// newStore deletes all keys of the server, and returns a store that lasts until the test ends.
func newStore(t *testing.T) *store {
	s := &store{
		direct:      connect(t),
		codec:       &breakableCodec{Codec: podCodec(t)},
		prefixer:    suite.NewPrefixTransformer([]byte(valuePrefix), false),
		transformer: &replaceableTransformer{},
	}
	s.transformer.replace(s.prefixer)
	_, err := s.direct.KV.Delete(ctx, "", clientv3.WithPrefix())
	must(t, err)

	recorded := connect(t)
	s.lists = suite.NewKubernetesRecorder(recorded.Kubernetes)
	s.reads = suite.NewKVRecorder(recorded.KV, s.lists)
	recorded.Kubernetes, recorded.KV = s.lists, s.reads

	// Without an interval, the compactor only observes the compactions of others.
	compactor := etcd3.NewCompactor(s.direct.Client, 0, clock.RealClock{}, nil)
	t.Cleanup(compactor.Stop)
	// By default a lease outlasts its TTL by up to a minute, but the suite waits for only 30 s.
	leases := etcd3.NewDefaultLeaseManagerConfig()
	leases.ReuseDurationSeconds = 1
	versioner := storage.APIObjectVersioner{}
	inner, err := etcd3.New(
		recorded, compactor, s.codec,
		func() runtime.Object { return &example.Pod{} },
		func() runtime.Object { return &example.PodList{} },
		"", podPrefix, pods, s.transformer, leases, etcd3.NewDefaultDecoder(s.codec, versioner), versioner,
	)
	must(t, err)
	t.Cleanup(inner.Close)
	s.Interface = inner
	return s
}

func connect(t *testing.T) *kubernetes.Client {
	endpoint := os.Getenv("STORAGE_ENDPOINT")
	if endpoint == "" {
		t.Fatal("STORAGE_ENDPOINT is not set")
	}
	client, err := kubernetes.New(clientv3.Config{Endpoints: []string{endpoint}, DialTimeout: time.Minute})
	must(t, err)
	t.Cleanup(func() { client.Close() })
	return client
}

func podCodec(t *testing.T) runtime.Codec {
	scheme := runtime.NewScheme()
	metav1.AddToGroupVersion(scheme, metav1.SchemeGroupVersion)
	must(t, example.AddToScheme(scheme))
	must(t, examplev1.AddToScheme(scheme))
	return serializer.NewCodecFactory(scheme).LegacyCodec(examplev1.SchemeGroupVersion)
}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}
