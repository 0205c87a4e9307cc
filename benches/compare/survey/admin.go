package main

import (
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
)

// manyTopics creates 200 topics of one partition one by one, lists them and deletes them one by one.
func manyTopics(t *trial) {
	m, count := t.start(), t.scaled(200)
	for range count {
		m.time(func() { t.create(1, nil) })
	}
	m.rate(count)

	ours := setOf(t.topics)
	listed := func() (found int) {
		for _, topic := range t.must(kmsg.NewPtrMetadataRequest().RequestWith(t.ctx, t.raw)).Topics {
			if ours[*topic.Topic] && len(topic.Partitions) == 1 {
				found++
			}
		}
		return found
	}
	// A controller may answer before the brokers have done their part.
	t.await(20*time.Millisecond, func() bool {
		ends, err := t.admin.ListEndOffsets(t.ctx, t.topics...)
		return err == nil && ends.Error() == nil && len(ends) == count
	})
	m = t.start()
	m.rate(m.repeat(1, t.length/2, func(int) { t.equal("topics", listed(), count) }))

	m = t.start()
	for len(t.topics) > 0 {
		m.time(func() { t.check(t.must(t.admin.DeleteTopic(t.ctx, t.topics[0])).Err) })
		t.topics = t.topics[1:]
	}
	t.await(5*time.Millisecond, func() bool { return listed() == 0 })
	m.rate(count)
}

// wideTopic creates 1,000 partitions and writes to each, tails them while three are active, and lists their ends.
func wideTopic(t *trial) {
	// Kafka refuses to create 10,000 partitions in one request.
	m, partitions := t.start(), min(t.scaled(1000), 9900)
	topic := t.create(partitions, nil)
	t.send(t.producer(topic), spread(partitions, partitions)...)
	m.duration(partitions)

	consumer := t.must(kgo.NewClient(options(kgo.ConsumeTopics(topic))...))
	defer consumer.Close()
	tail(t, topic, partitions, consumer)

	want := t.stored(topic)
	m = t.start()
	m.rate(m.repeat(1, t.length/2, func(int) { t.equal("records stored", t.stored(topic), want) }))
}

// manyGroups asks about 500 groups without members, with 12 offsets each, as a lag monitor does.
func manyGroups(t *trial) {
	const partitions, lanes = 12, 20
	topic, groups := t.topic(partitions), make([]string, t.scaled(500))
	var offsets kadm.Offsets
	for partition := range int32(partitions) {
		offsets.AddOffset(topic, partition, 0, -1)
	}
	t.parallel(lanes, func(lane int) {
		for i := lane; i < len(groups); i += lanes {
			groups[i] = unique()
			t.check(t.admin.CommitAllOffsets(t.ctx, groups[i], offsets))
		}
	})
	ask := func(count func() int) {
		m := t.start()
		m.rate(m.repeat(1, t.length/3, func(int) { t.equal("groups", count(), len(groups)) }))
	}
	ask(func() (found int) {
		listed := t.must(t.admin.ListGroups(t.ctx))
		for _, group := range groups {
			if _, ok := listed[group]; ok {
				found++
			}
		}
		return found
	})
	ask(func() (found int) {
		for _, group := range t.must(t.admin.DescribeGroups(t.ctx, groups...)) {
			t.check(group.Err)
			if group.State == "Empty" {
				found++
			}
		}
		return found
	})
	ask(func() (found int) {
		for _, group := range t.admin.FetchManyOffsets(t.ctx, groups...) {
			t.check(group.Err)
			if len(group.Fetched[topic]) == partitions {
				found++
			}
		}
		return found
	})
}

func setOf(names []string) map[string]bool {
	set := map[string]bool{}
	for _, name := range names {
		set[name] = true
	}
	return set
}
