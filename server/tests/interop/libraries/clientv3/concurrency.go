// Cases for coordination: the concurrency package, a recipe, and the Lock and Election services.

package main

import (
	"context"
	"fmt"
	"strconv"

	"go.etcd.io/etcd/clientv3"
	"go.etcd.io/etcd/clientv3/concurrency"
	recipe "go.etcd.io/etcd/contrib/recipes"
	electionpb "go.etcd.io/etcd/etcdserver/api/v3election/v3electionpb"
	lockpb "go.etcd.io/etcd/etcdserver/api/v3lock/v3lockpb"
	"google.golang.org/grpc/status"
)

func add(number string, amount int) string {
	return strconv.Itoa(must(strconv.Atoi(number)) + amount)
}

func mutex(ctx context.Context, c *clientv3.Client) {
	must(c.Put(ctx, "protected", "0"))
	inParallel(5, func(int) {
		lock := concurrency.NewMutex(must(concurrency.NewSession(c)), "mutex")
		for n := 0; n < 10; n++ {
			check(lock.Lock(ctx))
			must(c.Put(ctx, "protected", add(valueOf(ctx, c, "protected"), 1)))
			check(lock.Unlock(ctx))
		}
	})
	equal(valueOf(ctx, c, "protected"), "50")
}

func election(ctx context.Context, c *clientv3.Client) {
	session := must(concurrency.NewSession(c))
	first := concurrency.NewElection(session, "office")
	second := concurrency.NewElection(must(concurrency.NewSession(c)), "office")
	check(first.Campaign(ctx, "first"))
	leaders := second.Observe(ctx)
	equal(string((<-leaders).Kvs[0].Value), "first")
	elected := make(chan error, 1)
	go func() { elected <- second.Campaign(ctx, "second") }()
	waitForCount(ctx, c, "office/", 2)
	check(first.Proclaim(ctx, "again"))
	equal(string((<-leaders).Kvs[0].Value), "again")
	equal(len(elected), 0)
	check(session.Close())
	check(<-elected)
	equal(string((<-leaders).Kvs[0].Value), "second")
	equal(first.Proclaim(ctx, "late"), concurrency.ErrElectionNotLeader)
	check(second.Resign(ctx))
	equal(errorOf(second.Leader(ctx)), concurrency.ErrElectionNoLeader)
}

func transfers(ctx context.Context, c *clientv3.Client) {
	must(c.Txn(ctx).Then(clientv3.OpPut("from", "40"), clientv3.OpPut("to", "0")).Commit())
	inParallel(4, func(worker int) {
		// STM's later reads are serializable, so it needs a single endpoint, as with etcd.
		member := connect(ctx, c.Endpoints()[worker%3])
		for n := 0; n < 10; n++ {
			must(concurrency.NewSTM(member, func(stm concurrency.STM) error {
				from, to := stm.Get("from"), stm.Get("to")
				stm.Put("from", add(from, -1))
				stm.Put("to", add(to, 1))
				return nil
			}))
		}
	})
	equal(valueOf(ctx, c, "from"), "0")
	equal(valueOf(ctx, c, "to"), "40")
}

func queue(_ context.Context, c *clientv3.Client) {
	jobs := recipe.NewQueue(c, "jobs")
	for n := 0; n < 10; n++ {
		check(jobs.Enqueue(fmt.Sprint(n)))
	}
	for n := 0; n < 10; n++ {
		equal(must(jobs.Dequeue()), fmt.Sprint(n))
	}
}

// The service and the client-side mutex must exclude each other.
func lockService(ctx context.Context, c *clientv3.Client) {
	service := lockpb.NewLockClient(c.ActiveConnection())
	local := concurrency.NewMutex(must(concurrency.NewSession(c)), "shared")
	check(local.Lock(ctx))
	request := &lockpb.LockRequest{Name: []byte("shared"), Lease: int64(must(c.Grant(ctx, 60)).ID)}

	abandoned, abandon := context.WithCancel(ctx)
	go service.Lock(abandoned, request)
	waitForCount(ctx, c, "shared/", 2)
	abandon()
	waitForCount(ctx, c, "shared/", 1)

	acquired := make(chan []byte, 1)
	go func() { acquired <- must(service.Lock(ctx, request)).Key }()
	waitForCount(ctx, c, "shared/", 2)
	equal(len(acquired), 0)
	check(local.Unlock(ctx))
	key := <-acquired
	equal(string(key), fmt.Sprintf("shared/%x", request.Lease))
	must(service.Unlock(ctx, &lockpb.UnlockRequest{Key: key}))
	check(local.Lock(ctx))
}

func electionService(ctx context.Context, c *clientv3.Client) {
	service := electionpb.NewElectionClient(c.ActiveConnection())
	office := &electionpb.LeaderRequest{Name: []byte("remote")}
	equal(status.Convert(errorOf(service.Leader(ctx, office))).Message(), "election: no leader")
	leader := must(service.Campaign(ctx, &electionpb.CampaignRequest{
		Name: office.Name, Lease: int64(must(c.Grant(ctx, 60)).ID), Value: []byte("first"),
	})).Leader
	leaders := must(service.Observe(ctx, office))
	equal(string(must(leaders.Recv()).Kv.Value), "first")
	update := &electionpb.ProclaimRequest{Leader: leader, Value: []byte("again")}
	must(service.Proclaim(ctx, update))
	equal(string(must(leaders.Recv()).Kv.Value), "again")
	equal(must(service.Leader(ctx, office)).Kv.CreateRevision, leader.Rev)
	must(service.Resign(ctx, &electionpb.ResignRequest{Leader: leader}))
	equal(status.Convert(errorOf(service.Proclaim(ctx, update))).Message(), "election: not leader")
}
