// Compares what the writers sent and a watcher saw with the history that the store has in the end.
package main

import (
	"sync"
	"time"

	"go.etcd.io/etcd/clientv3"
)

type write struct{ key, value string }

type event struct {
	write
	revision int64
	isDelete bool
}

// Stands for the revision of a write that failed, and so may or may not have been applied.
const unknownRevision = 0

var sent = struct {
	sync.Mutex
	revisions map[write]int64
}{revisions: map[write]int64{}}

func record(it write, revision int64) {
	sent.Lock()
	defer sent.Unlock()
	_, isKnown := sent.revisions[it]
	expect(!isKnown, "a write was lost, and then acknowledged again: ", it)
	sent.revisions[it] = revision
}

type history struct {
	sync.Mutex
	events []event
}

// Collects the events after the revision `last`. Every revision must arrive once, and in order.
func watchAll(client *clientv3.Client, last int64) *history {
	seen := &history{}
	all := client.Watch(background, "\x00", clientv3.WithFromKey(), clientv3.WithRev(last+1))
	go func() {
		for response := range all {
			must(0, response.Err())
			seen.Lock()
			for position, it := range response.Events {
				revision := it.Kv.ModRevision
				isNext := revision == last+1 || revision == last && position > 0
				expect(isNext, "the watch got revision ", revision, " after ", last)
				last = revision
				written := write{string(it.Kv.Key), string(it.Kv.Value)}
				seen.events = append(seen.events, event{written, last, it.Type == clientv3.EventTypeDelete})
			}
			seen.Unlock()
		}
	}()
	return seen
}

// Waits for a revision that has one event, and returns all events up to that one.
func (seen *history) through(revision int64) []event {
	for ; ; time.Sleep(10 * time.Millisecond) {
		seen.Lock()
		events := seen.events
		seen.Unlock()
		for position, it := range events {
			if it.revision >= revision {
				return events[:position+1]
			}
		}
	}
}

func checkHistory(watched, stored []event) {
	for position, it := range stored {
		if position >= len(watched) || watched[position] != it {
			expect(false, "the watch did not get the stored event ", it)
			break
		}
	}
	applied := map[write][]int64{}
	for _, it := range stored {
		if !it.isDelete {
			applied[it.write] = append(applied[it.write], it.revision)
		}
	}
	for it, acknowledged := range sent.revisions {
		revisions := applied[it]
		expect(len(revisions) <= 1, "a write was repeated: ", it, " at ", revisions)
		if acknowledged == unknownRevision {
			report.FailedButApplied += len(revisions)
		} else {
			isKept := len(revisions) > 0 && revisions[0] == acknowledged
			expect(isKept, "a write was lost: ", it, " at ", acknowledged)
		}
	}
}
