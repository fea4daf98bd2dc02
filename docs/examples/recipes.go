// Package recipes has retries, watches, service discovery, a lock, an election and a queue that
// stay correct when a member fails. docs/clients.md states their guarantees and limits.
//
// Copy this file into your program. Connect reads ETCDCTL_ENDPOINTS, and for TLS also
// ETCDCTL_CACERT, ETCDCTL_CERT and ETCDCTL_KEY. The user must be able to read and write
// /app/requests/.
package recipes

import (
	"context"
	"errors"
	"fmt"
	"os"
	"strings"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"go.etcd.io/etcd/client/pkg/v3/transport"
	v3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

type Store struct{ *v3.Client }

func Connect() (Store, error) {
	config := v3.Config{
		Endpoints:            strings.Split(os.Getenv("ETCDCTL_ENDPOINTS"), ","),
		DialKeepAliveTime:    10 * time.Second,
		DialKeepAliveTimeout: 3 * time.Second,
	}
	if ca := os.Getenv("ETCDCTL_CACERT"); ca != "" {
		cert, key := os.Getenv("ETCDCTL_CERT"), os.Getenv("ETCDCTL_KEY")
		tls, err := transport.TLSInfo{TrustedCAFile: ca, CertFile: cert, KeyFile: key}.ClientConfig()
		if err != nil {
			return Store{}, err
		}
		config.TLS = tls
	}
	client, err := v3.New(config)
	return Store{client}, err
}

func retry[T any](ctx context.Context, attempt func(context.Context) (T, error)) (T, error) {
	for ctx.Err() == nil {
		limited, cancel := context.WithTimeout(ctx, 5*time.Second)
		result, err := attempt(limited)
		cancel()
		code := status.Code(err)
		if known := (rpctypes.EtcdError{}); errors.As(err, &known) {
			code = known.Code()
		}
		isTimeout := code == codes.DeadlineExceeded || errors.Is(err, context.DeadlineExceeded)
		isBusy := code == codes.ResourceExhausted && strings.Contains(err.Error(), "too many requests")
		if code != codes.Unavailable && !isTimeout && !isBusy {
			return result, err
		}
		time.Sleep(200 * time.Millisecond)
	}
	var none T
	return none, ctx.Err()
}

func (s Store) grant(ctx context.Context, ttl int64) (*v3.LeaseGrantResponse, error) {
	return retry(ctx, func(ctx context.Context) (*v3.LeaseGrantResponse, error) {
		return s.Grant(ctx, ttl)
	})
}

// getOrCreate applies create unless the key exists, and returns the key.
func (s Store) getOrCreate(ctx context.Context, key string, create v3.Op) (*v3.GetResponse, error) {
	return retry(ctx, func(ctx context.Context) (*v3.GetResponse, error) {
		isAbsent, get := v3.Compare(v3.CreateRevision(key), "=", 0), v3.OpGet(key)
		txn, err := s.Txn(ctx).If(isAbsent).Then(create, get).Else(get).Commit()
		if err != nil {
			return nil, err
		}
		kvs := txn.Responses[len(txn.Responses)-1].GetResponseRange().Kvs
		return &v3.GetResponse{Header: txn.Header, Kvs: kvs}, nil
	})
}

// A burst waits here, where no attempt's timeout runs.
var commitSlots = make(chan struct{}, 16)

func (s Store) Commit(ctx context.Context, conditions []v3.Cmp, ops ...v3.Op) (bool, error) {
	select {
	case commitSlots <- struct{}{}:
		defer func() { <-commitSlots }()
	case <-ctx.Done():
		return false, ctx.Err()
	}
	lease, err := s.grant(ctx, 60)
	if err != nil {
		return false, err
	}
	key := fmt.Sprintf("/app/requests/%x", lease.ID)
	applied := append([]v3.Op{v3.OpPut(key, "applied", v3.WithLease(lease.ID))}, ops...)
	refused := []v3.Op{v3.OpPut(key, "refused", v3.WithLease(lease.ID))}
	record, err := s.getOrCreate(ctx, key, v3.OpTxn(conditions, applied, refused))
	return err == nil && string(record.Kvs[0].Value) == "applied", err
}

func (s Store) list(ctx context.Context, prefix string, o ...v3.OpOption) (*v3.GetResponse, error) {
	return retry(ctx, func(ctx context.Context) (*v3.GetResponse, error) {
		return s.Get(ctx, prefix, append(o, v3.WithPrefix())...)
	})
}

// watch reports the changes after a revision. The client resumes it after a broken connection. It
// ends after a compaction, or if its member is cut off from the leader.
func (s Store) watch(ctx context.Context, prefix string, after int64) v3.WatchChan {
	return s.Watch(v3.WithRequireLeader(ctx), prefix, v3.WithPrefix(), v3.WithRev(after+1))
}

// Follow calls update with a map that is valid during that call.
func (s Store) Follow(ctx context.Context, prefix string, update func(map[string]string)) error {
	for {
		list, err := s.list(ctx, prefix)
		if err != nil {
			return err
		}
		values := map[string]string{}
		for _, kv := range list.Kvs {
			values[string(kv.Key)] = string(kv.Value)
		}
		update(values)
		for response := range s.watch(ctx, prefix, list.Header.Revision) {
			for _, event := range response.Events {
				values[string(event.Kv.Key)] = string(event.Kv.Value)
				if event.Type == v3.EventTypeDelete {
					delete(values, string(event.Kv.Key))
				}
			}
			update(values)
		}
		time.Sleep(time.Second) // If the watch was refused, this polls.
	}
}

// withLease renews a lease while work runs, and cancels work's context if it may have ended.
func (s Store) withLease(ctx context.Context, work func(context.Context, v3.LeaseID) error) error {
	lease, err := s.grant(ctx, 30)
	if err != nil {
		return err
	}
	defer s.revoke(lease.ID)
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	go s.renew(ctx, lease.ID, cancel)
	return work(ctx, lease.ID)
}

func (s Store) renew(ctx context.Context, lease v3.LeaseID, end func()) {
	defer end()
	for {
		trusted, cancel := context.WithTimeout(ctx, 24*time.Second)
		time.Sleep(2 * time.Second)
		_, err := retry(trusted, func(ctx context.Context) (*v3.LeaseKeepAliveResponse, error) {
			return s.KeepAliveOnce(ctx, lease)
		})
		cancel()
		if err != nil {
			return
		}
	}
}

// If this fails, the lease expires.
func (s Store) revoke(lease v3.LeaseID) {
	ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second)
	defer cancel()
	s.Revoke(ctx, lease)
}

