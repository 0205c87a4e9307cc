package main

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"os"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
)

// steps runs the steps that scenarios/client.py describes, except those for consumer groups.
func steps(bootstrap string) {
	ctx := context.Background()
	var producer *kgo.Client
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		var err error
		switch step := strings.Fields(lines.Text()); step[0] {
		case "init":
			if producer != nil {
				producer.Close()
			}
			producer = client(bootstrap, kgo.TransactionalID(step[1]),
				kgo.TransactionTimeout(time.Duration(number(step[2]))*time.Millisecond),
				kgo.RecordPartitioner(kgo.ManualPartitioner()), kgo.MetadataMinAge(time.Second),
				kgo.WithLogger(kgo.BasicLogger(os.Stderr, kgo.LogLevelDebug, nil)))
			_, _, err = producer.ProducerID(ctx)
			// Unlike the other clients, franz-go leaves this retry to the application.
			for errors.Is(err, kerr.ConcurrentTransactions) {
				time.Sleep(100 * time.Millisecond)
				_, _, err = producer.ProducerID(ctx)
			}
		case "begin":
			err = producer.BeginTransaction()
		case "send":
			var records []*kgo.Record
			for partition := range number(step[2]) {
				records = append(records, &kgo.Record{Topic: step[1], Partition: int32(partition), Value: []byte(step[3])})
			}
			err = producer.ProduceSync(ctx, records...).FirstErr()
		case "commit":
			err = producer.EndTransaction(ctx, kgo.TryCommit)
		case "abort":
			err = producer.EndTransaction(ctx, kgo.TryAbort)
		default:
			err = errors.New("no such step")
		}
		var brokerError *kerr.Error
		switch {
		case err == nil:
			fmt.Println("ok")
		case errors.As(err, &brokerError):
			fmt.Println(brokerError)
		default:
			fmt.Println("error:", err)
		}
	}
}
