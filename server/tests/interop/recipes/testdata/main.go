// Runs all Go recipes at once. ../recipes.py describes the output, and supplies the package
// `recipes`.
package main

import (
	"context"
	"encoding/json"
	"log"
	"os"
	"strconv"
	"sync/atomic"
	"time"

	"example/recipes"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	v3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// lossy loses the response of every tenth transaction, and refuses as many.
type lossy struct {
	pb.KVClient
	count atomic.Int64
}

func (l *lossy) Txn(ctx context.Context, in *pb.TxnRequest, options ...grpc.CallOption) (
	*pb.TxnResponse, error,
) {
	count := l.count.Add(1)
	if count%10 == 5 {
		return nil, rpctypes.ErrGRPCRequestTooManyRequests
	}
	response, err := l.KVClient.Txn(ctx, in, options...)
	if count%10 == 0 {
		return nil, status.Error(codes.Unavailable, "the response was lost")
	}
	return response, err
}

func report(fields ...any) {
	json.NewEncoder(os.Stdout).Encode(fields)
}

func must[T any](result T, err error) T {
	if err != nil {
		log.Panic(err)
	}
	return result
}

func main() {
	ctx, store := context.Background(), must(recipes.Connect())
	store.KV = v3.NewKVFromKVClient(&lossy{KVClient: v3.RetryKVClient(store.Client)}, store.Client)
	count := func(_ context.Context, token int64) error {
		counter := must(store.Get(ctx, "/app/go/counter")).Kvs[0]
		next := must(strconv.Atoi(string(counter.Value))) + 1
		time.Sleep(50 * time.Millisecond)
		put := v3.OpPut("/app/go/counter", strconv.Itoa(next))
		isApplied := must(store.Commit(ctx, recipes.Holds("/app/go/lock", token), put))
		report("counted", next, counter.Version, isApplied, token)
		return nil
	}
	lead := func(term context.Context, token int64) error {
		report("elected", token)
		<-term.Done()
		report("ended", token)
		put := v3.OpPut("/app/go/stale", "")
		report("deposed", must(store.Commit(ctx, recipes.Holds("/app/go/leader", token), put)))
		return nil
	}
	// It ignores the end of its term, so that only the guard stops it.
	consume := func(_ context.Context, token int64) error {
		handle := func(job string) error { report("job", job, token); return nil }
		return store.Consume(ctx, "/app/go/queue/", recipes.Holds("/app/go/consumer", token), handle)
	}
	for _, name := range []string{"a", "b"} {
		name := name
		go func() { log.Panic(store.Campaign(ctx, "/app/go/leader", name, lead)) }()
		go func() { log.Panic(store.Campaign(ctx, "/app/go/consumer", name, consume)) }()
		go func() { log.Panic(store.Campaign(ctx, "/app/go/lock", name, count)) }()
	}
	show := func(values map[string]string) { report("config", values) }
	go func() { log.Panic(store.Follow(ctx, "/app/config/", show)) }()
	go func() { log.Panic(store.Register(ctx, "/app/go/service", "10.0.0.1:80")) }()
	for job := 0; ; job++ {
		must(0, store.Enqueue(ctx, "/app/go/queue/", strconv.Itoa(-job), strconv.Itoa(job)))
		time.Sleep(50 * time.Millisecond)
	}
}
