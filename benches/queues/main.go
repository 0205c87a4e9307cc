// The load generator (franz-go) of `run`. The topic has one partition. The argument is one of:
//
//	fill        produces the records
//	drain       accepts records as fast as possible, and prints the rate as JSON
//	steady      accepts records at a modest rate until it is killed, and prints the Unix time of each confirmation
//	fragment    accepts the records at even offsets, and releases the others
package main

import (
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"log"
	"math/rand"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
)

const (
	valueBytes     = 100
	batchBytes     = 16 << 10
	joinTimeout    = time.Minute
	steadyRecords  = 10
	steadyInterval = 10 * time.Millisecond
)

var (
	brokers = flag.String("brokers", "", "bootstrap addresses")
	topic   = flag.String("topic", "", "an existing topic")
	group   = flag.String("group", "", "a share group that starts at the earliest offset")
	records = flag.Int64("records", 0, "records in the topic")
	keyed   = flag.Bool("keyed", false, "fill: give each record a distinct key")
	workers = flag.Int("workers", 1, "drain, steady: members of the group, each with its own client")
	length  = flag.Duration("for", 5*time.Second, "drain: duration of the measurement")
	backoff = flag.Duration("backoff", 10*time.Millisecond, "steady: retry back-off, and minimum time between metadata requests")
)

func main() {
	flag.Parse()
	action := map[string]func(){"fill": fill, "drain": drain, "steady": steady, "fragment": fragment}[flag.Arg(0)]
	if action == nil || *brokers == "" {
		log.Fatal("usage: load -brokers ADDRESSES [OPTION…] fill|drain|steady|fragment")
	}
	action()
}

func client(options ...kgo.Opt) *kgo.Client {
	client, err := kgo.NewClient(append(options, kgo.SeedBrokers(strings.Split(*brokers, ",")...))...)
	if err != nil {
		log.Fatal(err)
	}
	return client
}

// The long linger and the fixed timestamp give every system the same full batches.
func fill() {
	producer := client(kgo.DefaultProduceTopic(*topic), kgo.ProducerBatchMaxBytes(batchBytes), kgo.ProducerLinger(time.Second),
		kgo.ProducerBatchCompression(kgo.NoCompression()), kgo.MaxBufferedRecords(200_000), kgo.UnknownTopicRetries(100))
	defer producer.Close()
	value, now := make([]byte, valueBytes), time.Now()
	rand.New(rand.NewSource(1)).Read(value)
	for number := range *records {
		record := &kgo.Record{Value: value, Timestamp: now}
		if *keyed {
			record.Key = fmt.Appendf(nil, "key-%012d", number)
		}
		producer.Produce(context.Background(), record, func(_ *kgo.Record, err error) {
			if err != nil {
				log.Fatal(err)
			}
		})
	}
	if err := producer.Flush(context.Background()); err != nil {
		log.Fatal(err)
	}
}

type member struct {
	*kgo.Client
	// Whether an acknowledgement has failed since the previous commit.
	failed atomic.Bool
}

func join(options ...kgo.Opt) *member {
	m := &member{}
	onAcknowledged := func(_ *kgo.Client, results kgo.ShareAckResults) {
		if !results.Ok() {
			m.failed.Store(true)
		}
	}
	m.Client = client(append(options, kgo.ShareGroup(*group), kgo.ConsumeTopics(*topic), kgo.ShareAckCallback(onAcknowledged))...)
	return m
}

// Accepts the polled records that have no acknowledgement yet, and returns whether the broker confirmed all acknowledgements.
func (m *member) commit(ctx context.Context) bool {
	m.MarkAcks(kgo.AckAccept)
	err := m.FlushAcks(ctx)
	return !m.failed.Swap(false) && err == nil
}

func awaitAssignments() {
	admin := client()
	defer admin.Close()
	request := kmsg.NewPtrShareGroupDescribeRequest()
	request.GroupIDs = []string{*group}
	for deadline := time.Now().Add(joinTimeout); time.Now().Before(deadline); time.Sleep(100 * time.Millisecond) {
		response, err := request.RequestWith(context.Background(), admin)
		if err != nil || len(response.Groups) == 0 {
			continue
		}
		assigned := 0
		for _, member := range response.Groups[0].Members {
			if len(member.Assignment.TopicPartitions) > 0 {
				assigned++
			}
		}
		if assigned == *workers {
			return
		}
	}
	log.Fatalf("the group did not assign the partition to %d members in %v", *workers, joinTimeout)
}

// Starts when every worker has its assignment. Stops early after 90% of the backlog, so that no worker runs out of records.
func drain() {
	members := make([]*member, *workers)
	for index := range members {
		members[index] = join()
	}
	awaitAssignments()

	ctx, stop := context.WithTimeout(context.Background(), *length)
	defer stop()
	var confirmed, failed, busy atomic.Int64
	var running sync.WaitGroup
	began := time.Now()
	for _, m := range members {
		running.Go(func() {
			for isBusy := false; ctx.Err() == nil; {
				count := int64(m.PollFetches(ctx).NumRecords())
				if count == 0 {
					continue
				}
				if !m.commit(ctx) {
					if ctx.Err() == nil {
						failed.Add(count)
					}
					continue
				}
				if !isBusy {
					isBusy = true
					busy.Add(1)
				}
				if confirmed.Add(count) > *records*9/10 {
					stop()
				}
			}
		})
	}
	<-ctx.Done()
	seconds := time.Since(began).Seconds()
	result := map[string]any{"per_second": float64(confirmed.Load()) / seconds, "seconds": seconds, "busy": busy.Load(), "failed": failed.Load()}
	running.Wait()
	for _, m := range members {
		running.Go(m.Close)
	}
	running.Wait()
	json.NewEncoder(os.Stdout).Encode(result)
}

func steady() {
	for range *workers {
		m := join(kgo.ShareMaxRecords(steadyRecords), kgo.ShareMaxRecordsStrict(), kgo.MetadataMinAge(*backoff),
			kgo.RetryBackoffFn(func(int) time.Duration { return *backoff }))
		go func() {
			for ctx := context.Background(); ; time.Sleep(steadyInterval) {
				if m.PollFetches(ctx).NumRecords() > 0 && m.commit(ctx) {
					fmt.Printf("%.6f\n", float64(time.Now().UnixMicro())/1e6)
				}
			}
		}()
	}
	select {}
}

// The group's back-off must be long enough that no record is redelivered.
func fragment() {
	m := join()
	defer m.Close()
	ctx, cancel := context.WithTimeout(context.Background(), 2*time.Minute)
	defer cancel()
	for seen := int64(0); seen < *records; {
		fetches := m.PollFetches(ctx)
		if err := errors.Join(fetches.Err(), ctx.Err()); err != nil {
			log.Fatalf("after %d records: %v", seen, err)
		}
		for record := range fetches.RecordsAll() {
			if record.DeliveryCount() > 1 {
				log.Fatalf("offset %d was redelivered", record.Offset)
			}
			if record.Offset%2 == 1 {
				record.Ack(kgo.AckRelease)
			}
			seen++
		}
		if !m.commit(ctx) {
			log.Fatalf("a commit failed after %d records", seen)
		}
	}
}
