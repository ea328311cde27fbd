package main

import (
	"bytes"
	"context"
	"errors"
	"strconv"
	"sync/atomic"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/apimachinery/pkg/util/wait"
	"k8s.io/apiserver/pkg/apis/example"
	"k8s.io/apiserver/pkg/features"
	"k8s.io/apiserver/pkg/storage"
	"k8s.io/apiserver/pkg/storage/etcd3"
	support "k8s.io/apiserver/pkg/storage/feature"
	suite "k8s.io/apiserver/pkg/storage/testing"
	"k8s.io/apiserver/pkg/storage/value"
	"k8s.io/apiserver/pkg/util/feature"
)

var errBroken = errors.New("the test made this value unreadable")

// breakableCodec fails to decode while broken is set.
type breakableCodec struct {
	runtime.Codec
	broken atomic.Bool
}

func (c *breakableCodec) Decode(
	data []byte, kind *schema.GroupVersionKind, into runtime.Object,
) (runtime.Object, *schema.GroupVersionKind, error) {
	if c.broken.Load() {
		return nil, nil, errBroken
	}
	return c.Codec.Decode(data, kind, into)
}

// replaceableTransformer lets a test replace the transformer, which is private to the etcd store.
// It fails to read while broken is set.
type replaceableTransformer struct {
	current atomic.Pointer[value.Transformer]
	broken  atomic.Bool
}

// replace installs a transformer, and returns a function that restores the previous one.
func (r *replaceableTransformer) replace(next value.Transformer) func() {
	previous := r.current.Swap(&next)
	return func() { r.current.Store(previous) }
}

func (r *replaceableTransformer) TransformFromStorage(
	ctx context.Context, data []byte, about value.Context,
) ([]byte, bool, error) {
	if r.broken.Load() {
		return nil, false, errBroken
	}
	return (*r.current.Load()).TransformFromStorage(ctx, data, about)
}

func (r *replaceableTransformer) TransformToStorage(ctx context.Context, data []byte, about value.Context) ([]byte, error) {
	return (*r.current.Load()).TransformToStorage(ctx, data, about)
}

func (s *store) UpdatePrefixTransformer(modify suite.PrefixTransformerModifier) func() {
	return s.transformer.replace(modify(suite.NewPrefixTransformer([]byte(valuePrefix), false)))
}

func (s *store) UpdateTransformer(modify suite.TransformerModifier) func() {
	return s.transformer.replace(modify(*s.transformer.current.Load()))
}

// corruptionError returns the etcd store's error for a corrupt object, whose type is private.
func corruptionError() error {
	unreadable := &replaceableTransformer{}
	unreadable.broken.Store(true)
	_, _, err := etcd3.WithCorruptObjErrorHandlingTransformer(unreadable).TransformFromStorage(ctx, nil, nil)
	return err
}

func (s *store) reportCorruptObjects() {
	s.Interface = etcd3.NewStoreWithUnsafeCorruptObjectDeletion(s.Interface, pods)
}

func (s *store) advanceRevision(ctx context.Context, t *testing.T) int64 {
	response, err := s.direct.KV.Put(ctx, "/unrelated", "")
	must(t, err)
	return response.Header.Revision
}

// compact compacts as another API server would, and waits until the store has observed it.
func (s *store) compact(ctx context.Context, t *testing.T, resourceVersion string) {
	revision, err := strconv.ParseInt(resourceVersion, 10, 64)
	must(t, err)
	// API servers agree on compactions through the version of a key. A wrong guess returns that version.
	version, _, compacted, err := etcd3.Compact(ctx, s.direct.Client, 0, revision)
	must(t, err)
	if compacted != revision {
		_, _, _, err = etcd3.Compact(ctx, s.direct.Client, version, revision)
		must(t, err)
	}
	observed := func(context.Context) (bool, error) { return s.CompactRevision() == revision, nil }
	must(t, wait.PollUntilContextTimeout(ctx, 20*time.Millisecond, time.Minute, true, observed))
}

func (s *store) podKeys(ctx context.Context) ([]string, error) {
	response, err := s.direct.KV.Get(ctx, podPrefix, clientv3.WithPrefix(), clientv3.WithKeysOnly())
	if err != nil {
		return nil, err
	}
	var keys []string
	for _, pair := range response.Kvs {
		keys = append(keys, string(pair.Key))
	}
	return keys, nil
}

// checkStoredPod checks that the key holds a pod without the fields that are derived on reading.
func (s *store) checkStoredPod(ctx context.Context, t *testing.T, key string) {
	response, err := s.direct.KV.Get(ctx, key)
	must(t, err)
	if len(response.Kvs) != 1 {
		t.Fatalf("%s has %d values, want 1", key, len(response.Kvs))
	}
	var pod example.Pod
	must(t, runtime.DecodeInto(s.codec, bytes.TrimPrefix(response.Kvs[0].Value, []byte(valuePrefix)), &pod))
	if pod.ResourceVersion != "" || pod.SelfLink != "" {
		t.Errorf("%s is stored with resourceVersion %q and selfLink %q", key, pod.ResourceVersion, pod.SelfLink)
	}
}

// checkReads checks how many objects and range requests a list has needed.
func (s *store) checkReads(t *testing.T, pageSize, objects uint64) {
	if got := s.prefixer.GetReadsAndReset(); got != objects {
		t.Errorf("the list read %d objects, want %d", got, objects)
	}
	// The store doubles the limit with each further request. No list of the suite reaches its maximum.
	requests := uint64(1)
	for fetched := uint64(1); pageSize > 0 && fetched < objects; requests++ {
		fetched += pageSize << requests
	}
	if got := s.reads.GetReadsAndReset() + s.reads.GetStreamReadsAndReset(); got != requests {
		t.Errorf("the list sent %d requests, want %d", got, requests)
	}
}

// checkStreaming fails if the store has ignored the feature gate, or has fallen back from RangeStream to Range.
func (s *store) checkStreaming(t *testing.T) {
	streamed := s.reads.GetStreamReadsAndReset() > 0 && support.DefaultFeatureSupportChecker.Supports(storage.RangeStream)
	if want := feature.DefaultFeatureGate.Enabled(features.EtcdRangeStream); streamed != want {
		t.Errorf("lists used RangeStream: %v, want %v", streamed, want)
	}
}
