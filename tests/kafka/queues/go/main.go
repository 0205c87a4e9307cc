// A share consumer that uses franz-go. workers.py describes its arguments and commands.
package main

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"log"
	"os"
	"strconv"
	"strings"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
)

const (
	pollTimeout   = 200 * time.Millisecond
	commitTimeout = 30 * time.Second
)

var statuses = map[string]kgo.AckStatus{"accept": kgo.AckAccept, "release": kgo.AckRelease, "reject": kgo.AckReject, "renew": kgo.AckRenew}

type worker struct {
	client *kgo.Client
	// The records of the last poll, by "partition,offset".
	held map[string]*kgo.Record
	// The last error of an acknowledgement since the previous commit.
	failure atomic.Pointer[error]
}

func main() {
	bootstrap, group, topic, acquireMode := os.Args[1], os.Args[2], os.Args[3], os.Args[6]
	maxRecords, err := strconv.Atoi(os.Args[5])
	if err != nil {
		log.Fatal(err)
	}
	w := &worker{held: map[string]*kgo.Record{}}
	options := []kgo.Opt{
		kgo.SeedBrokers(strings.Split(bootstrap, ",")...), kgo.ShareGroup(group), kgo.ConsumeTopics(topic),
		kgo.ShareMaxRecords(int32(maxRecords)), kgo.ShareAckCallback(w.onAcknowledged),
		kgo.WithLogger(kgo.BasicLogger(os.Stderr, kgo.LogLevelInfo, nil)),
	}
	if acquireMode == "record_limit" {
		options = append(options, kgo.ShareMaxRecordsStrict())
	}
	if w.client, err = kgo.NewClient(options...); err != nil {
		log.Fatal(err)
	}
	defer w.client.Close()
	input := bufio.NewScanner(os.Stdin)
	input.Buffer(nil, 16<<20)
	for input.Scan() {
		if words := strings.Fields(input.Text()); words[0] == "poll" {
			fmt.Println(w.poll())
		} else if err := w.commit(words[1:]); err != nil {
			fmt.Println(strings.ReplaceAll(err.Error(), "\n", " "))
		} else {
			fmt.Println("ok")
		}
	}
}

func (w *worker) onAcknowledged(_ *kgo.Client, results kgo.ShareAckResults) {
	if err := results.Error(); err != nil {
		w.failure.Store(&err)
	}
}

func (w *worker) poll() string {
	ctx, cancel := context.WithTimeout(context.Background(), pollTimeout)
	defer cancel()
	fetches := w.client.PollFetches(ctx)
	fetches.EachError(func(_ string, _ int32, err error) {
		if !errors.Is(err, context.DeadlineExceeded) {
			log.Fatal(err)
		}
	})
	clear(w.held)
	var words []string
	for r := range fetches.RecordsAll() {
		position := fmt.Sprintf("%d,%d", r.Partition, r.Offset)
		w.held[position] = r
		words = append(words, fmt.Sprintf("%s,%d,%d,%s,%s,%s", position, r.DeliveryCount(), r.Timestamp.UnixMilli(), r.Key, r.Value, r.Headers[0].Value))
	}
	return strings.Join(words, " ")
}

func (w *worker) commit(acknowledgements []string) error {
	for _, acknowledgement := range acknowledgements {
		comma := strings.LastIndexByte(acknowledgement, ',')
		w.held[acknowledgement[:comma]].Ack(statuses[acknowledgement[comma+1:]])
	}
	ctx, cancel := context.WithTimeout(context.Background(), commitTimeout)
	defer cancel()
	if err := w.client.FlushAcks(ctx); err != nil {
		return err
	}
	if err := w.failure.Swap(nil); err != nil {
		return *err
	}
	return nil
}
