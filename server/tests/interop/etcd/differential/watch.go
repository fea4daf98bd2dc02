// Keeps the same watches open on both servers, and compares what each delivers.

package main

import (
	"context"

	pb "go.etcd.io/etcd/etcdserver/etcdserverpb"
)

// The watches on one gRPC stream to each server.
type watchSet struct {
	ctx     context.Context
	close   context.CancelFunc
	streams [2]*stream
	active  []*watch
	// Progress requests go unanswered until the store has reached this revision.
	latestStart int64
}

type watch struct {
	id      int64
	request *pb.WatchCreateRequest
	// The same watch through the gateway, if it has one.
	gateway [2]*stream
}

func (t *test) newWatchSet() *watchSet {
	set := &watchSet{}
	set.ctx, set.close = context.WithCancel(context.Background())
	for side, server := range t.servers {
		set.streams[side] = server.watchGRPC(set.ctx)
	}
	return set
}

// Starts over with one watch on all keys, which is never canceled.
func (t *test) reopenWatches() {
	if t.watches != nil {
		t.watches.close()
	}
	t.watches = t.newWatchSet()
	t.addWatch(t.watches, &pb.WatchCreateRequest{RangeEnd: unbounded, PrevKv: true})
}

func (t *test) createWatch() {
	request := t.watchRequest()
	if request.StartRevision == 0 || request.StartRevision >= t.compacted {
		t.addWatch(t.watches, request)
		return
	}
	// A compacted watch gets its own stream, because it blocks etcd's progress responses.
	set := t.newWatchSet()
	defer set.close()
	t.addWatch(set, request)
	for _, w := range set.active {
		t.compareControl("watch/compacted", request, set.streams)
		if w.gateway[0] != nil {
			t.compareControl("watch/compacted", request, w.gateway)
		}
	}
}

func (t *test) addWatch(set *watchSet, create *pb.WatchCreateRequest) {
	request := &pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: create}}
	w := &watch{request: create}
	// The gateway's watch cannot be asked for progress, so it comes first. etcd catches up all its
	// watches in one pass, and progress on the gRPC stream then shows that both are safe from a
	// compaction.
	if t.percent(33) {
		for side, server := range t.servers {
			w.gateway[side] = server.watchGateway(set.ctx, request)
		}
		t.count("watch/create", t.compareControl("watch/create", request, w.gateway))
	}
	response := t.sendControl("watch/create", request, set)
	w.id = integer(response["watch_id"])
	if response["canceled"] == nil {
		set.active = append(set.active, w)
	}
	for _, start := range []int64{create.StartRevision, t.revision + 1} {
		if start > set.latestStart {
			set.latestStart = start
		}
	}
}

func (t *test) cancelWatch() {
	set := t.watches
	if n := t.Intn(len(set.active)); n > 0 {
		t.compareWatches()
		cancel := &pb.WatchRequest_CancelRequest{
			CancelRequest: &pb.WatchCancelRequest{WatchId: set.active[n].id}}
		t.sendControl("watch/cancel", &pb.WatchRequest{RequestUnion: cancel}, set)
		set.active = append(set.active[:n], set.active[n+1:]...)
	}
}

func (t *test) sendControl(path string, request *pb.WatchRequest, set *watchSet) object {
	for _, stream := range set.streams {
		check(stream.send(request))
	}
	response := t.compareControl(path, request, set.streams)
	t.count(path, response)
	return response
}

func (t *test) compareControl(path string, request message, streams [2]*stream) object {
	responses := [2]object{streams[0].nextControl(), streams[1].nextControl()}
	t.compare(path, request, responses)
	t.watchMessages++
	return responses[0]
}

// Compares all events up to the current revision. A progress response marks their end, so one that
// overtakes events shows as a difference.
func (t *test) compareWatches() {
	set := t.watches
	for t.revision < set.latestStart {
		t.call(putMethod, t.put())
	}
	for _, stream := range set.streams {
		stream.waitForProgress(t.revision)
	}
	for _, w := range set.active {
		count := t.compareEvents(w.request, set.streams, w.id, 0)
		if w.gateway[0] != nil {
			t.compareEvents(w.request, w.gateway, w.request.WatchId, count)
		}
	}
}

func (t *test) compareEvents(request message, streams [2]*stream, id int64, atLeast int) int {
	etcd, quorate := streams[0].takeEvents(id, atLeast), streams[1].takeEvents(id, atLeast)
	t.ignoreInexactPrevKV(etcd)
	t.ignoreInexactPrevKV(quorate)
	t.compare("watch", request, [2]object{{"events": etcd}, {"events": quorate}})
	t.watchMessages += len(etcd)
	return len(etcd)
}
