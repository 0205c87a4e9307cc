package main

import (
	"sync"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
)

// shareGroup lets ten workers accept 150,000 records, which are produced in batches of 16 KiB meanwhile.
func shareGroup(t *trial) {
	const workers, partitions = 10, 3
	topic, group := t.topic(partitions), unique()
	var working, accepted atomic.Int64
	var seen sync.Map
	work := func() {
		worker := t.client(kgo.ShareGroup(group), kgo.ConsumeTopics(topic),
			kgo.ShareAckCallback(func(_ *kgo.Client, results kgo.ShareAckResults) { t.acknowledged(nil, results.Error()) }))
		started := sync.OnceFunc(func() { working.Add(1) })
		for {
			fetches := t.poll(worker)
			worker.MarkAcks(kgo.AckAccept)
			t.check(worker.FlushAcks(t.ctx))
			started()
			for record := range fetches.RecordsAll() {
				if record.Key == nil {
					continue
				}
				if _, again := seen.LoadOrStore(record.Offset*partitions+int64(record.Partition), true); !again {
					accepted.Add(1)
				}
			}
		}
	}
	for range workers {
		go work()
	}

	// Records without a key trickle in until every worker has joined.
	producer := t.producer(topic, kgo.ProducerBatchMaxBytes(16<<10))
	t.await(5*time.Millisecond, func() bool {
		t.send(producer, spread(partitions, partitions)...)
		return working.Load() == workers
	})
	m, count := t.start(), t.scaled(150_000)
	for n := range count {
		t.sendLater(producer, &kgo.Record{Partition: int32(n % partitions), Key: []byte("job"), Value: smallValue})
	}
	t.await(time.Millisecond, func() bool { return accepted.Load() == int64(count) })
	m.rate(count)
}
