package main

import (
	"cmp"
	"fmt"
	"math"
	"slices"
	"time"

	"github.com/anishathalye/porcupine"
	"go.etcd.io/etcd/server/v3/storage/mvcc"
	"go.etcd.io/etcd/tests/v3/robustness/model"
	"go.etcd.io/etcd/tests/v3/robustness/report"
)

// observation is what the watchers saw of one revision.
type observation struct {
	events []model.WatchEvent
	first  time.Duration
}

// writes holds the operations of a history that may have changed the store, in the order of their calls.
type writes struct {
	acknowledged map[int64][]porcupine.Operation // the transactions that created each revision
	uncertain    []porcupine.Operation           // failed transactions, followed by the revocations of leases
	grants       []porcupine.Operation
	compactions  []porcupine.Operation
}

func requestOf(operation porcupine.Operation) model.EtcdRequest {
	return operation.Input.(model.EtcdRequest)
}

func responseOf(operation porcupine.Operation) model.MaybeEtcdResponse {
	return operation.Output.(model.MaybeEtcdResponse)
}

// persistedOperations returns the operations that took effect, in the order of their revisions.
// A failed one is marked with the revision that it created, and may have taken effect at any later time.
//
// etcd's tests read this list from etcd's write-ahead log. Ours contains database pages, so the list is
// derived from the history. Watch events only select among the operations whose response does not show
// their effect. The validators compute the expected events and values from the requests.
//
// It fails unless exactly one request accounts for each revision.
func persistedOperations(reports []report.ClientReport) ([]porcupine.Operation, error) {
	var operations []porcupine.Operation
	for _, client := range reports {
		operations = append(operations, client.KeyValue...)
	}
	slices.SortFunc(operations, func(a, b porcupine.Operation) int { return cmp.Compare(a.Call, b.Call) })
	candidates, observed := classify(operations), observations(reports)
	last := report.OperationsMaxRevision(reports)
	for revision := range observed {
		last = max(last, revision)
	}
	state := model.DeterministicModel(model.ModelKeys(operations)).Init().(model.EtcdState)
	for _, grant := range candidates.grants {
		state, _ = state.Step(requestOf(grant))
	}
	persisted := candidates.grants
	for revision := int64(2); revision <= last; revision++ {
		operation, err := candidates.takeNext(state, observed[revision])
		if err != nil {
			return nil, fmt.Errorf("revision %d: %w", revision, err)
		}
		if state, _ = state.Step(requestOf(operation)); state.Revision != revision {
			return nil, fmt.Errorf("revision %d: its acknowledged request changes nothing in etcd's model", revision)
		}
		if responseOf(operation).Error != "" {
			operation.Output = model.MaybeEtcdResponse{Persisted: true, PersistedRevision: revision}
			operation.Return = math.MaxInt64
		}
		persisted = append(persisted, operation)
	}
	// At the end of the list, a compaction may take effect at any time.
	return append(persisted, provenCompactions(candidates.compactions)...), nil
}

// withKnownOutcomes replaces each failed write by its persisted version, or removes it if there is none.
//
// This only makes the validation stricter. etcd does the same, but only for unique writes, and each of
// the others can double the states of its model.
func withKnownOutcomes(reports []report.ClientReport, persisted []porcupine.Operation) []report.ClientReport {
	reports = slices.Clone(reports)
	for number, client := range reports {
		var known []porcupine.Operation
		for _, one := range client.KeyValue {
			isSame := func(other porcupine.Operation) bool { return other.ClientId == one.ClientId && other.Call == one.Call }
			if request := requestOf(one); request.IsRead() || responseOf(one).Error == "" {
				known = append(known, one)
			} else if index := slices.IndexFunc(persisted, isSame); index >= 0 {
				known = append(known, persisted[index])
			}
		}
		reports[number].KeyValue = known
	}
	return reports
}

