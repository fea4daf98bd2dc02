// Sends the same random requests to etcd and quorate, over gRPC and the JSON gateway, and compares
// responses, errors and watch events. differential.py runs it with the URLs of two new clusters.
package main

import (
	"flag"
	"fmt"
	"log"
	"math/rand"
	"time"

	pb "go.etcd.io/etcd/etcdserver/etcdserverpb"
)

const timeout = time.Minute

var etcdMinor = flag.Int("etcd-minor", 5, "minor version of etcd 3")

// In every pair of values, etcd's comes first.
type test struct {
	generator
	report
	servers [2]*server
	watches *watchSet
	// The keys that one revision changed twice, as the watch on all keys has shown.
	repeated map[change]bool
}

func main() {
	seed := flag.Int64("seed", 1, "seed of the requests")
	requests := flag.Int("requests", 100000, "number of requests")
	flag.Parse()
	log.SetFlags(0)
	t := &test{
		generator: generator{Rand: rand.New(rand.NewSource(*seed)), revision: 1, compacted: -1},
		report:    report{outcomes: map[string]int{}, differences: map[string]int{}},
		servers:   [2]*server{dial("etcd", flag.Arg(0)), dial("quorate", flag.Arg(1))},
		repeated:  map[change]bool{},
	}
	t.reopenWatches()
	for t.requests < *requests {
		t.step()
	}
	t.expireLease()
	t.compareState()
	t.print()
	fmt.Printf("ok differential: seed %d, %d requests, %d revisions, %d watch messages\n",
		*seed, t.requests, t.revision, t.watchMessages)
}

func (t *test) step() {
	switch n := t.Intn(1000); {
	case n < 15:
		t.callWithOddJSON()
	case n < 50 && *etcdMinor >= 7:
		t.streamRange()
	case n < 250:
		t.call(rangeMethod, t.rangeRequest())
	case n < 251:
		// Valid but for its size, which quorate checks first and etcd last.
		t.call(putMethod, &pb.PutRequest{Key: []byte("a"), Value: make([]byte, 1537<<10)})
	case n < 480:
		t.call(putMethod, t.put())
	case n < 530:
		t.call(deleteMethod, t.deleteRange())
	case n < 850:
		t.call(txnMethod, t.transaction())
	case n < 890:
		ttl := pick[int64](t.Rand, 100000, 200000, 300000, 9000000000, 9000000001)
		t.call(grantMethod, &pb.LeaseGrantRequest{ID: t.lease(), TTL: ttl})
	case n < 895:
		t.grantShortLease()
	case n < 910:
		t.call(revokeMethod, &pb.LeaseRevokeRequest{ID: t.lease()})
	case n < 935:
		t.call(timeToLiveMethod, &pb.LeaseTimeToLiveRequest{ID: t.lease(), Keys: t.percent(70)})
	case n < 955:
		t.call(keepAliveMethod, &pb.LeaseKeepAliveRequest{ID: t.lease()})
	case n < 965:
		t.call(leasesMethod, &pb.LeaseLeasesRequest{})
	case n < 988:
		t.createWatch()
	case n < 992:
		t.cancelWatch()
	case n < 998:
		t.compact()
	default:
		t.compareState()
		t.reopenWatches()
	}
}

// Sends a request to both servers over a random transport, and compares the responses.
func (t *test) call(m method, request message) object {
	responses := t.send(m, request)
	t.compare(m.path, request, responses)
	return responses[0]
}

func (t *test) send(m method, request message) [2]object {
	send := pick(t.Rand, (*server).callGRPC, (*server).callGRPC, (*server).callGateway)
	second := make(chan object)
	go func() { second <- send(t.servers[1], m, request) }()
	responses := [2]object{send(t.servers[0], m, request), <-second}
	convertGatewayError(responses[0])
	t.count(m.path, responses[0])
	if revision := revisionOf(responses[0]); revision > t.revision {
		t.revision = revision
	}
	return responses
}

func (t *test) callWithOddJSON() {
	path, body := rangeMethod.path, t.oddJSON()
	responses := [2]object{t.servers[0].callJSON(path, body), t.servers[1].callJSON(path, body)}
	convertGatewayError(responses[0])
	ignoreParserMessages(responses)
	t.count(path, responses[0])
	t.compare(path+" "+body, body, responses)
}

// Covers the minimum TTL and IDs that the server chooses, and leaves no lease behind.
func (t *test) grantShortLease() {
	request := &pb.LeaseGrantRequest{TTL: t.Int63n(6) - 2}
	responses := t.send(grantMethod, request)
	for side, response := range responses {
		id := integer(response["ID"])
		t.servers[side].callGRPC(revokeMethod, &pb.LeaseRevokeRequest{ID: id})
		response["ID"] = id > 0
	}
	t.compare(grantMethod.path, request, responses)
}

func (t *test) expireLease() {
	const id = 1000
	txn := &pb.TxnRequest{}
	for _, key := range []string{"z", "/a/b", "/a", "a"} {
		txn.Success = append(txn.Success, putOp(&pb.PutRequest{Key: []byte(key), Lease: id}))
	}
	t.call(grantMethod, &pb.LeaseGrantRequest{ID: id, TTL: 3})
	t.call(txnMethod, txn)
	for _, server := range t.servers {
		waitFor("expiry", func() bool {
			return server.callGRPC(rangeMethod, &pb.RangeRequest{Key: []byte("z")})["kvs"] == nil
		})
	}
}

func (t *test) compact() {
	// Otherwise timing would decide whether a watch that is catching up gets canceled.
	t.compareState()
	request := &pb.CompactionRequest{Revision: t.anyRevision(), Physical: true}
	if t.call(compactMethod, request)["error"] == nil {
		t.compacted = request.Revision
	}
}

func (t *test) compareState() {
	t.call(rangeMethod, &pb.RangeRequest{Key: unbounded, RangeEnd: unbounded})
	t.compareWatches()
}

func waitFor(what string, condition func() bool) {
	start := time.Now()
	for !condition() {
		if time.Since(start) > timeout {
			log.Panicf("timed out waiting for %s", what)
		}
		time.Sleep(time.Millisecond + time.Since(start)/4)
	}
}

func check(err error) {
	if err != nil {
		log.Panic(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}