// repeat runs attempt again each time its lease ends, until ctx is done or another error occurs.
func repeat(ctx context.Context, attempt func() error) error {
	for ctx.Err() == nil {
		err := attempt()
		isLost := errors.Is(err, context.Canceled) || errors.Is(err, rpctypes.ErrLeaseNotFound)
		if err != nil && !isLost {
			return err
		}
	}
	return ctx.Err()
}

func (s Store) Register(ctx context.Context, key, address string) error {
	return repeat(ctx, func() error {
		return s.withLease(ctx, func(ctx context.Context, lease v3.LeaseID) error {
			_, err := s.Commit(ctx, nil, v3.OpPut(key, address, v3.WithLease(lease)))
			if err == nil {
				<-ctx.Done()
			}
			return err
		})
	})
}

func Holds(key string, token int64) []v3.Cmp {
	return []v3.Cmp{v3.Compare(v3.CreateRevision(key), "=", token)}
}

func (s Store) awaitChange(ctx context.Context, prefix string, after int64) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	if response := <-s.watch(ctx, prefix, after); response.Err() != nil {
		time.Sleep(time.Second) // The watch was refused, so the caller polls.
	}
}

// Work runs under a lock. Its context is canceled if the lock may be lost.
type Work func(ctx context.Context, token int64) error

func (s Store) WithLock(ctx context.Context, key, holder string, work Work) error {
	return s.withLease(ctx, func(ctx context.Context, lease v3.LeaseID) error {
		for {
			lock, err := s.getOrCreate(ctx, key, v3.OpPut(key, holder, v3.WithLease(lease)))
			if err != nil {
				return err
			}
			if v3.LeaseID(lock.Kvs[0].Lease) == lease {
				return work(ctx, lock.Kvs[0].CreateRevision)
			}
			s.awaitChange(ctx, key, lock.Header.Revision)
		}
	})
}

func (s Store) Campaign(ctx context.Context, key, name string, lead Work) error {
	return repeat(ctx, func() error { return s.WithLock(ctx, key, name, lead) })
}

func (s Store) Enqueue(ctx context.Context, queue, id, job string) error {
	_, err := s.Commit(ctx, nil, v3.OpPut(queue+id, job))
	return err
}

// applyIf applies an operation that does no harm twice, and returns whether the conditions held.
func (s Store) applyIf(ctx context.Context, conditions []v3.Cmp, op v3.Op) (bool, error) {
	txn, err := retry(ctx, func(ctx context.Context) (*v3.TxnResponse, error) {
		return s.Txn(ctx).If(conditions...).Then(op).Commit()
	})
	return err == nil && txn.Succeeded, err
}

// Consume returns nil once the guard fails.
func (s Store) Consume(
	ctx context.Context, queue string, guard []v3.Cmp, handle func(job string) error,
) error {
	for {
		oldest, err := s.list(ctx, queue, v3.WithFirstCreate()...)
		if err != nil {
			return err
		}
		if isHeld, err := s.applyIf(ctx, guard, v3.OpGet(queue)); !isHeld {
			return err
		}
		if len(oldest.Kvs) == 0 {
			s.awaitChange(ctx, queue, oldest.Header.Revision)
			continue
		}
		job := oldest.Kvs[0]
		if err := handle(string(job.Value)); err != nil {
			return err
		}
		conditions := append(Holds(string(job.Key), job.CreateRevision), guard...)
		if _, err := s.applyIf(ctx, conditions, v3.OpDelete(string(job.Key))); err != nil {
			return err
		}
	}
}
