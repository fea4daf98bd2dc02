// Go's clientv3 as a client program. See protocol.py. Flags turn it into a crowd with one duty.
package main

import (
	"context"
	"flag"
	"fmt"
	"strings"
	"time"

	"go.etcd.io/etcd/clientv3"
	"go.uber.org/zap"
)

var (
	period   = flag.Duration("period", 250*time.Millisecond, "between calls, and for all to start")
	hasCalls = flag.Bool("calls", true, "put a key")
	hasWatch = flag.Bool("watch", true, "watch a key")
	hasLease = flag.Bool("lease", true, "keep a lease alive")
)

// Limits the first logins, which must succeed on a slow machine too.
var starting = make(chan struct{}, 16)

type instance struct {
	*clientv3.Client
	number int
}

func main() {
	flag.Parse()
	logging := zap.NewProductionConfig()
	logging.Level.SetLevel(zap.FatalLevel)
	password, lists := flag.Arg(0), flag.Args()[1:]
	for number, endpoints := range lists {
		config := clientv3.Config{Endpoints: strings.Split(endpoints, ","), LogConfig: &logging}
		if password != "" {
			config.Username, config.Password = "root", password
		}
		delay := *period * time.Duration(number) / time.Duration(len(lists))
		go instance{number: number}.start(config, delay)
	}
	select {}
}

func (it instance) start(config clientv3.Config, delay time.Duration) {
	time.Sleep(delay)
	var err error
	starting <- struct{}{}
	it.Client, err = clientv3.New(config)
	<-starting
	if err != nil {
		it.say("dead", err)
		return
	}
	if *hasCalls {
		go it.call()
	}
	if *hasWatch {
		go it.watch()
	}
	if *hasLease {
		go it.lease()
	}
}

func (it instance) say(words ...any) {
	fmt.Println(append([]any{it.number}, words...)...)
}

func (it instance) call() {
	ticks := time.Tick(*period)
	for number := 0; ; number++ {
		go func(number int) {
			ctx, cancel := context.WithTimeout(it.Ctx(), 7*time.Second)
			defer cancel()
			it.say("call", number)
			if _, err := it.Put(ctx, "written", ""); err != nil {
				it.say("failed", number, err)
			} else {
				it.say("ok", number)
			}
		}(number)
		<-ticks
	}
}

func (it instance) watch() {
	var err error
	for response := range it.Watch(it.Ctx(), "watched") {
		err = response.Err()
		for _, event := range response.Events {
			it.say("event", string(event.Kv.Value))
		}
	}
	it.say("dead", err)
}

func (it instance) lease() {
	lease, err := it.Grant(it.Ctx(), 15)
	if err != nil {
		it.say("lost", err)
		return
	}
	renewals, err := it.KeepAlive(it.Ctx(), lease.ID)
	for range renewals {
		it.say("renewed")
	}
	it.say("lost", err)
}
