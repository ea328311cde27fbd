package main

import (
	"hash/crc32"
	"sync"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"
)

// A version is the mod revision of a key and the CRC-32 of its value. It is zero for a missing key.
type version [2]int64

func newVersion(revision int64, value []byte) version {
	return version{revision, int64(crc32.ChecksumIEEE(value))}
}

func versionOf(kv *mvccpb.KeyValue) version {
	return newVersion(kv.GetModRevision(), kv.GetValue())
}

// A write is an acknowledged transaction.
type write struct {
	Key     string  `json:"key"`
	Version version `json:"version"`
	SentMs  float64 `json:"sent_ms"`
	DoneMs  float64 `json:"done_ms"`
}

// An event was delivered by the watch on the prefix Watch.
type event struct {
	Watch      string  `json:"watch"`
	Key        string  `json:"key"`
	Version    version `json:"version"`
	Previous   version `json:"previous"`
	ReceivedMs float64 `json:"received_ms"`
}

// A read is a linearizable read, sent after the write of Expected was acknowledged.
type read struct {
	Key      string  `json:"key"`
	Version  version `json:"version"`
	Expected version `json:"expected"`
}

// A history is what the clients saw since the previous command.
type history struct {
	Seconds       float64            `json:"seconds"`
	Writes        []write            `json:"writes,omitempty"`
	Events        []event            `json:"events,omitempty"`
	Reads         []read             `json:"reads,omitempty"`
	Listed        map[string]version `json:"listed,omitempty"`
	Puts          []putOutcome       `json:"puts,omitempty"`
	ExpiredLeases []string           `json:"expired_leases,omitempty"`
}

var (
	historyLock sync.Mutex
	recorded    history
	started     = time.Now()
)

// record calls "change" with exclusive access to the history.
func record(change func(*history)) {
	historyLock.Lock()
	defer historyLock.Unlock()
	change(&recorded)
}

func nowMs() float64 {
	return float64(time.Since(started).Microseconds()) / 1000
}
