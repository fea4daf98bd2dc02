// Everything that the test does not compare. docs/v3-api.md lists each of these differences.

package main

import (
	"fmt"
	"net/http"
	"sort"
	"strings"

	pb "go.etcd.io/etcd/etcdserver/etcdserverpb"
	"google.golang.org/grpc/codes"
)

// Removes from a pair of responses what may differ.
func normalize(responses [2]object) {
	for _, response := range responses {
		if result, isStream := response["result"].(object); isStream {
			response = result
		}
		header, _ := response["header"].(object)
		for _, field := range []string{"cluster_id", "member_id", "raft_term"} {
			if _, isSet := header[field].(string); isSet {
				header[field] = "set"
			}
		}
		// The order of leases depends on timing, and their keys have no specified order.
		for _, field := range []string{"leases", "keys"} {
			list, _ := response[field].([]any)
			sort.Slice(list, func(a, b int) bool {
				return fmt.Sprint(list[a]) < fmt.Sprint(list[b])
			})
		}
	}
	etcd, quorate := responses[0], responses[1]
	// etcd leaves the revision out when it cancels a compacted watch.
	if etcd["compact_revision"] != nil {
		delete(quorate["header"].(object), "revision")
	}
	// The remaining TTL depends on when each server handled the requests.
	if gap := integer(etcd["TTL"]) - integer(quorate["TTL"]); etcd["grantedTTL"] != nil {
		if -5 <= gap && gap <= 5 {
			quorate["TTL"] = etcd["TTL"]
		}
	}
}

// etcd 3.7 serves keys_only from its index, which has no leases, unless it sorts by value.
func ignoreLeasesOfKeysOnly(request any, quorate object) {
	switch r := request.(type) {
	case *pb.RangeRequest:
		if *etcdMinor >= 7 && r.GetKeysOnly() && r.SortTarget != pb.RangeRequest_VALUE {
			kvs, _ := quorate["kvs"].([]any)
			for _, kv := range kvs {
				delete(kv.(object), "lease")
			}
		}
	case *pb.TxnRequest:
		ops := r.GetFailure()
		if quorate["succeeded"] == true {
			ops = r.GetSuccess()
		}
		responses, _ := quorate["responses"].([]any)
		for n, response := range responses {
			if inner, isRange := response.(object)["response_range"].(object); isRange {
				ignoreLeasesOfKeysOnly(ops[n].GetRequestRange(), inner)
			}
			if inner, isTxn := response.(object)["response_txn"].(object); isTxn {
				ignoreLeasesOfKeysOnly(ops[n].GetRequestTxn(), inner)
			}
		}
	}
}

// A transaction can fail for several reasons at once. Like etcd 3.5, quorate checks all puts before
// the ranges, and a put's key before its lease. etcd 3.6 checks the operations in order, and 3.7
// also checks the lease first. Such a transaction may therefore get another of its errors.
func ignoreOrderOfChecks(request any, responses [2]object) {
	txn, _ := request.(*pb.TxnRequest)
	etcd, _ := responses[0]["error"].(string)
	quorate, _ := responses[1]["error"].(string)
	lacksLease := func(text string) bool { return strings.HasSuffix(text, "lease not found") }
	for _, op := range flatten(txn) {
		put := op.GetRequestPut()
		failsKey := (put.GetIgnoreValue() || put.GetIgnoreLease()) &&
			quorate == "etcdserver: key not found"
		failsLease := put.GetLease() != 0 && lacksLease(quorate)
		isRangeFirst := strings.Contains(etcd, "required revision") && (failsKey || failsLease)
		isLeaseFirst := lacksLease(etcd) && failsKey && put.GetLease() != 0
		if *etcdMinor >= 6 && isRangeFirst || *etcdMinor >= 7 && isLeaseFirst {
			for field, value := range responses[0] {
				responses[1][field] = value
			}
		}
	}
}

// etcd 3.6 and later, and Debian's 3.5, have version 2 of the gateway library, which reports errors
// differently. This converts etcd's to the older form, which quorate has.
func convertGatewayError(etcd object) {
	if etcd["message"] != nil {
		etcd["error"] = etcd["message"]
	}
	if etcd["code"] == float64(codes.FailedPrecondition) {
		etcd["HTTP status"] = http.StatusPreconditionFailed
	}
}

// Each JSON parser has its own texts. The status and the code are still compared. Parsers also
// disagree on a null body, repeated fields and unknown enum names; none is sent.
func ignoreParserMessages(responses [2]object) {
	for _, response := range responses {
		if text, failed := response["error"].(string); failed && !strings.HasPrefix(text, "etcd") {
			response["error"], response["message"] = "malformed JSON", "malformed JSON"
		}
	}
}

func isComparableRange(r *pb.RangeRequest) bool {
	if r.SortTarget == pb.RangeRequest_KEY {
		return true
	}
	// Without a sort order, etcd applies the limit before it sorts.
	if r.SortOrder == pb.RangeRequest_NONE && r.Limit > 0 {
		return false
	}
	// etcd's sort leaves ties in key order only for up to 12 keys.
	covered := 0
	for _, key := range keys {
		if key >= string(r.Key) && (key < string(r.RangeEnd) || string(r.RangeEnd) == "\x00") {
			covered++
		}
	}
	return covered <= 12
}

// etcd's RangeStream refuses to sort or filter.
func isComparableStream(r *pb.RangeRequest) bool {
	return r.SortTarget == pb.RangeRequest_KEY && r.SortOrder != pb.RangeRequest_DESCEND &&
		r.MinModRevision|r.MaxModRevision|r.MinCreateRevision|r.MaxCreateRevision == 0
}

func isComparableTransaction(r *pb.TxnRequest) bool {
	ops := flatten(r)
	for _, op := range ops {
		// quorate reports an empty operation before any other mistake in the request.
		if op.Request == nil && (len(ops) > 1 || len(r.Compare) > 0) {
			return false
		}
		// Only inside a transaction, etcd takes a negative revision for a compacted one.
		if op.GetRequestRange().GetRevision() < 0 {
			return false
		}
		// etcd accepts a put after a delete without an upper bound, and crashes if that put needs
		// the deleted value or lease.
		if put := op.GetRequestPut(); put.GetIgnoreValue() || put.GetIgnoreLease() {
			for _, other := range ops {
				if string(other.GetRequestDeleteRange().GetRangeEnd()) == "\x00" {
					return false
				}
			}
		}
	}
	return true
}

func flatten(r *pb.TxnRequest) (ops []*pb.RequestOp) {
	for _, branch := range [][]*pb.RequestOp{r.GetSuccess(), r.GetFailure()} {
		for _, op := range branch {
			ops = append(append(ops, op), flatten(op.GetRequestTxn())...)
		}
	}
	return ops
}

// Early releases of etcd 3.5 do not reject a negative start revision.
func isComparableWatch(r *pb.WatchCreateRequest) bool {
	return r.StartRevision >= 0 || *etcdMinor >= 6
}

// etcd reads an event's prev_kv at the revision before the event. It therefore has none at the
// compacted revision, and skips a change of the same key earlier in the transaction.
func (t *test) ignoreInexactPrevKV(events []any) {
	seen := map[change]bool{}
	for _, event := range events {
		id := changeOf(event)
		if seen[id] {
			t.repeated[id] = true
		}
		seen[id] = true
	}
	for _, event := range events {
		if id := changeOf(event); t.repeated[id] || id.revision == t.compacted {
			delete(event.(object), "prev_kv")
		}
	}
}
