// A load generator (franz-go) that drives any Kafka-compatible broker in the same way. Like the other generators, it prints an
// empty line when the measurement starts, and one line of JSON when all records are acknowledged.
package main

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"flag"
	"fmt"
	"log"
	"math"
	"math/rand"
	"os"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
)

var (
	brokers  = flag.String("brokers", "127.0.0.1:9092", "bootstrap addresses")
	topic    = flag.String("topic", "load", "an existing topic")
	size     = flag.Int("size", 1024, "bytes of a value")
	batch    = flag.Int("batch", 1000000, "largest batch in bytes")
	rate     = flag.Int("rate", 0, "records a second; 0: as fast as possible")
	length   = flag.Duration("for", 8*time.Second, "how long to produce, or at most to consume")
	consume  = flag.Int64("consume", 0, "read this many records from the beginning instead of producing")
	limit    = flag.Int("records", math.MaxInt, "produce at most this many records")
	create   = flag.Int("create", 0, "only create the topic, with this many partitions")
	replicas = flag.Int("replicas", 1, "the replication factor of a new topic")
	ca       = flag.String("ca", "", "use TLS, and trust this certificate")
)

func main() {
	flag.Parse()
	if *create > 0 {
		createTopic()
		return
	}
	fmt.Println()
	result := map[string]float64{}
	began := time.Now()
	var records int64
	if *consume > 0 {
		records = read()
	} else {
		records = write(result)
	}
	result["records"] = float64(records)
	result["mb_per_second"] = float64(records) * float64(*size) / 1e6 / time.Since(began).Seconds()
	json.NewEncoder(os.Stdout).Encode(result)
}

// Retries while the brokers are still registering.
func createTopic() {
	admin := client()
	defer admin.Close()
	request := kmsg.NewPtrCreateTopicsRequest()
	request.Topics = []kmsg.CreateTopicsRequestTopic{{Topic: *topic, NumPartitions: int32(*create), ReplicationFactor: int16(*replicas)}}
	for deadline := time.Now().Add(time.Minute); ; time.Sleep(time.Second) {
		response, err := request.RequestWith(context.Background(), admin)
		if err == nil {
			err = kerr.ErrorForCode(response.Topics[0].ErrorCode)
		}
		if err == nil || err == kerr.TopicAlreadyExists {
			return
		}
		if time.Now().After(deadline) {
			log.Fatal(err)
		}
	}
}

func client(options ...kgo.Opt) *kgo.Client {
	if *ca != "" {
		roots := x509.NewCertPool()
		if pem, err := os.ReadFile(*ca); err != nil || !roots.AppendCertsFromPEM(pem) {
			log.Fatal("cannot read the certificate ", *ca)
		}
		options = append(options, kgo.DialTLSConfig(&tls.Config{RootCAs: roots}))
	}
	// A new topic's partitions may not exist yet.
	options = append(options, kgo.UnknownTopicRetries(100), kgo.MetadataMinAge(250*time.Millisecond))
	client, err := kgo.NewClient(append(options, kgo.SeedBrokers(strings.Split(*brokers, ",")...))...)
	if err != nil {
		log.Fatal(err)
	}
	return client
}

func read() (records int64) {
	reader := client(kgo.ConsumeTopics(*topic))
	defer reader.Close()
	ctx, cancel := context.WithTimeout(context.Background(), *length)
	defer cancel()
	for records < *consume && ctx.Err() == nil {
		records += int64(reader.PollFetches(ctx).NumRecords())
	}
	return records
}

// With a rate, latency counts from when a record was due, so that a stall is not hidden.
func write(result map[string]float64) int64 {
	linger := 5 * time.Millisecond
	if *rate > 0 {
		linger = 0
	}
	writer := client(kgo.DefaultProduceTopic(*topic), kgo.ProducerBatchMaxBytes(int32(*batch)), kgo.ProducerLinger(linger),
		kgo.ProducerBatchCompression(kgo.NoCompression()), kgo.MaxBufferedRecords((64<<20) / *size),
		kgo.RecordPartitioner(kgo.UniformBytesPartitioner(*batch, false, false, nil)))
	defer writer.Close()
	value := make([]byte, *size)
	rand.New(rand.NewSource(1)).Read(value)
	ctx := context.Background()
	if err := writer.ProduceSync(ctx, &kgo.Record{Value: value}).FirstErr(); err != nil {
		log.Fatal(err)
	}
	var acknowledged atomic.Int64
	var lock sync.Mutex
	var waits []time.Duration
	done := func(record *kgo.Record, err error) {
		if err != nil {
			log.Fatal(err)
		}
		acknowledged.Add(1)
	}
	began := time.Now()
	for n := 0; n < *limit && (n%256 != 0 || time.Since(began) < *length); n++ {
		if *rate == 0 {
			writer.Produce(ctx, &kgo.Record{Value: value, Timestamp: began}, done)
			continue
		}
		due := began.Add(time.Duration(n) * time.Second / time.Duration(*rate))
		time.Sleep(time.Until(due))
		writer.Produce(ctx, &kgo.Record{Value: value}, func(record *kgo.Record, err error) {
			done(record, err)
			lock.Lock()
			waits = append(waits, time.Since(due))
			lock.Unlock()
		})
	}
	if err := writer.Flush(ctx); err != nil {
		log.Fatal(err)
	}
	if slices.Sort(waits); len(waits) > 0 {
		result["p50_ms"] = waits[len(waits)/2].Seconds() * 1e3
		result["p99_ms"] = waits[len(waits)*99/100].Seconds() * 1e3
	}
	return acknowledged.Load()
}
