// Compares responses, and counts outcomes and differences.

package main

import (
	"encoding/json"
	"fmt"
	"log"
	"reflect"
	"sort"
)

type report struct {
	requests, watchMessages int
	// Requests by method and by etcd's error, to show what a run covered.
	outcomes map[string]int
	// Differences by method and field. Only the first of each is printed.
	differences map[string]int
}

func (r *report) count(path string, response object) {
	r.requests++
	for _, field := range []string{"error", "cancel_reason"} {
		if text, failed := response[field].(string); failed {
			path += ": " + text
		}
	}
	r.outcomes[path]++
}

func (r *report) compare(path string, request any, responses [2]object) {
	normalize(responses)
	ignoreLeasesOfKeysOnly(request, responses[1])
	ignoreOrderOfChecks(request, responses)
	if reflect.DeepEqual(responses[0], responses[1]) {
		return
	}
	field, etcd, quorate := firstDifference(path, responses[0], responses[1])
	if r.differences[field]++; r.differences[field] == 1 {
		log.Printf("request %d differs at %s\nrequest: %.1500s\netcd:    %.600s\nquorate: %.600s",
			r.requests, field, request, must(json.Marshal(etcd)), must(json.Marshal(quorate)))
	}
	if a, b := revisionOf(responses[0]), revisionOf(responses[1]); a != b && a != 0 && b != 0 {
		log.Fatalf("the stores have diverged; differences: %v", r.differences)
	}
}

// Returns the path of a field that differs, and the innermost objects that contain it.
func firstDifference(path string, a, b object) (string, object, object) {
	for _, name := range append(sortedKeys(a), sortedKeys(b)...) {
		left, right := a[name], b[name]
		if reflect.DeepEqual(left, right) {
			continue
		}
		lefts, _ := left.([]any)
		if rights, _ := right.([]any); len(lefts) == len(rights) {
			for n := len(lefts) - 1; n >= 0; n-- {
				if !reflect.DeepEqual(lefts[n], rights[n]) {
					left, right = lefts[n], rights[n]
				}
			}
		}
		innerA, _ := left.(object)
		if innerB, _ := right.(object); innerA != nil && innerB != nil {
			return firstDifference(path+"."+name, innerA, innerB)
		}
		return path + "." + name, a, b
	}
	return path, a, b
}

// Prints the outcomes, and exits if there was a difference.
func (r *report) print() {
	for _, outcome := range sortedKeys(r.outcomes) {
		fmt.Printf("%7d %s\n", r.outcomes[outcome], outcome)
	}
	if len(r.differences) > 0 {
		log.Fatalf("differences: %v", r.differences)
	}
}

func sortedKeys[T any](values map[string]T) (keys []string) {
	for key := range values {
		keys = append(keys, key)
	}
	sort.Strings(keys)
	return keys
}
