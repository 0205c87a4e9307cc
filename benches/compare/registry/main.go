// The load of benches/registry: registers schemas, looks one up, or produces Avro records. Prints the operations per second.
package main

import (
	"context"
	"encoding/binary"
	"flag"
	"fmt"
	"io"
	"log"
	"net/http"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
)

const connections = 8

var (
	register = flag.String("register", "", "a registry's URL")
	get      = flag.String("get", "", "a schema's URL")
	broker   = flag.String("broker", "", "the broker to produce to")
	topic    = flag.String("topic", "", "a topic whose schema has the ID 1")
	duration = flag.Duration("for", 5*time.Second, "how long to run")
	done     atomic.Int64
)

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func request(client *http.Client, name string) (*http.Response, error) {
	if *get != "" {
		return client.Get(*get)
	}
	schema := fmt.Sprintf(`{"type":"record","name":"%s","fields":[{"name":"id","type":"long"}]}`, name)
	return client.Post(*register+"/subjects/"+name+"/versions", "application/json", strings.NewReader(fmt.Sprintf(`{"schema":%q}`, schema)))
}

func callRegistry(until time.Time) {
	client := &http.Client{Transport: &http.Transport{MaxIdleConnsPerHost: connections}}
	var all sync.WaitGroup
	for worker := range connections {
		all.Go(func() {
			for time.Now().Before(until) {
				response, err := request(client, fmt.Sprintf("R%d_%d", worker, time.Now().UnixNano()))
				check(err)
				body, err := io.ReadAll(response.Body)
				check(err)
				check(response.Body.Close())
				if response.StatusCode != http.StatusOK {
					log.Fatalf("%s: %s", response.Status, body)
				}
				done.Add(1)
			}
		})
	}
	all.Wait()
}

// Each record has 1 KiB, in 20 pairs of a long and a string.
func produce(until time.Time) {
	value := []byte{0, 0, 0, 0, 1}
	for range 20 {
		value = append(binary.AppendVarint(binary.AppendVarint(value, 1<<40), 44), strings.Repeat("x", 44)...)
	}
	client, err := kgo.NewClient(kgo.SeedBrokers(*broker), kgo.DefaultProduceTopic(*topic), kgo.ProducerBatchCompression(kgo.NoCompression()))
	check(err)
	for time.Now().Before(until) {
		client.Produce(context.Background(), kgo.SliceRecord(value), func(_ *kgo.Record, err error) {
			check(err)
			done.Add(1)
		})
	}
	check(client.Flush(context.Background()))
}

func main() {
	flag.Parse()
	start := time.Now()
	if *broker != "" {
		produce(start.Add(*duration))
	} else {
		callRegistry(start.Add(*duration))
	}
	fmt.Printf("%.0f\n", float64(done.Load())/time.Since(start).Seconds())
}
