// Watches a key, takes a lock, writes the key, and prints the change. See docs/clients.md.
//
// It reads ETCDCTL_ENDPOINTS, and for TLS also ETCDCTL_CACERT, ETCDCTL_CERT and ETCDCTL_KEY.
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"strings"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/transport"
	v3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
)

func main() {
	ctx, cancel := context.WithTimeout(context.Background(), 30*time.Second)
	defer cancel()
	config := v3.Config{Endpoints: strings.Split(os.Getenv("ETCDCTL_ENDPOINTS"), ","), Context: ctx}
	if ca := os.Getenv("ETCDCTL_CACERT"); ca != "" {
		cert, key := os.Getenv("ETCDCTL_CERT"), os.Getenv("ETCDCTL_KEY")
		tls, err := transport.TLSInfo{TrustedCAFile: ca, CertFile: cert, KeyFile: key}.ClientConfig()
		check(err)
		config.TLS = tls
	}
	client, err := v3.New(config)
	check(err)
	defer client.Close()
	changes := client.Watch(ctx, "/app/greeting")

	session, err := concurrency.NewSession(client)
	check(err)
	defer session.Close() // This releases the lock.
	check(concurrency.NewMutex(session, "/app/locks/greeting").Lock(ctx))
	_, err = client.Put(ctx, "/app/greeting", "hello")
	check(err)

	for _, event := range (<-changes).Events {
		fmt.Println(string(event.Kv.Value))
	}
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
