// Ordinary clientv3 programs, which must not notice a switch. They run until standard input closes,
// and then print what they saw as JSON.
package main

import (
	"context"
	"encoding/json"
	"flag"
	"fmt"
	"io"
	"os"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/clientv3"
	"go.etcd.io/etcd/clientv3/concurrency"
	"go.etcd.io/etcd/pkg/transport"
	"go.uber.org/zap"
	"google.golang.org/grpc/metadata"
)

var (
	folder   = flag.String("tls", "", "a user's folder from `quoratectl cert add`")
	password = flag.String("password", "", "root's password")
	ttl      = flag.Int("ttl", 10, "of the leases, in seconds")
	pause    = flag.Duration("pause", 50*time.Millisecond, "between the rounds of each writer")
	streams  = flag.Int("streams", 1, "the number of quiet watches, each on its own stream")
)

var report struct {
	sync.Mutex
	Calls          int
	LongestSeconds float64
	// Calls that returned an error, which an outage excuses.
	Failed []string
	// Broken guarantees, which nothing excuses.
	Wrong []string
}

var (
	background = context.Background()
	isStopping atomic.Bool
	// The last revision that the watch of all keys has seen.
	watched atomic.Int64
)

func main() {
	flag.Parse()
	client := connect()
	start := must(client.Put(background, "/clients/start", "")).Header.Revision
	go watchAll(connect(), start)
	quiet := watchQuietKey(connect(), start)
	holder := must(concurrency.NewSession(connect(), concurrency.WithTTL(*ttl)))
	held := concurrency.NewMutex(holder, "/clients/lock")
	must(0, held.Lock(background))
	waiter := must(concurrency.NewSession(connect(), concurrency.WithTTL(*ttl)))
	acquired := make(chan error, 1)
	go func() { acquired <- concurrency.NewMutex(waiter, "/clients/lock").Lock(background) }()

	var running sync.WaitGroup
	for number := 0; number < 6; number++ {
		running.Add(1)
		go func(client *clientv3.Client, key string) {
			defer running.Done()
			count(client, key)
		}(connect(), fmt.Sprint("/clients/counter/", number))
	}
	fmt.Println("running")
	must(io.ReadAll(os.Stdin))
	isStopping.Store(true)
	running.Wait()

	time.AfterFunc(40*time.Second, func() { panic("a watch or the lock's waiter is stuck") })
	expect(len(acquired) == 0, "the waiter stopped waiting for a held lock")
	for _, session := range []*concurrency.Session{holder, waiter} {
		select {
		case <-session.Done():
			expect(false, "a session has ended")
		default:
		}
	}
	must(0, held.Unlock(background))
	expect(<-acquired == nil, "the waiter has failed")
	last := must(client.Put(background, "/clients/quiet", "")).Header.Revision
	for _, watch := range quiet {
		response := <-watch
		expect(len(response.Events) == 1, "a quiet watch got ", response.Err())
	}
	for watched.Load() < last {
		time.Sleep(10 * time.Millisecond)
	}
	must(0, waiter.Close())
	must(0, json.NewEncoder(os.Stdout).Encode(&report))
}

func connect() *clientv3.Client {
	logging := zap.NewProductionConfig()
	logging.Level.SetLevel(zap.FatalLevel)
	config := clientv3.Config{Endpoints: strings.Split(flag.Arg(0), ","), LogConfig: &logging}
	if *folder != "" {
		config.TLS = must(transport.TLSInfo{
			TrustedCAFile: *folder + "/client-ca.crt",
			CertFile:      *folder + "/client.crt",
			KeyFile:       *folder + "/client.key",
		}.ClientConfig())
	}
	if *password != "" {
		config.Username, config.Password = "root", *password
	}
	return must(clientv3.New(config))
}

// Raises a counter with transactions, and reads back each acknowledged value.
func count(client *clientv3.Client, key string) {
	acknowledged := 0
	for round := 0; !isStopping.Load(); round++ {
		time.Sleep(*pause)
		read, ok := call(func(it context.Context) (*clientv3.GetResponse, error) {
			return client.Get(it, key)
		})
		if !ok {
			continue
		}
		value := 0
		if len(read.Kvs) > 0 {
			value = must(strconv.Atoi(string(read.Kvs[0].Value)))
		}
		expect(value >= acknowledged, key, " has lost the write of ", acknowledged)
		txn, ok := call(func(it context.Context) (*clientv3.TxnResponse, error) {
			unchanged := clientv3.Compare(clientv3.Version(key), "=", value)
			return client.Txn(it).If(unchanged).Then(clientv3.OpPut(key, fmt.Sprint(value+1))).Commit()
		})
		if ok && txn.Succeeded {
			acknowledged = value + 1
		}
		call(func(it context.Context) (*clientv3.PutResponse, error) {
			if round%10 > 0 {
				return client.Put(it, key+"/put", fmt.Sprint(round))
			}
			// This lease is left to expire.
			lease, err := client.Grant(it, int64(*ttl))
			if err != nil {
				return nil, err
			}
			return client.Put(it, fmt.Sprint(key, "/", round), "", clientv3.WithLease(lease.ID))
		})
	}
}

func watchQuietKey(client *clientv3.Client, start int64) (watches []clientv3.WatchChan) {
	for number := 0; number < *streams; number++ {
		// The client shares a stream between the watches that have equal metadata.
		own := metadata.AppendToOutgoingContext(background, "stream", fmt.Sprint(number))
		watches = append(watches, client.Watch(own, "/clients/quiet", clientv3.WithRev(start)))
	}
	return watches
}

// Every revision must arrive once, and in order.
func watchAll(client *clientv3.Client, last int64) {
	all := client.Watch(background, "\x00", clientv3.WithFromKey(), clientv3.WithRev(last+1))
	for response := range all {
		must(0, response.Err())
		for position, event := range response.Events {
			revision := event.Kv.ModRevision
			isNext := revision == last+1 || revision == last && position > 0
			expect(isNext, "the watch got revision ", revision, " after ", last)
			last = revision
		}
		watched.Store(last)
	}
}

func call[T any](send func(context.Context) (T, error)) (T, bool) {
	limited, cancel := context.WithTimeout(background, 5*time.Second)
	defer cancel()
	began := time.Now()
	response, err := send(limited)
	report.Lock()
	defer report.Unlock()
	report.Calls++
	if seconds := time.Since(began).Seconds(); seconds > report.LongestSeconds {
		report.LongestSeconds = seconds
	}
	if err != nil {
		report.Failed = append(report.Failed, err.Error())
	}
	return response, err == nil
}

func expect(holds bool, problem ...any) {
	if !holds {
		report.Lock()
		defer report.Unlock()
		report.Wrong = append(report.Wrong, fmt.Sprint(problem...))
	}
}

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}
