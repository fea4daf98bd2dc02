// Ordinary clientv3 programs, which must lose nothing in a switch. They run until standard input
// closes, and then print what they saw as JSON.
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
)

var (
	folder      = flag.String("tls", "", "a user's folder from `quoratectl cert add`")
	ttl         = flag.Int("ttl", 10, "of the leases, in seconds")
	pause       = flag.Duration("pause", 50*time.Millisecond, "between the rounds of each writer")
	connections = flag.Int("connections", 1, "the number of clients that only watch a quiet key")
)

// The times are seconds since the Unix epoch.
type failure struct {
	Began, Ended float64
	Error        string
}

var report struct {
	sync.Mutex
	Calls          int
	LongestSeconds float64
	// Calls that returned an error, which an outage excuses.
	Failed []failure
	// Puts that returned an error, but were applied.
	FailedButApplied int
	// Broken guarantees, which nothing excuses.
	Wrong []string
}

var (
	background = context.Background()
	isStopping atomic.Bool
)

func main() {
	flag.Parse()
	endpoints := strings.Split(flag.Arg(0), ",")
	client := connect(endpoints...)
	start := must(client.Put(background, "/clients/start", "")).Header.Revision
	live := watchAll(connect(endpoints...), start)
	quiet := watchQuietKey(endpoints, start)
	holder := must(concurrency.NewSession(connect(endpoints...), concurrency.WithTTL(*ttl)))
	held := concurrency.NewMutex(holder, "/clients/lock")
	must(0, held.Lock(background))
	waiter := must(concurrency.NewSession(connect(endpoints...), concurrency.WithTTL(*ttl)))
	acquired := make(chan error, 1)
	go func() { acquired <- concurrency.NewMutex(waiter, "/clients/lock").Lock(background) }()

	var running sync.WaitGroup
	for number := 0; number < 6; number++ {
		running.Add(1)
		go func(client *clientv3.Client, key string) {
			defer running.Done()
			count(client, key)
		}(connect(endpoints...), fmt.Sprint("/clients/counter/", number))
	}
	fmt.Println("running")
	must(io.ReadAll(os.Stdin))
	isStopping.Store(true)
	running.Wait()

	time.AfterFunc(50*time.Second, func() { panic("a watch or the lock's waiter is stuck") })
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
	checkHistory(live.through(last), watchAll(client, start).through(last))
	must(0, waiter.Close())
	must(0, json.NewEncoder(os.Stdout).Encode(&report))
}

func connect(endpoints ...string) *clientv3.Client {
	logging := zap.NewProductionConfig()
	logging.Level.SetLevel(zap.FatalLevel)
	config := clientv3.Config{Endpoints: endpoints, LogConfig: &logging}
	if *folder != "" {
		config.TLS = must(transport.TLSInfo{
			TrustedCAFile: *folder + "/client-ca.crt",
			CertFile:      *folder + "/client.crt",
			KeyFile:       *folder + "/client.key",
		}.ClientConfig())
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
			record(write{key, fmt.Sprint(acknowledged)}, txn.Header.Revision)
		}
		if round%10 > 0 {
			put(client, write{key + "/put", fmt.Sprint(round)})
			continue
		}
		// This lease is left to expire.
		lease, ok := call(func(it context.Context) (*clientv3.LeaseGrantResponse, error) {
			return client.Grant(it, int64(*ttl))
		})
		if ok {
			put(client, write{fmt.Sprint(key, "/", round), ""}, clientv3.WithLease(lease.ID))
		}
	}
}

// Sends a put without a condition. No two have the same key and value.
func put(client *clientv3.Client, sent write, options ...clientv3.OpOption) {
	response, ok := call(func(it context.Context) (*clientv3.PutResponse, error) {
		return client.Put(it, sent.key, sent.value, options...)
	})
	if ok {
		record(sent, response.Header.Revision)
	} else {
		record(sent, unknownRevision)
	}
}

// Each client gets one endpoint, and so has one connection.
func watchQuietKey(endpoints []string, start int64) (watches []clientv3.WatchChan) {
	for number := 0; number < *connections; number++ {
		client := connect(endpoints[number%len(endpoints)])
		watches = append(watches, client.Watch(background, "/clients/quiet", clientv3.WithRev(start)))
	}
	return watches
}

func call[T any](send func(context.Context) (T, error)) (T, bool) {
	limited, cancel := context.WithTimeout(background, 5*time.Second)
	defer cancel()
	began := time.Now()
	response, err := send(limited)
	ended := time.Now()
	report.Lock()
	defer report.Unlock()
	report.Calls++
	if seconds := ended.Sub(began).Seconds(); seconds > report.LongestSeconds {
		report.LongestSeconds = seconds
	}
	if err != nil {
		report.Failed = append(report.Failed, failure{unixSeconds(began), unixSeconds(ended), err.Error()})
	}
	return response, err == nil
}

func unixSeconds(at time.Time) float64 {
	return float64(at.UnixMicro()) / 1e6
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
