package main

import (
	"fmt"
	"log"
	"math/rand"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/encoding/protowire"
)

// A pod has the layout in which kube-apiserver stores a Pod: a protobuf envelope around metadata
// with managed fields, a spec and a status. The spec and its managed fields never change.
type pod struct {
	identity    []byte
	annotation  string
	specFields  []byte
	spec        []byte
	containerID string
	message     string
	restarts    uint64
	changedAt   int64
}

var (
	conditions = []string{"Initialized", "PodScheduled", "ContainersReady", "Ready"}
	messages   = []string{
		"",
		"containers with unready status: [app]",
		"back-off 10s restarting failed container",
		"Readiness probe failed: HTTP probe failed with statuscode: 503",
	}
	words     = strings.Fields("DATABASE CACHE QUEUE METRICS TRACING AUTH STORAGE FEATURE UPSTREAM WORKER")
	suffixes  = strings.Fields("HOST PORT URL TIMEOUT REGION SECRET_NAME POOL_SIZE ENDPOINT")
	createdAt = time.Date(2026, 1, 1, 0, 0, 0, 0, time.UTC).Unix()
)

var statusFields = func() string {
	fields := `{"f:status":{"f:conditions":{`
	for _, condition := range conditions {
		fields += `"k:{\"type\":\"` + condition + `\"}":{".":{},"f:lastProbeTime":{},` +
			`"f:lastTransitionTime":{},"f:status":{},"f:type":{}},`
	}
	return strings.TrimSuffix(fields, ",") +
		`},"f:containerStatuses":{},"f:hostIP":{},"f:phase":{},"f:podIP":{},"f:startTime":{}}}`
}()

// newPod returns a pod of about "size" bytes. Environment variables make up the size.
func newPod(name string, size int, random *rand.Rand) *pod {
	template := randomHex(random, 5)
	owner := nested(13, text(1, "ReplicaSet"), text(3, "app-"+template), text(4, randomHex(random, 18)), text(5, "apps/v1"))
	p := &pod{
		identity: slices.Concat(
			text(1, name), text(2, "app-"+template+"-"), text(3, "default"), text(5, randomHex(random, 18)),
			timestamp(8, createdAt), pair(11, "app.kubernetes.io/name", "app"), pair(11, "pod-template-hash", template), owner,
		),
		annotation:  randomHex(random, 16),
		containerID: randomHex(random, 32),
		changedAt:   createdAt,
	}
	image, node := "registry.example/team/app@sha256:"+randomHex(random, 32), fmt.Sprint("node-", random.Intn(1000))
	p.setSpec(image, node, nil, "")
	if smallest := len(p.encode()); size < smallest {
		log.Fatalf("a pod needs about %d bytes, so it cannot have %d", smallest, size)
	}
	var variables []byte
	var fields strings.Builder
	for missing := size - len(p.encode()); len(variables)+fields.Len() < missing; {
		variable := fmt.Sprint(words[random.Intn(len(words))], "_", suffixes[random.Intn(len(suffixes))], "_", random.Intn(100))
		variables = append(variables, pair(7, variable, randomHex(random, 4+random.Intn(28)))...)
		fields.WriteString(`,"k:{\"name\":\"` + variable + `\"}":{".":{},"f:name":{},"f:value":{}}`)
	}
	p.setSpec(image, node, variables, fields.String())
	return p
}

func (p *pod) setSpec(image, node string, variables []byte, variableFields string) {
	mount := nested(9, text(1, "kube-api-access"), text(3, "/var/run/secrets/kubernetes.io/serviceaccount"))
	container := nested(2, text(1, "app"), text(2, image), variables, mount, text(13, "/dev/termination-log"), text(14, "IfNotPresent"))
	p.spec = nested(2, container, text(3, "Always"), text(6, "ClusterFirst"), text(8, "default"), text(10, node), text(19, "default-scheduler"))
	p.specFields = managedFields("kube-controller-manager", createdAt,
		`{"f:metadata":{"f:generateName":{},"f:labels":{".":{},"f:pod-template-hash":{}},"f:ownerReferences":{}},`+
			`"f:spec":{"f:containers":{"k:{\"name\":\"app\"}":{".":{},"f:env":{".":{}`+variableFields+
			`},"f:image":{},"f:imagePullPolicy":{},"f:name":{}}},"f:dnsPolicy":{},"f:restartPolicy":{},"f:schedulerName":{}}}`)
}

// update changes the status, as the kubelet does. One update in four is a restart of the container,
// and one in four also changes the length of an annotation, which moves all later bytes.
func (p *pod) update(random *rand.Rand) {
	p.changedAt += 1 + random.Int63n(600)
	p.message = messages[random.Intn(len(messages))]
	switch random.Intn(4) {
	case 0:
		p.restarts++
		p.containerID = randomHex(random, 32)
	case 1:
		p.annotation = randomHex(random, 8+random.Intn(16))
	}
}

func (p *pod) encode() []byte {
	metadata := nested(1, p.identity, pair(12, "checksum/config", p.annotation), p.specFields, managedFields("kubelet", p.changedAt, statusFields))
	envelope := nested(1, text(1, "v1"), text(2, "Pod"))
	return slices.Concat([]byte("k8s\x00"), envelope, nested(2, metadata, p.spec, p.encodeStatus()))
}

func (p *pod) encodeStatus() []byte {
	status := text(1, "Running")
	for _, condition := range conditions {
		value, since, message := "True", createdAt, ""
		if strings.HasSuffix(condition, "Ready") {
			since, message = p.changedAt, p.message
		}
		if message != "" {
			value = "False"
		}
		status = append(status, nested(2, text(1, condition), text(2, value), timestamp(4, since), text(6, message))...)
	}
	container := nested(8, text(1, "app"), integer(5, p.restarts), text(8, "containerd://"+p.containerID))
	return nested(3, status, text(5, "192.0.2.10"), text(6, "10.42.0.17"), timestamp(7, createdAt), container)
}

func managedFields(manager string, at int64, fields string) []byte {
	return nested(17, text(1, manager), text(2, "Update"), text(3, "v1"), timestamp(4, at), text(6, "FieldsV1"), nested(7, text(1, fields)))
}

func nested(field protowire.Number, parts ...[]byte) []byte {
	size := 0
	for _, part := range parts {
		size += len(part)
	}
	encoded := protowire.AppendTag(make([]byte, 0, size+8), field, protowire.BytesType)
	encoded = protowire.AppendVarint(encoded, uint64(size))
	for _, part := range parts {
		encoded = append(encoded, part...)
	}
	return encoded
}

func text(field protowire.Number, value string) []byte {
	return nested(field, []byte(value))
}

func integer(field protowire.Number, value uint64) []byte {
	return protowire.AppendVarint(protowire.AppendTag(nil, field, protowire.VarintType), value)
}

func pair(field protowire.Number, key, value string) []byte {
	return nested(field, text(1, key), text(2, value))
}

func timestamp(field protowire.Number, seconds int64) []byte {
	return nested(field, integer(1, uint64(seconds)), integer(2, 0))
}

func randomHex(random *rand.Rand, bytes int) string {
	data := make([]byte, bytes)
	random.Read(data)
	return fmt.Sprintf("%x", data)
}
