// Reads one watch stream. Timing decides how revisions are batched into responses, so the events
// are collected per watch, and only the rules for batches are checked.

package main

import (
	"context"
	"encoding/json"
	"log"
	"sync"

	pb "go.etcd.io/etcd/etcdserver/etcdserverpb"
)

type stream struct {
	// The server and the transport, for failure messages.
	source string
	send   func(*pb.WatchRequest) error

	mutex sync.Mutex
	// Responses that create or cancel a watch.
	controls []object
	events   map[int64][]any
	// For each open watch, the revision through which it has delivered everything.
	delivered map[int64]int64
	progress  int64
}

type change struct {
	key      string
	revision int64
}

func changeOf(event any) change {
	kv := event.(object)["kv"].(object)
	return change{kv["key"].(string), integer(kv["mod_revision"])}
}

func (s *server) watchGRPC(ctx context.Context) *stream {
	client := must(pb.NewWatchClient(s.connection).Watch(ctx))
	result := readStream(ctx, s.name, func() (object, error) {
		response, err := client.Recv()
		if err != nil {
			return nil, err
		}
		return toObject(response), nil
	})
	result.send = client.Send
	return result
}

func (s *server) watchGateway(ctx context.Context, request *pb.WatchRequest) *stream {
	decoder := json.NewDecoder(s.post(ctx, "watch", toJSON(request)).Body)
	return readStream(ctx, s.name+"'s gateway", func() (object, error) {
		var line map[string]object
		err := decoder.Decode(&line)
		return line["result"], err
	})
}

func readStream(ctx context.Context, source string, receive func() (object, error)) *stream {
	s := &stream{source: source, events: map[int64][]any{}, delivered: map[int64]int64{}}
	go func() {
		for response, err := receive(); ctx.Err() == nil; response, err = receive() {
			s.record(must(response, err))
		}
	}()
	return s
}

func (s *stream) record(response object) {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	id := integer(response["watch_id"])
	events, _ := response["events"].([]any)
	delivered, isOpen := s.delivered[id]
	switch {
	case response["canceled"] != nil:
		delete(s.delivered, id)
		s.controls = append(s.controls, response)
	case response["created"] != nil:
		s.delivered[id] = 0
		s.controls = append(s.controls, response)
	case id == -1:
		s.progress = revisionOf(response)
	case !isOpen || len(events) == 0:
		log.Fatalf("unexpected watch response: %v", response)
	}
	for _, event := range events {
		revision := changeOf(event).revision
		if revision <= delivered || revision > revisionOf(response) {
			log.Fatalf("revision %d is split, repeated or above the header: %v", revision, response)
		}
		s.delivered[id] = revision
		s.events[id] = append(s.events[id], event)
	}
}

// Polls a condition with the mutex held.
func (s *stream) waitFor(what string, condition func() bool) {
	waitFor(what+" on "+s.source, func() bool {
		s.mutex.Lock()
		defer s.mutex.Unlock()
		return condition()
	})
}

func (s *stream) nextControl() (response object) {
	s.waitFor("a watch to be created or canceled", func() bool {
		if len(s.controls) > 0 {
			response, s.controls = s.controls[0], s.controls[1:]
		}
		return response != nil
	})
	return response
}

// Repeats the request, because etcd drops it while a watch is catching up.
func (s *stream) waitForProgress(revision int64) {
	request := &pb.WatchRequest_ProgressRequest{ProgressRequest: &pb.WatchProgressRequest{}}
	s.waitFor("watch progress", func() bool {
		if s.progress < revision {
			check(s.send(&pb.WatchRequest{RequestUnion: request}))
		}
		return s.progress >= revision
	})
}

func (s *stream) takeEvents(id int64, atLeast int) (events []any) {
	s.waitFor("events", func() bool {
		events = append(events, s.events[id]...)
		delete(s.events, id)
		if len(s.controls) > 0 {
			log.Panicf("unexpected watch response from %s: %v", s.source, s.controls[0])
		}
		return len(events) >= atLeast
	})
	return events
}
