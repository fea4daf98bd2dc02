// Cases for the client itself: errors, watch streams, keepalives and failover.

package main

import (
	"context"
	"fmt"
	"strings"
	"syscall"
	"time"

	"go.etcd.io/etcd/clientv3"
	"go.etcd.io/etcd/clientv3/concurrency"
	"go.etcd.io/etcd/clientv3/leasing"
	"go.etcd.io/etcd/etcdserver/api/v3rpc/rpctypes"
)

func typedErrors(ctx context.Context, c *clientv3.Client) {
	revision := must(c.Put(ctx, "a", "1")).Header.Revision
	must(c.Compact(ctx, revision))
	equal(errorOf(c.Put(ctx, "", "")), rpctypes.ErrEmptyKey)
	equal(errorOf(c.Put(ctx, "a", "", clientv3.WithLease(7))), rpctypes.ErrLeaseNotFound)
	equal(errorOf(c.Put(ctx, "a", strings.Repeat("x", 1600<<10))), rpctypes.ErrRequestTooLarge)
	equal(errorOf(c.Get(ctx, "a", clientv3.WithRev(revision+1))), rpctypes.ErrFutureRev)
	equal(errorOf(c.Get(ctx, "a", clientv3.WithRev(revision-1))), rpctypes.ErrCompacted)
	equal(errorOf(c.KeepAliveOnce(ctx, 7)), rpctypes.ErrLeaseNotFound)
	put := clientv3.OpPut("a", "")
	equal(errorOf(c.Txn(ctx).Then(put, put).Commit()), rpctypes.ErrDuplicateKey)
	response := <-c.Watch(ctx, "a", clientv3.WithRev(revision-1))
	equal(response.Err(), rpctypes.ErrCompacted)
	equal(response.CompactRevision, revision)
}

func manyWatches(ctx context.Context, c *clientv3.Client) {
	var watches []clientv3.WatchChan
	var puts []clientv3.Op
	for n := 0; n < 128; n++ {
		key := fmt.Sprint("many/", n)
		watches = append(watches, c.Watch(ctx, key))
		puts = append(puts, clientv3.OpPut(key, ""))
	}
	all := c.Watch(ctx, "many/", clientv3.WithPrefix())
	must(c.Txn(ctx).Then(puts...).Commit())
	equal(len((<-all).Events), len(puts))
	for n, watch := range watches {
		equal((<-watch).Events[0].Kv.Key, puts[n].KeyBytes())
	}
}

func fragments(ctx context.Context, c *clientv3.Client) {
	for n := 0; n < 5; n++ {
		must(c.Put(ctx, fmt.Sprint("large/", n), strings.Repeat("x", 1<<20)))
	}
	revision := must(c.Delete(ctx, "large/", clientv3.WithPrefix())).Header.Revision
	limited := must(clientv3.New(
		clientv3.Config{Endpoints: c.Endpoints(), MaxCallRecvMsgSize: 3 << 20}))
	defer limited.Close()
	response := <-limited.Watch(ctx, "large/", clientv3.WithPrefix(), clientv3.WithRev(revision),
		clientv3.WithPrevKV(), clientv3.WithFragment())
	check(response.Err())
	equal(len(response.Events), 5)
}

func progress(ctx context.Context, c *clientv3.Client) {
	watch := c.Watch(ctx, "idle", clientv3.WithProgressNotify())
	written := must(c.Put(ctx, "busy", "")).Header.Revision
	for reached := int64(0); reached < written; {
		response := <-watch
		equal(response.IsProgressNotify(), true)
		reached = response.Header.Revision
	}
}

func keepaliveAndExpiry(ctx context.Context, c *clientv3.Client) {
	deletes := c.Watch(ctx, "lease/", clientv3.WithPrefix(), clientv3.WithFilterPut())
	kept := must(concurrency.NewSession(c, concurrency.WithTTL(4)))
	must(c.Put(ctx, "lease/kept", "1", clientv3.WithLease(kept.Lease())))
	start := time.Now()
	must(c.Put(ctx, "lease/dropped", "", clientv3.WithLease(must(c.Grant(ctx, 5)).ID)))
	equal(string((<-deletes).Events[0].Kv.Key), "lease/dropped")
	equal(time.Since(start) >= 5*time.Second, true)
	equal(valueOf(ctx, c, "lease/kept"), "1")
	must(c.Revoke(ctx, kept.Lease()))
	<-kept.Done()
	check(ctx.Err())
}

// The leasing package invalidates its caches with nested transactions and range comparisons.
func leasingCache(ctx context.Context, c *clientv3.Client) {
	var caches [2]clientv3.KV
	for n := range caches {
		cache, stop, err := leasing.NewKV(c, "owners/")
		check(err)
		defer stop()
		caches[n] = cache
	}
	for n := 0; n < 4; n++ {
		must(caches[n%2].Txn(ctx).Then(clientv3.OpPut("cached", fmt.Sprint(n))).Commit())
		equal(valueOf(ctx, caches[1-n%2], "cached"), fmt.Sprint(n))
	}
	equal(must(caches[1].Delete(ctx, "cache", clientv3.WithPrefix())).Deleted, 1)
	equal(len(must(caches[0].Get(ctx, "cached")).Kvs), 0)
}

func failover(ctx context.Context, c *clientv3.Client) {
	var leader string
	var followers []string
	for url := range processes {
		if status := must(c.Status(ctx, url)); status.Leader == status.Header.MemberId {
			leader = url
		} else {
			followers = append(followers, url)
		}
	}
	// Open the streams at the leader, then learn the other endpoints.
	c = connect(ctx, leader)
	session := must(concurrency.NewSession(c, concurrency.WithTTL(30)))
	lock := concurrency.NewMutex(session, "held")
	check(lock.Lock(ctx))
	watch := c.Watch(ctx, "counter")
	check(c.Sync(ctx))
	equal(len(c.Endpoints()), 3)
	for written := 0; written < 20 && ctx.Err() == nil; {
		attempt, cancel := context.WithTimeout(ctx, 2*time.Second)
		isNext := clientv3.Compare(clientv3.Version("counter"), "=", written)
		put := clientv3.OpPut("counter", "")
		if errorOf(c.Txn(attempt).If(isNext, lock.IsOwner()).Then(put).Commit()) == nil {
			if written++; written == 10 {
				check(syscall.Kill(processes[leader], syscall.SIGKILL))
			}
		}
		cancel()
	}
	for version := int64(0); version < 20; {
		response, open := <-watch
		equal(open, true)
		for _, event := range response.Events {
			version++
			equal(event.Kv.Version, version)
		}
	}
	equal(must(c.KeepAliveOnce(ctx, session.Lease())).TTL, 30)

	last := connect(ctx, followers[0])
	expected := must(last.Get(ctx, "counter")).Kvs
	watch = last.Watch(clientv3.WithRequireLeader(ctx), "counter")
	check(syscall.Kill(processes[followers[1]], syscall.SIGKILL))
	response := <-watch
	equal(response.Err(), rpctypes.ErrNoLeader)
	equal(errorOf(last.Put(clientv3.WithRequireLeader(ctx), "a", "")), rpctypes.ErrNoLeader)
	equal(must(last.Get(ctx, "counter", clientv3.WithSerializable())).Kvs, expected)
}
