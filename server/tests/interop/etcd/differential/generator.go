// Generates valid and invalid requests over few keys, values and leases, so that they interact.

package main

import (
	"bytes"
	"math"
	"math/rand"

	pb "go.etcd.io/etcd/etcdserver/etcdserverpb"
)

// In byte order. Some are v2 paths, some are parents of others, and some are invisible to v2.
var keys = []string{
	"\x00", "\x00\x00", "/", "//", "/_hidden", "/a", "/a\x00", "/a-b", "/a/", "/a/../b", "/a/b",
	"/a/b/c", "/a/b/d", "/a/c", "/a0", "/b/_c/d", "/b/c", "/b/é", "/b/\xff", "a", "a/b", "aa", "b",
	"\xff", "\xff\xff",
}

var unbounded = []byte{0}

type generator struct {
	*rand.Rand
	// As etcd last reported them.
	revision, compacted int64
}

func pick[T any](random *rand.Rand, choices ...T) T {
	return choices[random.Intn(len(choices))]
}

func (g *generator) percent(chance float64) bool {
	return g.Float64()*100 < chance
}

func (g *generator) key() []byte {
	if g.percent(0.5) {
		return nil
	}
	return []byte(pick(g.Rand, keys...))
}

// Returns one key, or with the given chance a range, which may be empty or inverted.
func (g *generator) span(chance float64) (key, end []byte) {
	key = g.key()
	if !g.percent(chance) {
		return key, nil
	}
	end = pick(g.Rand, unbounded, []byte(string(key)+"0"), []byte(string(key)+"\x00"), g.key())
	return key, end
}

func (g *generator) value() []byte {
	if g.percent(1) {
		return bytes.Repeat([]byte("long"), g.Intn(500))
	}
	return []byte(pick(g.Rand, "", "0", "1", "10", "2", "\x00\xfe", "<\"é\">"))
}

func (g *generator) lease() int64 {
	return pick[int64](g.Rand, 1, 2, 3, 4, -5, math.MaxInt64, math.MinInt64)
}

func (g *generator) recentRevision() int64 {
	return g.revision + 1 - g.Int63n(pick[int64](g.Rand, 4, 40))
}

// Favors the edges of the history.
func (g *generator) anyRevision() int64 {
	retained := g.compacted + g.Int63n(g.revision-g.compacted+1)
	offset := g.Int63n(3) - 1
	return pick(g.Rand, retained, retained, retained, g.recentRevision(), g.recentRevision(),
		g.compacted+offset, g.revision+1+offset, offset)
}

func (g *generator) rangeRequest() *pb.RangeRequest {
	r := &pb.RangeRequest{
		Limit:    pick[int64](g.Rand, 0, 0, 0, 0, 1, 2, 5, -1, math.MaxInt64),
		KeysOnly: g.percent(15), CountOnly: g.percent(10), Serializable: g.percent(20),
	}
	r.Key, r.RangeEnd = g.span(70)
	if g.percent(30) {
		r.Revision = g.anyRevision()
	}
	if g.percent(40) {
		r.SortOrder = pb.RangeRequest_SortOrder(g.Intn(3))
		r.SortTarget = pb.RangeRequest_SortTarget(g.Intn(5))
	}
	for _, bound := range []*int64{
		&r.MinModRevision, &r.MaxModRevision, &r.MinCreateRevision, &r.MaxCreateRevision,
	} {
		if g.percent(8) {
			*bound = g.anyRevision()
		}
	}
	if !isComparableRange(r) {
		return g.rangeRequest()
	}
	return r
}

// A Range for the gateway that is malformed, or that no protobuf library would write.
func (g *generator) oddJSON() string {
	if g.percent(30) {
		return pick(g.Rand, ``, ` `, `{}`, `[]`, `7`, `{"key":`, `key=a`, `{"key":"!"}`,
			`{"key":7}`, `{"key":null}`)
	}
	field := pick(g.Rand, `"limit":1`, `"limit":null`, `"limit":"x"`, `"limit":1.5`, `"limit":true`,
		`"limit":"9223372036854775808"`, `"unknown":[{}]`, `"keysOnly":1`,
		`"keys_only":"true"`, `"keys_only":null`, `"sort_order":null`, ``)
	return `{"key":"AA==","range_end":"AA==",` + field + `}`
}

