package main

import (
	"math/rand/v2"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
)

// replay reads the whole topic with one new client after another. The first reading is not measured.
func replay(t *trial, topic string, records int, more ...kgo.Opt) {
	t.read(topic, records, more...)
	m := t.start()
	m.rate(records * m.repeat(1, t.length/2, func(int) { t.read(topic, records, more...) }))
}

const historyPartitions = 12

// history returns a topic with this many records in each partition, and the time of offset 0. Each offset is 1 ms later.
func history(t *trial, each, size int, batchBytes int32) (topic string, first int64) {
	topic, first = t.topic(historyPartitions), time.Now().Add(-time.Hour).UnixMilli()
	producer, value := t.producer(topic, kgo.ProducerBatchMaxBytes(batchBytes)), noise(size)
	for n := range each * historyPartitions {
		at := time.UnixMilli(first + int64(n/historyPartitions))
		t.sendLater(producer, &kgo.Record{Partition: int32(n % historyPartitions), Value: value, Timestamp: at})
	}
	t.check(producer.Flush(t.ctx))
	return topic, first
}

// tinyBatches reads a log whose batches were too small for a second record.
func tinyBatches(t *trial) {
	each := t.scaled(5000)
	topic, _ := history(t, each, 250, 512)
	replay(t, topic, each*historyPartitions)
}

// offsetsByTime looks up a random time in all partitions, which have 8 MB each.
func offsetsByTime(t *trial) {
	each := t.scaled(8000)
	topic, first := history(t, each, 1000, 16<<10)
	m := t.start()
	m.rate(m.repeat(1, t.length/2, func(int) {
		want := rand.IntN(each)
		found := t.must(t.admin.ListOffsetsAfterMilli(t.ctx, first+int64(want), topic))
		t.check(found.Error())
		t.equal("partitions", len(found[topic]), historyPartitions)
		for _, offset := range found[topic] {
			t.equal("offset", int(offset.Offset), want)
		}
	}))
}
