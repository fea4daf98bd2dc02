// Tests Go's clientv3 and the packages built on it against a new cluster. libraries.py runs it with
// one PID=URL argument per member. The last case kills members.
package main

import (
	"context"
	"fmt"
	"os"
	"reflect"
	"runtime/debug"
	"strconv"
	"strings"
	"sync"
	"time"

	"go.etcd.io/etcd/clientv3"
	"go.uber.org/zap"
)

// The process ID of the member at each client URL.
var processes = map[string]int{}

type testCase struct {
	name string
	run  func(context.Context, *clientv3.Client)
}

func main() {
	var urls []string
	for _, argument := range os.Args[1:] {
		pid, url, _ := strings.Cut(argument, "=")
		processes[url] = must(strconv.Atoi(pid))
		urls = append(urls, url)
	}
	status := 0
	for _, test := range []testCase{
		{"typed errors", typedErrors},
		{"many watches", manyWatches},
		{"fragments", fragments},
		{"progress", progress},
		{"keepalive and expiry", keepaliveAndExpiry},
		{"leasing cache", leasingCache},
		{"mutex", mutex},
		{"election", election},
		{"STM", transfers},
		{"queue", queue},
		{"Lock service", lockService},
		{"Election service", electionService},
		{"failover", failover},
	} {
		if !test.passes(urls) {
			status = 1
		}
	}
	os.Exit(status)
}

func (test testCase) passes(urls []string) bool {
	defer func() {
		if failure := recover(); failure != nil {
			fmt.Printf("FAIL clientv3: %s: %v\n%s", test.name, failure, debug.Stack())
		}
	}()
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	test.run(ctx, connect(ctx, urls...))
	fmt.Println("ok clientv3:", test.name)
	return true
}

func connect(ctx context.Context, urls ...string) *clientv3.Client {
	logging := zap.NewProductionConfig()
	logging.Level.SetLevel(zap.ErrorLevel)
	return must(clientv3.New(clientv3.Config{Context: ctx, Endpoints: urls, LogConfig: &logging}))
}

func check(err error) {
	if err != nil {
		panic(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

func errorOf[T any](_ T, err error) error {
	return err
}

func equal[T any](actual, expected T) {
	if !reflect.DeepEqual(actual, expected) {
		panic(fmt.Sprintf("got %v, expected %v", actual, expected))
	}
}

func valueOf(ctx context.Context, kv clientv3.KV, key string) string {
	return string(must(kv.Get(ctx, key)).Kvs[0].Value)
}

func waitForCount(ctx context.Context, kv clientv3.KV, prefix string, count int64) {
	for must(kv.Get(ctx, prefix, clientv3.WithPrefix())).Count != count {
		time.Sleep(20 * time.Millisecond)
	}
}

func inParallel(workers int, work func(worker int)) {
	var group sync.WaitGroup
	group.Add(workers)
	for worker := 0; worker < workers; worker++ {
		go func(worker int) {
			work(worker)
			group.Done()
		}(worker)
	}
	group.Wait()
}
