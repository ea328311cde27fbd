package main

import (
	"encoding/json"
	"os"
	"path/filepath"
	"time"

	"github.com/anishathalye/porcupine"
	"go.etcd.io/etcd/tests/v3/robustness/model"
	"go.etcd.io/etcd/tests/v3/robustness/report"
	"go.etcd.io/etcd/tests/v3/robustness/validate"
	"go.uber.org/zap"
)

// verdict is the content of verdict.json. A validator that did not run has an empty result.
type verdict struct {
	Results   map[string]string `json:"results"`
	Successes map[string]int    `json:"successes"` // by the kind of request
	Errors    map[string]int    `json:"errors"`    // by their text
	Events    int               `json:"events"`
}

// validateHistory writes verdict.json into the directory, and history.html if the history is not linearizable.
// A violation is part of the verdict, not an error.
func validateHistory(directory string, timeout time.Duration) error {
	reports, err := report.LoadClientReports(directory)
	if err != nil {
		return err
	}
	detail, err := report.LoadTrafficDetail(directory)
	if err != nil {
		return err
	}
	log, err := zap.NewDevelopment(zap.AddStacktrace(zap.PanicLevel))
	if err != nil {
		return err
	}
	found := count(reports)
	// Without the persisted requests, etcd still validates linearizability.
	var requests []model.EtcdRequest
	persisted, unexplained := persistedOperations(reports)
	if unexplained == nil {
		reports = withKnownOutcomes(reports, persisted)
		for _, operation := range persisted {
			requests = append(requests, requestOf(operation))
		}
	}
	config := validate.Config{ExpectRevisionUnique: detail.ExpectUniqueRevision}
	result := validate.ValidateAndReturnVisualize(log, config, reports, requests, timeout)
	if linearization := result.Linearization; linearization.Status == validate.Failure {
		page := filepath.Join(directory, "history.html")
		if err := porcupine.VisualizePath(linearization.Model, linearization.Info, page); err != nil {
			return err
		}
	}
	found.Results = map[string]string{
		"revisions":     validate.ResultFromError(unexplained).String(),
		"assumptions":   result.Assumptions.String(),
		"linearization": result.Linearization.String(),
		"watch":         result.Watch.String(),
		"serializable":  result.Serializable.String(),
	}
	text, err := json.MarshalIndent(found, "", "  ")
	if err != nil {
		return err
	}
	return os.WriteFile(filepath.Join(directory, "verdict.json"), text, 0o644)
}

func count(reports []report.ClientReport) verdict {
	found := verdict{Successes: map[string]int{}, Errors: map[string]int{}}
	for _, client := range reports {
		found.Events += client.WatchEventCount()
		for _, operation := range client.KeyValue {
			request, response := requestOf(operation), responseOf(operation)
			switch {
			case response.Error != "" || response.ClientError != "":
				found.Errors[response.Error+response.ClientError]++
			case request.Type == model.Range && request.Range.Revision != 0:
				found.Successes["pastRange"]++
			default:
				found.Successes[string(request.Type)]++
			}
		}
	}
	return found
}
