package main

import (
	"context"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
)

// Classic members learn of a rebalance from a heartbeat. With the usual 3 s, that is all that a row would show.
var quickHeartbeats = kgo.HeartbeatInterval(100 * time.Millisecond)

// commitOffsets lets consumers, each in its own group, wait for one commit after another.
func commitOffsets(count int) func(*trial) {
	return func(t *trial) {
		topic := t.topic(1)
		t.send(t.producer(topic), small(0))
		consumers, groups, offsets := make([]*kgo.Client, count), make([]string, count), make([]int, count)
		t.parallel(count, func(i int) {
			groups[i] = unique()
			consumers[i] = t.client(kgo.ConsumerGroup(groups[i]), kgo.ConsumeTopics(topic), kgo.DisableAutoCommit())
			t.poll(consumers[i])
		})
		m := t.start()
		m.rate(m.repeat(count, t.length, func(i int) {
			t.check(consumers[i].CommitRecords(t.ctx, &kgo.Record{Topic: topic, Offset: int64(offsets[i]), LeaderEpoch: -1}))
			offsets[i]++
		}))
		t.parallel(count, func(i int) { t.equal("committed offset", t.committed(groups[i]), offsets[i]) })
	}
}

// firstRecord measures from creating the first consumer of a group until it has a record.
func firstRecord(more ...kgo.Opt) func(*trial) {
	return func(t *trial) {
		topic := t.topic(3)
		t.send(t.producer(topic), spread(3, 3)...)
		m := t.start()
		for time.Since(m.began) < t.length/2 {
			began := time.Now()
			consumer := t.must(kgo.NewClient(options(append(more, kgo.ConsumerGroup(unique()), kgo.ConsumeTopics(topic))...)...))
			err := consumer.PollFetches(t.ctx).Err()
			m.observe(time.Since(began))
			consumer.Close()
			t.check(err)
		}
		m.median()
	}
}

// rebalance measures how long it takes until 19 new members have their share of one member's 60 partitions.
func rebalance(more ...kgo.Opt) func(*trial) {
	return func(t *trial) {
		const members, share = 20, 3
		topic, group := t.topic(members*share), unique()
		var owned [members]atomic.Int64
		join := func(i int) {
			add := func(sign int) func(context.Context, *kgo.Client, map[string][]int32) {
				return func(_ context.Context, _ *kgo.Client, moved map[string][]int32) {
					owned[i].Add(int64(sign * len(moved[topic])))
				}
			}
			t.client(append(more, kgo.ConsumerGroup(group), kgo.ConsumeTopics(topic),
				kgo.OnPartitionsAssigned(add(1)), kgo.OnPartitionsRevoked(add(-1)), kgo.OnPartitionsLost(add(-1)))...)
		}
		join(0)
		t.await(time.Millisecond, func() bool { return owned[0].Load() == members*share })
		m := t.start()
		for i := 1; i < members; i++ {
			join(i)
		}
		t.await(time.Millisecond, func() bool {
			for i := range owned {
				if owned[i].Load() != share {
					return false
				}
			}
			return true
		})
		m.duration(members)
	}
}
