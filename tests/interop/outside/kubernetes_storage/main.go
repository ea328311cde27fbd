// This program runs the storage tests that Kubernetes exports, on Kubernetes' own etcd store.
//
// It takes the flags of a Go test binary. STORAGE_ENDPOINT names the server, all of whose keys
// each test deletes. STORAGE_FEATURE_GATES has the format of kube-apiserver's --feature-gates.
package main

import (
	"log"
	"maps"
	"os"
	"reflect"
	"regexp"
	"runtime"
	"slices"
	"strings"
	"testing"

	"k8s.io/apiserver/pkg/features"
	suite "k8s.io/apiserver/pkg/storage/testing"
	"k8s.io/apiserver/pkg/util/feature"
	gates "k8s.io/component-base/featuregate/testing"
)

// withoutHooks lists the functions that need only a store.
var withoutHooks = []plainTest{
	suite.RunSendInitialEventsBackwardCompatibility,
	suite.RunTestClusterScopedWatch,
	suite.RunTestConditionalDelete,
	suite.RunTestCreateWithKeyExist,
	suite.RunTestCreateWithTTL,
	suite.RunTestDelayedWatchDelivery,
	suite.RunTestDeleteTriggerWatch,
	suite.RunTestDeleteWithConflict,
	suite.RunTestDeleteWithSuggestion,
	suite.RunTestDeleteWithSuggestionAndConflict,
	suite.RunTestDeleteWithSuggestionOfDeletedObject,
	suite.RunTestGet,
	suite.RunTestGetListRecursivePrefix,
	suite.RunTestGuaranteedUpdateWithConflict,
	suite.RunTestGuaranteedUpdateWithSuggestionAndConflict,
	suite.RunTestGuaranteedUpdateWithTTL,
	suite.RunTestKeySchema,
	suite.RunTestListPaging,
	suite.RunTestNamespaceScopedList,
	suite.RunTestNamespaceScopedWatch,
	suite.RunTestPreconditionalDeleteWithOnlySuggestionPass,
	suite.RunTestPreconditionalDeleteWithSuggestion,
	suite.RunTestUnconditionalDelete,
	suite.RunTestValidateDeletionWithOnlySuggestionValid,
	suite.RunTestValidateDeletionWithSuggestion,
	suite.RunTestWatch,
	suite.RunTestWatchContextCancel,
	suite.RunTestWatchDeleteEventObjectHaveLatestRV,
	suite.RunTestWatchFromNonZero,
	suite.RunTestWatchInitializationSignal,
	suite.RunTestWatcherTimeout,
	suite.RunWatchListMatchSingle,
	suite.RunWatchSemanticInitialEventsExtended,
	suite.RunWatchSemantics,
}

// The etcd store runs without the API server's watch cache, and therefore sends no bookmarks.
const (
	watchCache      = false
	cacheSnapshots  = false
	bookmarks       = false
	consistentReads = true
)

