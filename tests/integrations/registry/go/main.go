// Until its input ends, registers a schema version with franz-go and writes a record with it. Then decodes all records, and prints their
// number. The arguments are the brokers and the registry's URLs.
package main

import (
	"context"
	"fmt"
	"io"
	"log"
	"os"
	"strings"
	"sync/atomic"
	"time"

	"github.com/hamba/avro/v2"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/sr"
)

type event struct {
	N int `avro:"n"`
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func main() {
	ctx := context.Background()
	client := must(kgo.NewClient(kgo.SeedBrokers(strings.Split(os.Args[1], ",")...), kgo.ConsumeTopics("events")))
	registry := must(sr.NewClient(sr.URLs(strings.Split(os.Args[2], ",")...)))
	var header sr.ConfluentHeader
	var stop atomic.Bool
	go func() {
		must(io.ReadAll(os.Stdin))
		stop.Store(true)
	}()
	count := 0
	for ; !stop.Load(); count++ {
		text := fmt.Sprintf(`{"type":"record","name":"Event","doc":"%d","fields":[{"name":"n","type":"int"}]}`, count)
		created := must(registry.CreateSchema(ctx, "events-value", sr.Schema{Schema: text}))
		value := append(must(header.AppendEncode(nil, created.ID, nil)), must(avro.Marshal(avro.MustParse(text), event{count}))...)
		must(client.ProduceSync(ctx, &kgo.Record{Topic: "events", Value: value}).First())
		time.Sleep(50 * time.Millisecond)
	}
	for next := 0; next < count; {
		for _, record := range client.PollFetches(ctx).Records() {
			id, payload, err := header.DecodeID(record.Value)
			schema := must(registry.SchemaByID(ctx, must(id, err)))
			var read event
			if err := avro.Unmarshal(avro.MustParse(schema.Schema), payload, &read); err != nil || read.N != next {
				log.Fatalf("record %d is %v: %v", next, read, err)
			}
			next++
		}
	}
	fmt.Println(count)
}
