package main

import "github.com/twmb/franz-go/pkg/kgo"

// syncProduce lets each producer wait for one record before it sends the next, on its own connection.
func syncProduce(count int) func(*trial) {
	return func(t *trial) {
		const partitions = 12
		topic := t.topic(partitions)
		producers := make([]*kgo.Client, count)
		t.parallel(count, func(i int) {
			producers[i] = t.producer(topic)
			t.send(producers[i], small(i%partitions))
		})
		m := t.start()
		sent := m.repeat(count, t.length, func(i int) { t.send(producers[i], small(i%partitions)) })
		m.rate(sent)
		t.verify(topic, count+sent)
	}
}

// shortLived connects, gets a producer id, writes one record and disconnects, as a script does.
func shortLived(t *trial) {
	topic := t.topic(1)
	t.send(t.producer(topic), small(0))
	m := t.start()
	cycles := m.repeat(1, t.length, func(int) {
		client := t.must(kgo.NewClient(options(kgo.DefaultProduceTopic(topic))...))
		defer client.Close()
		t.send(client, small(0))
	})
	m.rate(cycles)
	t.verify(topic, 1+cycles)
}
