// Readers that look only at batch headers, so that the broker limits them.

package main

import (
	"context"
	"encoding/binary"
	"sync"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"
)

// Positions in a record batch.
const (
	lengthAt    = 8
	lengthEnd   = 12
	lastDeltaAt = 23
	headerBytes = 61
)

// Runs work for each number below count, at the same time, and returns the sum.
func inParallel(count int, work func(int) int64) int64 {
	var total atomic.Int64
	var group sync.WaitGroup
	for number := range count {
		group.Go(func() {
			total.Add(work(number))
		})
	}
	group.Wait()
	return total.Load()
}

// Returns the offset after the last complete batch.
func offsetAfter(batches []byte, offset int64) int64 {
	for len(batches) >= headerBytes {
		end := lengthEnd + int(binary.BigEndian.Uint32(batches[lengthAt:]))
		if end > len(batches) {
			break
		}
		offset = int64(binary.BigEndian.Uint64(batches)) + int64(binary.BigEndian.Uint32(batches[lastDeltaAt:])) + 1
		batches = batches[end:]
	}
	return offset
}

// Each reader has its own connection, and reads its partitions one after another.
func fetchUndecoded() int64 {
	ctx, began := context.Background(), time.Now()
	return inParallel(*readers, func(number int) (records int64) {
		reader := client()
		defer reader.Close()
		metadata := kmsg.NewPtrMetadataRequest()
		metadata.Topics = []kmsg.MetadataRequestTopic{{Topic: topic}}
		found := must(metadata.RequestWith(ctx, reader)).Topics[0]
		for _, partition := range found.Partitions {
			if int(partition.Partition)%*readers != number {
				continue
			}
			wanted := kmsg.NewFetchRequestTopicPartition()
			wanted.Partition, wanted.PartitionMaxBytes = partition.Partition, int32(*batch)
			for end := int64(1); wanted.FetchOffset < end && time.Since(began) < *length; {
				request := kmsg.NewPtrFetchRequest()
				request.MinBytes, request.MaxWaitMillis = 1, 500
				request.Topics = []kmsg.FetchRequestTopic{{Topic: *topic, TopicID: found.TopicID, Partitions: []kmsg.FetchRequestTopicPartition{wanted}}}
				response := must(request.RequestWith(ctx, reader.Broker(int(partition.Leader)))).Topics[0].Partitions[0]
				check(kerr.ErrorForCode(response.ErrorCode))
				wanted.FetchOffset, end = offsetAfter(response.RecordBatches, wanted.FetchOffset), response.HighWatermark
			}
			records += wanted.FetchOffset
		}
		return records
	})
}