func (g *generator) put() *pb.PutRequest {
	r := &pb.PutRequest{
		Key: g.key(), PrevKv: g.percent(40), IgnoreValue: g.percent(5), IgnoreLease: g.percent(5),
	}
	if !r.IgnoreValue || g.percent(10) {
		r.Value = g.value()
	}
	if g.percent(25) {
		r.Lease = g.lease()
	}
	return r
}

func (g *generator) deleteRange() *pb.DeleteRangeRequest {
	r := &pb.DeleteRangeRequest{PrevKv: g.percent(50)}
	r.Key, r.RangeEnd = g.span(30)
	return r
}

func (g *generator) comparison() *pb.Compare {
	c := &pb.Compare{
		Result: pb.Compare_CompareResult(g.Intn(4)), Target: pb.Compare_CompareTarget(g.Intn(5)),
	}
	c.Key, c.RangeEnd = g.span(25)
	operand := c.Target
	if g.percent(10) {
		// An operand of another type, or none.
		operand = pb.Compare_CompareTarget(g.Intn(8))
	}
	revision := pick(g.Rand, 0, g.recentRevision(), g.anyRevision())
	switch operand {
	case pb.Compare_VERSION:
		c.TargetUnion = &pb.Compare_Version{Version: g.Int63n(5) - 1}
	case pb.Compare_CREATE:
		c.TargetUnion = &pb.Compare_CreateRevision{CreateRevision: revision}
	case pb.Compare_MOD:
		c.TargetUnion = &pb.Compare_ModRevision{ModRevision: revision}
	case pb.Compare_VALUE:
		c.TargetUnion = &pb.Compare_Value{Value: g.value()}
	case pb.Compare_LEASE:
		c.TargetUnion = &pb.Compare_Lease{Lease: pick(g.Rand, 0, g.lease())}
	}
	return c
}

func (g *generator) transaction() *pb.TxnRequest {
	for {
		if r := g.nestedTransaction(3); isComparableTransaction(r) {
			return r
		}
	}
}

func (g *generator) nestedTransaction(depth int) *pb.TxnRequest {
	r := &pb.TxnRequest{Success: g.operations(depth), Failure: g.operations(depth)}
	for n := g.Intn(3); n > 0; n-- {
		r.Compare = append(r.Compare, g.comparison())
	}
	return r
}

func (g *generator) operations(depth int) (ops []*pb.RequestOp) {
	for left := g.Intn(5); left > 0; left-- {
		// Now and then an operation stays empty.
		op := &pb.RequestOp{}
		switch n := g.Intn(500); {
		case n < 60 && depth > 0:
			op.Request = &pb.RequestOp_RequestTxn{RequestTxn: g.nestedTransaction(depth - 1)}
		case n < 240:
			op = rangeOp(g.rangeRequest())
		case n < 430:
			op = putOp(g.put())
		case n < 485:
			op.Request = &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: g.deleteRange()}
		}
		ops = append(ops, op)
	}
	if g.percent(0.5) {
		// Around the default of --max-txn-ops, which nested transactions share.
		for length := 124 + g.Intn(7); len(ops) < length; {
			ops = append(ops, rangeOp(&pb.RangeRequest{Key: []byte("a"), CountOnly: true}))
		}
	}
	return ops
}

func putOp(r *pb.PutRequest) *pb.RequestOp {
	return &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: r}}
}

func rangeOp(r *pb.RangeRequest) *pb.RequestOp {
	return &pb.RequestOp{Request: &pb.RequestOp_RequestRange{RequestRange: r}}
}

func (g *generator) watchRequest() *pb.WatchCreateRequest {
	r := &pb.WatchCreateRequest{PrevKv: g.percent(50), Fragment: g.percent(10)}
	r.Key, r.RangeEnd = g.span(60)
	if g.percent(60) {
		r.StartRevision = g.anyRevision()
	}
	if g.percent(25) {
		r.WatchId = g.Int63n(12)
	}
	for g.percent(25) {
		r.Filters = append(r.Filters, pb.WatchCreateRequest_FilterType(g.Intn(2)))
	}
	if !isComparableWatch(r) {
		return g.watchRequest()
	}
	return r
}
