// A burst from Go's clientv3. See `run`. The watch and the lease use plain streams on the client's
// connection, because clientv3 would hide their end by opening new ones.
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"strconv"
	"strings"
	"time"

	"go.etcd.io/etcd/clientv3"
	"go.etcd.io/etcd/etcdserver/api/v3lock/v3lockpb"
	pb "go.etcd.io/etcd/etcdserver/etcdserverpb"
)

var ctx = context.Background()

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

// Starts all calls at once, and returns a function that waits for them.
func start(count int, call func(number int)) (wait func()) {
	done := make(chan struct{}, count)
	for number := 0; number < count; number++ {
		go func(number int) {
			call(number)
			done <- struct{}{}
		}(number)
	}
	return func() {
		for number := 0; number < count; number++ {
			<-done
		}
	}
}

func openWatch(client *clientv3.Client, key string) pb.Watch_WatchClient {
	stream := must(pb.NewWatchClient(client.ActiveConnection()).Watch(ctx))
	create := &pb.WatchRequest_CreateRequest{CreateRequest: &pb.WatchCreateRequest{Key: []byte(key)}}
	// If this fails, Recv returns the reason.
	_ = stream.Send(&pb.WatchRequest{RequestUnion: create})
	if response := must(stream.Recv()); !response.Created || response.Canceled {
		log.Fatal(response)
	}
	return stream
}

// Returns a channel that is ready after each renewal.
func keepAlive(client *clientv3.Client) <-chan struct{} {
	lease := must(client.Grant(ctx, 30))
	stream := must(pb.NewLeaseClient(client.ActiveConnection()).LeaseKeepAlive(ctx))
	renewed := make(chan struct{})
	go func() {
		for range time.Tick(time.Second) {
			check(stream.Send(&pb.LeaseKeepAliveRequest{ID: int64(lease.ID)}))
			if must(stream.Recv()).TTL <= 0 {
				log.Fatal("the lease expired")
			}
			select {
			case renewed <- struct{}{}:
			default:
			}
		}
	}()
	return renewed
}

func streams(client *clientv3.Client, count int) {
	locks, keys := v3lockpb.NewLockClient(client.ActiveConnection()), make([][]byte, count/10)
	holder, waiter := must(client.Grant(ctx, 3600)).ID, must(client.Grant(ctx, 3600)).ID
	lock := func(number int, lease clientv3.LeaseID) []byte {
		request := v3lockpb.LockRequest{Name: []byte(fmt.Sprint("lock", number)), Lease: int64(lease)}
		return must(locks.Lock(ctx, &request)).Key
	}
	start(len(keys), func(number int) { keys[number] = lock(number, holder) })()
	awaitLocks := start(len(keys), func(number int) { lock(number, waiter) })
	start(count, func(int) {
		watch := openWatch(client, "idle")
		go func() { log.Fatal("an idle watch got ", must(watch.Recv())) }()
	})()
	must(client.Put(ctx, "key", ""))
	start(len(keys), func(number int) {
		must(locks.Unlock(ctx, &v3lockpb.UnlockRequest{Key: keys[number]}))
	})()
	awaitLocks()
}

func main() {
	url, kind := os.Args[1], os.Args[2]
	count, value := must(strconv.Atoi(os.Args[3])), strings.Repeat("v", must(strconv.Atoi(os.Args[4])))
	client := must(clientv3.New(clientv3.Config{Endpoints: []string{url}}))
	must(client.Put(ctx, "key", value))
	renewed, watch := keepAlive(client), openWatch(client, "watched")
	fmt.Println("ready")
	must(fmt.Scanln())

	switch kind {
	case "put":
		start(count, func(int) { must(client.Put(ctx, "key", value)) })()
	case "get":
		start(count, func(int) {
			if len(must(client.Get(ctx, "key")).Kvs[0].Value) != len(value) {
				log.Fatal("a wrong value")
			}
		})()
	case "streams":
		streams(client, count)
	}
	must(client.Put(ctx, "watched", ""))
	if len(must(watch.Recv()).Events) != 1 {
		log.Fatal("the watch got no event")
	}
	<-renewed
}
