// franz-go, kafka-go or sarama in the reader matrix; the argument selects one. clients.py describes the commands and the output.
package main

import (
	"bufio"
	"context"
	"encoding/hex"
	"fmt"
	"os"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/IBM/sarama"
	"github.com/segmentio/kafka-go"
	"github.com/twmb/franz-go/pkg/kgo"
)

const maxWait = time.Second

type read struct {
	id, address, topic string
	committed          bool
	limit              int32
	offsets            []int64
}

func encode(bytes []byte) string {
	if bytes == nil {
		return "-"
	}
	return hex.EncodeToString(bytes)
}

func (r read) record(partition int32, offset int64, timestamp time.Time, key, value []byte) {
	fmt.Println(r.id, "record", partition, offset, timestamp.UnixMilli(), encode(key), encode(value))
}

func withFranz(ctx context.Context, r read) error {
	offsets := map[int32]kgo.Offset{}
	for partition, offset := range r.offsets {
		offsets[int32(partition)] = kgo.NewOffset().At(offset)
	}
	options := []kgo.Opt{
		kgo.SeedBrokers(r.address), kgo.ClientID(r.id), kgo.FetchMaxWait(maxWait), kgo.ConsumeResetOffset(kgo.NoResetOffset()),
		kgo.ConsumePartitions(map[string]map[int32]kgo.Offset{r.topic: offsets}),
	}
	if r.committed {
		options = append(options, kgo.FetchIsolationLevel(kgo.ReadCommitted()))
	}
	if r.limit > 0 {
		options = append(options, kgo.FetchMaxBytes(r.limit), kgo.FetchMaxPartitionBytes(r.limit))
	}
	client, err := kgo.NewClient(options...)
	if err != nil {
		return err
	}
	defer client.Close()
	for {
		fetches := client.PollFetches(ctx)
		if err := fetches.Err(); err != nil {
			return err
		}
		fetches.EachRecord(func(m *kgo.Record) { r.record(m.Partition, m.Offset, m.Timestamp, m.Key, m.Value) })
	}
}

// eachPartition reads all partitions concurrently and returns the first error.
func (r read) eachPartition(consume func(partition int32, offset int64) error) error {
	results := make(chan error, len(r.offsets))
	for partition, offset := range r.offsets {
		go func() { results <- consume(int32(partition), offset) }()
	}
	return <-results
}

func withKafkaGo(ctx context.Context, r read) error {
	return r.eachPartition(func(partition int32, offset int64) error {
		// MaxWait is also the socket deadline, so it needs a margin for a loaded machine.
		config := kafka.ReaderConfig{
			Brokers: []string{r.address}, Topic: r.topic, Partition: int(partition), MaxBytes: int(r.limit),
			MaxWait: 3 * maxWait, Dialer: &kafka.Dialer{ClientID: r.id},
		}
		if r.committed {
			config.IsolationLevel = kafka.ReadCommitted
		}
		reader := kafka.NewReader(config)
		defer reader.Close()
		if err := reader.SetOffset(offset); err != nil {
			return err
		}
		for {
			m, err := reader.ReadMessage(ctx)
			if err != nil {
				return err
			}
			r.record(partition, m.Offset, m.Time, m.Key, m.Value)
		}
	})
}

func withSarama(ctx context.Context, r read, version sarama.KafkaVersion) error {
	config := sarama.NewConfig()
	config.Version = version
	config.ClientID = r.id
	config.Metadata.Full = false
	config.Consumer.MaxWaitTime = maxWait
	config.Consumer.Return.Errors = true
	if r.committed {
		config.Consumer.IsolationLevel = sarama.ReadCommitted
	}
	if r.limit > 0 {
		config.Consumer.Fetch.Default = r.limit
		config.Consumer.Fetch.MaxBytes = r.limit
	}
	consumer, err := sarama.NewConsumer([]string{r.address}, config)
	if err != nil {
		return err
	}
	defer consumer.Close()
	// Concurrent calls of ConsumePartition can fail with "broker not connected", also with Kafka.
	var opening sync.Mutex
	return r.eachPartition(func(partition int32, offset int64) error {
		opening.Lock()
		reader, err := consumer.ConsumePartition(r.topic, partition, offset)
		opening.Unlock()
		if err != nil {
			return err
		}
		defer reader.Close()
		for {
			select {
			case m, open := <-reader.Messages():
				if !open {
					return fmt.Errorf("the consumer of partition %d stopped", partition)
				}
				r.record(partition, m.Offset, m.Timestamp, m.Key, m.Value)
			case err := <-reader.Errors():
				return err
			case <-ctx.Done():
				return ctx.Err()
			}
		}
	})
}

func number(text string) int64 {
	value, err := strconv.ParseInt(text, 10, 64)
	if err != nil {
		panic(err)
	}
	return value
}

func main() {
	consume := map[string]func(context.Context, read) error{
		"franz-go": withFranz,
		"kafka-go": withKafkaGo,
		"sarama":   func(ctx context.Context, r read) error { return withSarama(ctx, r, sarama.DefaultVersion) },
		// Uses Fetch version 10 like kafka-go, but interprets control batches.
		"sarama-old": func(ctx context.Context, r read) error { return withSarama(ctx, r, sarama.V2_1_0_0) },
	}[os.Args[1]]
	stops := map[string]context.CancelFunc{}
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		words := strings.Fields(lines.Text())
		if words[1] == "stop" {
			stops[words[0]]()
			continue
		}
		r := read{id: words[0], address: words[2], topic: words[3], committed: words[4] == "read_committed", limit: int32(number(words[5]))}
		for offset := range strings.SplitSeq(words[6], ",") {
			r.offsets = append(r.offsets, number(offset))
		}
		ctx, stop := context.WithCancel(context.Background())
		stops[r.id] = stop
		go func() { fmt.Println(r.id, "error", consume(ctx, r)) }()
	}
}