// withHooks has the other functions. A key is the function's name, with an optional ":variant".
var withHooks = map[string]func(*testing.T){
	"RunOptionalTestProgressNotify": onStore(func(t *testing.T, s *store) {
		suite.RunOptionalTestProgressNotify(ctx, t, s, s.advanceRevision)
	}),
	"RunTestCompactRevision": onStore(func(t *testing.T, s *store) {
		suite.RunTestCompactRevision(ctx, t, s, s.advanceRevision, s.compact)
	}),
	"RunTestConsistentList": onStore(func(t *testing.T, s *store) {
		suite.RunTestConsistentList(ctx, t, s, s.advanceRevision, watchCache, consistentReads, cacheSnapshots)
	}),
	"RunTestCreate": onStore(func(t *testing.T, s *store) {
		suite.RunTestCreate(ctx, t, s, s.checkStoredPod)
	}),
	"RunTestDeleteExpectedTransformOrDecodeError:decode": onStore(func(t *testing.T, s *store) {
		suite.RunTestDeleteExpectedTransformOrDecodeError(ctx, t, s, s.codec.broken.Store)
	}),
	"RunTestDeleteExpectedTransformOrDecodeError:transform": onStore(func(t *testing.T, s *store) {
		suite.RunTestDeleteExpectedTransformOrDecodeError(ctx, t, s, s.transformer.broken.Store)
	}),
	"RunTestDeleteWithConflictAndMissingExpectedTransformOrDecodeError": onStore(func(t *testing.T, s *store) {
		suite.RunTestDeleteWithConflictAndMissingExpectedTransformOrDecodeError(ctx, t, s, s.codec.broken.Store)
	}),
	"RunTestDeleteWithSuggestionAndMissingExpectedTransformOrDecodeError": onStore(func(t *testing.T, s *store) {
		suite.RunTestDeleteWithSuggestionAndMissingExpectedTransformOrDecodeError(ctx, t, s)
	}),
	"RunTestGetListNonRecursive": onStore(func(t *testing.T, s *store) {
		suite.RunTestGetListNonRecursive(ctx, t, s.advanceRevision, s)
	}),
	"RunTestGetListWithErrorAggregation": onStore(func(t *testing.T, s *store) {
		s.reportCorruptObjects()
		suite.RunTestGetListWithErrorAggregation(ctx, t, s, corruptionError())
	}),
	"RunTestGetListWithoutErrorAggregation": func(t *testing.T) {
		gates.SetFeatureGateDuringTest(t, feature.DefaultFeatureGate, features.AllowUnsafeMalformedObjectDeletion, false)
		suite.RunTestGetListWithoutErrorAggregation(ctx, t, newStore(t), corruptionError())
	},
	"RunTestGuaranteedUpdate": onStore(func(t *testing.T, s *store) {
		suite.RunTestGuaranteedUpdate(ctx, t, s, s.checkStoredPod)
	}),
	"RunTestGuaranteedUpdateChecksStoredData": onStore(func(t *testing.T, s *store) {
		suite.RunTestGuaranteedUpdateChecksStoredData(ctx, t, s)
	}),
	"RunTestList": onStore(func(t *testing.T, s *store) {
		t.Cleanup(func() { s.checkStreaming(t) }) // after the parallel subtests
		suite.RunTestList(ctx, t, s, s.compact, watchCache, s.lists)
	}),
	"RunTestListContinuation": onStore(func(t *testing.T, s *store) {
		suite.RunTestListContinuation(ctx, t, s, s.checkReads)
	}),
	"RunTestListContinuationWithFilter": onStore(func(t *testing.T, s *store) {
		suite.RunTestListContinuationWithFilter(ctx, t, s, s.checkReads)
	}),
	"RunTestListInconsistentContinuation": onStore(func(t *testing.T, s *store) {
		suite.RunTestListInconsistentContinuation(ctx, t, s, s.compact)
	}),
	"RunTestListPaginationRareObject": onStore(func(t *testing.T, s *store) {
		suite.RunTestListPaginationRareObject(ctx, t, s, s.checkReads)
	}),
	"RunTestListResourceVersionMatch": onStore(func(t *testing.T, s *store) {
		suite.RunTestListResourceVersionMatch(ctx, t, s)
	}),
	"RunTestStats:count": onStore(func(t *testing.T, s *store) {
		suite.RunTestStats(ctx, t, s, s.codec, s.transformer, false)
	}),
	"RunTestStats:size": onStore(func(t *testing.T, s *store) {
		must(t, s.EnableResourceSizeEstimation(s.podKeys))
		suite.RunTestStats(ctx, t, s, s.codec, s.transformer, true)
	}),
	"RunTestTransformationFailure": onStore(func(t *testing.T, s *store) {
		suite.RunTestTransformationFailure(ctx, t, s)
	}),
	"RunTestWatchDispatchBookmarkEvents": onStore(func(t *testing.T, s *store) {
		suite.RunTestWatchDispatchBookmarkEvents(ctx, t, s, bookmarks)
	}),
	"RunTestWatchError": onStore(func(t *testing.T, s *store) {
		suite.RunTestWatchError(ctx, t, s)
	}),
	"RunTestWatchFromZero": onStore(func(t *testing.T, s *store) {
		suite.RunTestWatchFromZero(ctx, t, s, s.compact)
	}),
	"RunTestWatchWithUnsafeDelete": onStore(func(t *testing.T, s *store) {
		suite.RunTestWatchWithUnsafeDelete(ctx, t, s, corruptionError())
	}),
	"RunWatchErrorIsBlockingFurtherEvents": onStore(func(t *testing.T, s *store) {
		suite.RunWatchErrorIsBlockingFurtherEvents(ctx, t, s)
	}),
}

func onStore(run func(*testing.T, *store)) func(*testing.T) {
	return func(t *testing.T) { run(t, newStore(t)) }
}

func functionName(function plainTest) string {
	qualified := runtime.FuncForPC(reflect.ValueOf(function).Pointer()).Name()
	return qualified[strings.LastIndex(qualified, ".")+1:]
}

func main() {
	if err := feature.DefaultMutableFeatureGate.Set(os.Getenv("STORAGE_FEATURE_GATES")); err != nil {
		log.Fatal(err)
	}
	// Some tests without hooks watch from the first revision, so they precede those that compact.
	var tests []testing.InternalTest
	for _, function := range withoutHooks {
		run := onStore(func(t *testing.T, s *store) { function(ctx, t, s) })
		tests = append(tests, testing.InternalTest{Name: functionName(function), F: run})
	}
	for _, name := range slices.Sorted(maps.Keys(withHooks)) {
		tests = append(tests, testing.InternalTest{Name: name, F: withHooks[name]})
	}
	testing.Main(regexp.MatchString, tests, nil, nil)
}
