// Enqueues 10 MB of jobs at once. After a line of input, it consumes them.
package main

import (
	"context"
	"fmt"
	"log"
	"strconv"
	"strings"

	"example/recipes"
)

const jobs, jobBytes = 200, 50_000

func main() {
	store, err := recipes.Connect()
	if err != nil {
		log.Panic(err)
	}
	ctx, job, results := context.Background(), strings.Repeat("x", jobBytes), make(chan error)
	for number := 0; number < jobs; number++ {
		name := strconv.Itoa(number)
		go func() { results <- store.Enqueue(ctx, "/app/queue/", name, job) }()
	}
	for number := 0; number < jobs; number++ {
		if err := <-results; err != nil {
			log.Panic(err)
		}
	}
	fmt.Println("stored")
	fmt.Scanln()
	log.Panic(store.Consume(ctx, "/app/queue/", nil, func(string) error { return nil }))
}