// provenCompactions returns the failed compactions without which a later one would not have been refused.
// The compactions come from one client, so they do not overlap.
func provenCompactions(compactions []porcupine.Operation) (proven []porcupine.Operation) {
	revisionOf := func(operation porcupine.Operation) int64 { return requestOf(operation).Compact.Revision }
	var failed []porcupine.Operation // by revision
	compacted := int64(-1)
	for _, operation := range compactions {
		switch response, revision := responseOf(operation), revisionOf(operation); {
		case response.Error != "":
			failed = append(failed, operation)
			slices.SortStableFunc(failed, func(a, b porcupine.Operation) int { return cmp.Compare(revisionOf(a), revisionOf(b)) })
		case response.ClientError == "":
			compacted = revision
		case response.ClientError == mvcc.ErrCompacted.Error() && revision > compacted:
			if index := slices.IndexFunc(failed, func(one porcupine.Operation) bool { return revisionOf(one) >= revision }); index >= 0 {
				proven, compacted = append(proven, failed[index]), revisionOf(failed[index])
			}
		}
	}
	return proven
}

func classify(operations []porcupine.Operation) writes {
	found := writes{acknowledged: map[int64][]porcupine.Operation{}}
	var revocations []porcupine.Operation
	for _, operation := range operations {
		request, response := requestOf(operation), responseOf(operation)
		switch failed := response.Error != ""; {
		case request.Type == model.LeaseGrant && !failed:
			found.grants = append(found.grants, operation)
		case request.Type == model.LeaseRevoke:
			revocations = append(revocations, operation)
		case request.Type == model.Compact:
			found.compactions = append(found.compactions, operation)
		case request.Type == model.Txn && failed:
			found.uncertain = append(found.uncertain, operation)
		case request.Type == model.Txn && changedKeys(request.Txn, response.Txn):
			found.acknowledged[response.Revision] = append(found.acknowledged[response.Revision], operation)
		}
	}
	// If both explain an event, the deletion must win, because later writes may still use the lease.
	found.uncertain = append(found.uncertain, revocations...)
	return found
}

func changedKeys(request *model.TxnRequest, response *model.TxnResponse) bool {
	executed := request.OperationsOnSuccess
	if response.Failure {
		executed = request.OperationsOnFailure
	}
	return slices.ContainsFunc(executed, func(step model.EtcdOperation) bool { return step.Type == model.PutOperation }) ||
		slices.ContainsFunc(response.Results, func(result model.EtcdOperationResult) bool { return result.Deleted > 0 })
}

func observations(reports []report.ClientReport) map[int64]observation {
	observed := map[int64]observation{}
	for _, client := range reports {
		for _, watch := range client.Watch {
			for _, response := range watch.Responses {
				byRevision := map[int64][]model.WatchEvent{}
				for _, event := range response.Events {
					byRevision[event.Revision] = append(byRevision[event.Revision], event)
				}
				for revision, events := range byRevision {
					if earlier, seen := observed[revision]; !seen || response.Time < earlier.first {
						observed[revision] = observation{events, response.Time}
					}
				}
			}
		}
	}
	return observed
}

// takeNext returns the operation that created the revision after that of state.
func (w *writes) takeNext(state model.EtcdState, seen observation) (porcupine.Operation, error) {
	switch operations := w.acknowledged[state.Revision+1]; {
	case len(operations) == 1:
		return operations[0], nil
	case len(operations) > 1:
		return porcupine.Operation{}, fmt.Errorf("%d writes were acknowledged with it", len(operations))
	}
	for index, operation := range w.uncertain {
		if explains(operation, state, seen) {
			w.uncertain = slices.Delete(w.uncertain, index, index+1)
			return operation, nil
		}
	}
	return porcupine.Operation{}, fmt.Errorf("no request accounts for it; the watchers saw %+v", seen.events)
}

// explains reports whether the operation, applied to state, has exactly the effect that the watchers saw.
func explains(operation porcupine.Operation, state model.EtcdState, seen observation) bool {
	response := responseOf(operation)
	if operation.Call > seen.first.Nanoseconds() || response.Error == "" && response.Revision != state.Revision+1 {
		return false
	}
	next, _ := state.Step(requestOf(operation))
	changes := map[model.Event]bool{}
	for index, key := range state.Keys {
		switch before, after := state.KeyValues[index], next.KeyValues[index]; {
		case after == nil && before != nil:
			changes[model.Event{Type: model.DeleteOperation, Key: key}] = true
		case after != nil && after.ModRevision > state.Revision:
			changes[model.Event{Type: model.PutOperation, Key: key, Value: after.Value}] = true
		}
	}
	return len(changes) == len(seen.events) &&
		!slices.ContainsFunc(seen.events, func(event model.WatchEvent) bool { return !changes[event.Event] })
}
