// Sends transactions with a deadline through Go's clientv3, and fails if one took effect twice.
// Each puts a key of its own, whose version then counts its effects.
package main

import (
	"context"
	"flag"
	"fmt"
	"log"
	"sync"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/clientv3"
	"go.uber.org/zap"
)

var (
	count    = flag.Int("count", 30000, "transactions to send")
	rate     = flag.Int("rate", 500, "transactions to start in a second")
	deadline = flag.Duration("deadline", 5*time.Second, "of each call")
)

func main() {
	flag.Parse()
	logging := zap.NewProductionConfig()
	logging.Level.SetLevel(zap.FatalLevel)
	client, err := clientv3.New(clientv3.Config{Endpoints: flag.Args(), LogConfig: &logging})
	if err != nil {
		log.Fatal(err)
	}
	failed := send(client)
	applied, repeated := effects(client)
	fmt.Printf("sent %d, failed %d, applied %d, applied twice %d\n", *count, failed, applied, repeated)
	if repeated > 0 || applied < *count-failed {
		log.Fatal("a transaction was applied twice, or an acknowledged one was lost")
	}
}

// send starts the transactions at a steady rate, and returns how many have failed.
func send(client *clientv3.Client) int {
	var calls sync.WaitGroup
	var failed int64
	start := time.Now()
	for number := 0; number < *count; number++ {
		time.Sleep(time.Until(start.Add(time.Duration(number) * time.Second / time.Duration(*rate))))
		calls.Add(1)
		go func(key string) {
			defer calls.Done()
			ctx, cancel := context.WithTimeout(context.Background(), *deadline)
			defer cancel()
			if _, err := client.Txn(ctx).Then(clientv3.OpPut(key, "")).Commit(); err != nil {
				atomic.AddInt64(&failed, 1)
			}
		}(fmt.Sprint("once/", number))
	}
	calls.Wait()
	return int(failed)
}

func effects(client *clientv3.Client) (applied, repeated int) {
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	found, err := client.Get(ctx, "once/", clientv3.WithPrefix())
	if err != nil {
		log.Fatal(err)
	}
	for _, key := range found.Kvs {
		if key.Version > 1 {
			repeated++
		}
	}
	return len(found.Kvs), repeated
}
