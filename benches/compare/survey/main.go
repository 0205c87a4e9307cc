// The survey measures many ordinary uses of a Kafka-compatible cluster with one client, franz-go.
// It prints one line of JSON for each row, and exits with status 1 if a row has failed.
package main

import (
	"encoding/json"
	"flag"
	"log"
	"os"
	"regexp"
	"slices"
	"sync"
	"time"
)

var (
	brokers    = flag.String("brokers", "127.0.0.1:9092", "a bootstrap address")
	tlsBrokers = flag.String("tls-brokers", "", "a bootstrap address with TLS")
	caFile     = flag.String("ca", "", "the certificate that signed the brokers' certificates")
	pids       = flag.String("pids", "", "the brokers' process ids, separated by white space")
	replicas   = flag.Int("replicas", 1, "the replication factor")
	pattern    = flag.String("rows", "", "a regular expression that selects rows")
	length     = flag.Duration("for", 2500*time.Millisecond, "how long a row measures")
	warmUp     = flag.Duration("warm", 30*time.Second, "the shortest warm-up; 0: none")
	scale      = flag.Int("scale", 1, "multiplies the inputs; above 1, only rows that have such an input run")
)

func main() {
	flag.Parse()
	log.SetFlags(0)
	wanted, err := regexp.Compile(*pattern)
	if err != nil {
		log.Fatal(err)
	}
	chosen := slices.DeleteFunc(scenarios, func(s scenario) bool {
		return !slices.ContainsFunc(s.rows, wanted.MatchString) || s.onRequest && *pattern == "" || *scale > 1 && !s.scales
	})
	warm(chosen)
	failed, out := false, json.NewEncoder(os.Stdout)
	for _, s := range chosen {
		results, err := s.try(false)
		for _, row := range s.rows {
			switch {
			case !wanted.MatchString(row):
			case err != nil:
				log.Printf("%s has failed: %v", row, err)
				failed = true
			default:
				results[row].Row = row
				failed = out.Encode(results[row]) != nil || failed
			}
		}
	}
	if failed {
		os.Exit(1)
	}
}

// warm runs small versions of the scenarios, each at least once, so that a JVM compiles their code.
// Several run at a time, because some mostly wait.
func warm(chosen []scenario) {
	if *warmUp == 0 || len(chosen) == 0 {
		return
	}
	queue := make(chan scenario)
	var lanes sync.WaitGroup
	for range min(4, len(chosen)) {
		lanes.Go(func() {
			for s := range queue {
				if _, err := s.try(true); err != nil {
					log.Printf("warm-up of %s: %v", s.rows[0], err)
				}
			}
		})
	}
	for n, began := 0, time.Now(); n < len(chosen) || time.Since(began) < *warmUp; n++ {
		queue <- chosen[n%len(chosen)]
	}
	close(queue)
	lanes.Wait()
}
