package main

import (
	"errors"
	"sync/atomic"

	"github.com/twmb/franz-go/pkg/kgo"
)

const (
	txnRecords    = 10
	txnPartitions = 3
)

var onlyCommitted = kgo.FetchIsolationLevel(kgo.ReadCommitted())

func transact(t *trial, producer *kgo.Client, outcome kgo.TransactionEndTry) {
	t.check(producer.BeginTransaction())
	t.send(producer, spread(txnRecords, txnPartitions)...)
	t.check(producer.EndTransaction(t.ctx, outcome))
}

// transactional returns producers that have each committed one transaction.
func transactional(t *trial, topic string, count int) []*kgo.Client {
	producers := make([]*kgo.Client, count)
	t.parallel(count, func(i int) {
		producers[i] = t.producer(topic, kgo.TransactionalID(unique()), linger)
		transact(t, producers[i], kgo.TryCommit)
	})
	return producers
}

func transactions(count int) func(*trial) {
	return func(t *trial) {
		topic := t.topic(txnPartitions)
		producers := transactional(t, topic, count)
		m := t.start()
		done := m.repeat(count, t.length, func(i int) { transact(t, producers[i], kgo.TryCommit) })
		m.rate(done)
		t.read(topic, (count+done)*txnRecords, onlyCommitted)
	}
}

// transform copies ten records and commits their offsets in each transaction.
func transform(t *trial) {
	input, output, group := t.topic(txnPartitions), t.topic(txnPartitions), unique()
	t.send(t.producer(input), spread(200_000, txnPartitions)...)
	session := t.must(kgo.NewGroupTransactSession(options(kgo.TransactionalID(unique()), linger, kgo.ConsumerGroup(group),
		kgo.ConsumeTopics(input), onlyCommitted, kgo.DefaultProduceTopic(output), kgo.RecordPartitioner(kgo.ManualPartitioner()))...))
	t.keep(session.Client())
	copied := 0
	step := func(int) {
		fetches := session.PollRecords(t.ctx, txnRecords)
		t.check(fetches.Err())
		t.check(session.Begin())
		t.send(session.Client(), spread(fetches.NumRecords(), txnPartitions)...)
		if !t.must(session.End(t.ctx, kgo.TryCommit)) {
			t.check(errors.New("a transaction was aborted"))
		}
		copied += fetches.NumRecords()
	}
	step(0)
	m := t.start()
	m.rate(m.repeat(1, t.length, step))
	t.read(output, copied, onlyCommitted)
	t.await(t.length/100, func() bool { return t.committed(group) == copied })
}

// readCommitted reads a log of 2,000 small transactions, a tenth of them aborted, again and again.
func readCommitted(t *trial) {
	topic := t.topic(txnPartitions)
	producers := transactional(t, topic, 40)
	var begun, committed atomic.Int64
	t.parallel(len(producers), func(i int) {
		for n := begun.Add(1); n <= int64(t.scaled(2000)); n = begun.Add(1) {
			outcome := kgo.TransactionEndTry(n%10 != 0)
			transact(t, producers[i], outcome)
			if outcome == kgo.TryCommit {
				committed.Add(1)
			}
		}
	})
	replay(t, topic, (len(producers)+int(committed.Load()))*txnRecords, onlyCommitted)
}
