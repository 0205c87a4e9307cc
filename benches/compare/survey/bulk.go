package main

import (
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"math/rand/v2"
	"os"
	"strconv"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
)

// bulk produces at full speed until the time is over or 400 MB are sent, and then consumes all of it.
func bulk(t *trial, size int, record func(n int) *kgo.Record, more ...kgo.Opt) {
	const partitions = 12
	topic := t.topic(partitions)
	t.send(t.producer(topic), spread(partitions, partitions)...)
	producer := t.client(append(more, kgo.DefaultProduceTopic(topic), linger,
		kgo.MaxBufferedRecords((32<<20)/size))...)
	t.send(producer, record(0))

	m, sent := t.start(), 0
	for limit := t.scaled(400e6) / size; sent < limit && (sent%64 != 0 || time.Since(m.began) < t.length); sent++ {
		t.sendLater(producer, record(sent))
	}
	t.check(producer.Flush(t.ctx))
	m.rate(sent)

	total := partitions + 1 + sent
	t.equal("records stored", t.stored(topic), total)
	m = t.start()
	t.read(topic, total, more...)
	m.rate(total)
}

func bulkKeyed(t *trial) {
	bulk(t, len(smallValue), func(n int) *kgo.Record {
		return &kgo.Record{Key: strconv.AppendInt(nil, int64(n%100_000), 10), Value: smallValue}
	})
}

func bulkLarge(t *trial) {
	value := noise(500_000)
	bulk(t, len(value), func(int) *kgo.Record { return &kgo.Record{Value: value} })
}

// bulkJSON mostly waits for the client's compression, so the brokers' processor time says more than the rate.
func bulkJSON(codec kgo.CompressionCodec) func(*trial) {
	return func(t *trial) {
		values := events(20_000)
		bulk(t, len(values[0]), func(n int) *kgo.Record { return &kgo.Record{Value: values[n%len(values)]} },
			kgo.ProducerBatchCompression(codec))
	}
}

// events returns JSON objects of about 250 bytes.
func events(count int) (values [][]byte) {
	random := rand.New(rand.NewPCG(1, 2))
	kinds := []string{"page_view", "add_to_cart", "checkout", "search"}
	for n := range count {
		values = append(values, fmt.Appendf(nil,
			`{"id":"%016x","time":%d,"type":%q,"user":{"id":%d,"country":"DE","plan":"standard"},`+
				`"url":"https://shop.example/products/%d","agent":"Mozilla/5.0 (X11; Linux x86_64)","amount":%.2f,"currency":"EUR"}`,
			random.Uint64(), 1_800_000_000_000+n*7, kinds[random.IntN(len(kinds))], random.IntN(1e6), random.IntN(5000), random.Float64()*500))
	}
	return values
}

func bulkTLS(t *trial) {
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(t.must(os.ReadFile(*caFile)))
	value := noise(1024)
	bulk(t, len(value), func(int) *kgo.Record { return &kgo.Record{Value: value} },
		kgo.SeedBrokers(*tlsBrokers), kgo.DialTLSConfig(&tls.Config{RootCAs: roots}))
}
