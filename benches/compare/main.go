// A load generator (franz-go) that drives any Kafka-compatible broker in the same way. Like the other generators, it prints an
// empty line when the measurement starts, and one line of JSON when all records are acknowledged.
package main

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/binary"
	"encoding/json"
	"flag"
	"fmt"
	"log"
	"math"
	"math/rand"
	"os"
	"path/filepath"
	"slices"
	"strings"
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
	cached   = flag.Bool("cached", false, "create the topic with write.caching=true")
	ca       = flag.String("ca", "", "use TLS, and trust this certificate")
	clients  = flag.Int("clients", 1, "producers; several spread their records over the partitions by key")
	readers  = flag.Int("readers", 0, "read the topic with this many readers that do not decode")
	files    = flag.Int("files", 1, "with -bare: append a batch to each of this many files, and then sync them all")
	overlap  = flag.Int("overlap", 0, "with -bare: overwrite one file, with this many synced batches in flight")
	bare     = flag.String("bare", "", "use plain files in this directory instead of a broker")
)

type measures map[string]float64

func (result measures) addPercentiles(prefix string, waits []time.Duration) {
	slices.Sort(waits)
	result[prefix+"p50_ms"] = waits[len(waits)/2].Seconds() * 1e3
	result[prefix+"p99_ms"] = waits[len(waits)*99/100].Seconds() * 1e3
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

func randomBytes(count int) []byte {
	data := make([]byte, count)
	rand.New(rand.NewSource(1)).Read(data)
	return data
}

// Latency counts from when a record was due, so that a stall is not hidden.
func dueTime(began time.Time, number int) time.Time {
	return began.Add(time.Duration(number) * time.Second / time.Duration(*rate))
}

func main() {
	flag.Parse()
	if *create > 0 && *bare != "" {
		check(os.MkdirAll(filepath.Join(*bare, *topic), 0o700))
		return
	}
	if *create > 0 {
		createTopic()
		return
	}
	fmt.Println()
	result := measures{}
	began := time.Now()
	var records int64
	switch {
	case *bare != "":
		records = runBare(result)
	case *readers > 0:
		records = fetchUndecoded()
	case *consume > 0:
		records = read()
	case *rate > 0:
		records = writePaced(result)
	default:
		records = inParallel(*clients, write)
	}
	result["records"] = float64(records)
	result["bytes"] = float64(records) * float64(*size)
	result["mb_per_second"] = float64(records) * float64(*size) / 1e6 / time.Since(began).Seconds()
	json.NewEncoder(os.Stdout).Encode(result)
}

// Retries while the brokers are still registering.
func createTopic() {
	admin := client()
	defer admin.Close()
	request := kmsg.NewPtrCreateTopicsRequest()
	request.Topics = []kmsg.CreateTopicsRequestTopic{{Topic: *topic, NumPartitions: int32(*create), ReplicationFactor: int16(*replicas)}}
	if *cached {
		request.Topics[0].Configs = []kmsg.CreateTopicsRequestTopicConfig{{Name: "write.caching", Value: new("true")}}
	}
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

// Returns a producer that is connected and has its ID.
func producer(linger time.Duration) *kgo.Client {
	writer := client(kgo.DefaultProduceTopic(*topic), kgo.ProducerBatchMaxBytes(int32(*batch)), kgo.ProducerLinger(linger),
		kgo.ProducerBatchCompression(kgo.NoCompression()), kgo.MaxBufferedRecords((64<<20) / *size / *clients),
		kgo.RecordPartitioner(kgo.UniformBytesPartitioner(*batch, false, *clients > 1, nil)))
	check(writer.ProduceSync(context.Background(), &kgo.Record{Value: make([]byte, *size)}).FirstErr())
	return writer
}

func write(client int) int64 {
	writer := producer(5 * time.Millisecond)
	defer writer.Close()
	value, ctx := randomBytes(*size), context.Background()
	var acknowledged atomic.Int64
	done := func(_ *kgo.Record, err error) {
		check(err)
		acknowledged.Add(1)
	}
	began := time.Now()
	for n := 0; n < *limit && (n%256 != 0 || time.Since(began) < *length); n++ {
		record := &kgo.Record{Value: value, Timestamp: began}
		if *clients > 1 {
			record.Key = binary.BigEndian.AppendUint32(nil, uint32(n**clients+client))
		}
		writer.Produce(ctx, record, done)
	}
	check(writer.Flush(ctx))
	return acknowledged.Load()
}

func endOffsets(ctx context.Context, admin *kgo.Client) map[int32]kgo.Offset {
	metadata := kmsg.NewPtrMetadataRequest()
	metadata.Topics = []kmsg.MetadataRequestTopic{{Topic: topic}}
	request := kmsg.NewPtrListOffsetsRequest()
	request.Topics = []kmsg.ListOffsetsRequestTopic{{Topic: *topic}}
	for _, partition := range must(metadata.RequestWith(ctx, admin)).Topics[0].Partitions {
		latest := kmsg.ListOffsetsRequestTopicPartition{Partition: partition.Partition, CurrentLeaderEpoch: -1, Timestamp: -1}
		request.Topics[0].Partitions = append(request.Topics[0].Partitions, latest)
	}
	offsets := map[int32]kgo.Offset{}
	for _, partition := range must(request.RequestWith(ctx, admin)).Topics[0].Partitions {
		if kerr.IsRetriable(kerr.ErrorForCode(partition.ErrorCode)) {
			time.Sleep(100 * time.Millisecond)
			return endOffsets(ctx, admin)
		}
		check(kerr.ErrorForCode(partition.ErrorCode))
		offsets[partition.Partition] = kgo.NewOffset().At(partition.Offset)
	}
	return offsets
}

// Measures the time until each record is acknowledged, and until a consumer has it. A record's key is its number.
func writePaced(result measures) int64 {
	writer := producer(0)
	defer writer.Close()
	ctx, cancel := context.WithTimeout(context.Background(), *length+30*time.Second)
	defer cancel()
	reader := client(kgo.ConsumePartitions(map[string]map[int32]kgo.Offset{*topic: endOffsets(ctx, writer)}))
	defer reader.Close()
	// A first record shows that the consumer is connected.
	check(writer.ProduceSync(ctx, &kgo.Record{}).FirstErr())
	check(reader.PollFetches(ctx).Err0())
	count := int(length.Seconds() * float64(*rate))
	acknowledged, received := make([]time.Duration, count), make([]time.Duration, 0, count)
	began, complete := time.Now(), make(chan struct{})
	go func() {
		for len(received) < count {
			fetches := reader.PollFetches(ctx)
			check(ctx.Err())
			fetches.EachRecord(func(record *kgo.Record) {
				if record.Key != nil {
					received = append(received, time.Since(dueTime(began, int(binary.BigEndian.Uint64(record.Key)))))
				}
			})
		}
		close(complete)
	}()
	value := randomBytes(*size)
	for n := range count {
		due := dueTime(began, n)
		time.Sleep(time.Until(due))
		writer.Produce(ctx, &kgo.Record{Key: binary.BigEndian.AppendUint64(nil, uint64(n)), Value: value}, func(_ *kgo.Record, err error) {
			check(err)
			acknowledged[n] = time.Since(due)
		})
	}
	check(writer.Flush(ctx))
	<-complete
	result.addPercentiles("", acknowledged)
	result.addPercentiles("end_to_end_", received)
	return int64(count)
}
