package main

import "github.com/twmb/franz-go/pkg/kgo"

// A scenario measures the rows that share one set-up, in their order.
type scenario struct {
	rows      []string
	run       func(*trial)
	scales    bool // Its input grows with -scale.
	onRequest bool // Runs only if -rows selects it.
}

// Those that leave work for the background, such as deleting many files, come last.
var scenarios = []scenario{
	{rows: []string{"first-record-classic"}, run: firstRecord()},
	{rows: []string{"first-record-848"}, run: firstRecord(kgo.ServerSideBalancer())},
	{rows: []string{"rebalance-classic"}, run: rebalance(quickHeartbeats)},
	{rows: []string{"rebalance-848"}, run: rebalance(kgo.ServerSideBalancer())},
	{rows: []string{"share-group"}, run: shareGroup, scales: true},
	{rows: []string{"sync-produce-1"}, run: syncProduce(1)},
	{rows: []string{"sync-produce-200"}, run: syncProduce(200)},
	{rows: []string{"short-lived-clients"}, run: shortLived},
	{rows: []string{"end-to-end"}, run: endToEnd},
	{rows: []string{"fan-out-50"}, run: fanOut},
	{rows: []string{"commit-1"}, run: commitOffsets(1)},
	{rows: []string{"commit-50"}, run: commitOffsets(50)},
	{rows: []string{"txn-1"}, run: transactions(1)},
	{rows: []string{"txn-20"}, run: transactions(20)},
	{rows: []string{"txn-transform"}, run: transform},
	{rows: []string{"txn-read-committed"}, run: readCommitted, scales: true},
	{rows: []string{"read-tiny-batches"}, run: tinyBatches, scales: true},
	{rows: []string{"offsets-by-time"}, run: offsetsByTime, scales: true},
	{rows: []string{"keyed-100B-produce", "keyed-100B-consume"}, run: bulkKeyed},
	{rows: []string{"zstd-produce", "zstd-consume"}, run: bulkJSON(kgo.ZstdCompression())},
	{rows: []string{"lz4-produce", "lz4-consume"}, run: bulkJSON(kgo.Lz4Compression())},
	{rows: []string{"gzip-produce", "gzip-consume"}, run: bulkJSON(kgo.GzipCompression())},
	{rows: []string{"500KB-produce", "500KB-consume"}, run: bulkLarge},
	{rows: []string{"tls-produce", "tls-consume"}, run: bulkTLS},
	{rows: []string{"groups-list", "groups-describe", "groups-offsets"}, run: manyGroups, scales: true},
	{rows: []string{"topics-create", "topics-metadata", "topics-delete"}, run: manyTopics, scales: true},
	{rows: []string{"wide-create", "wide-idle-consumer", "wide-end-offsets"}, run: wideTopic, scales: true},
	{rows: []string{"compact"}, run: compact, onRequest: true},
}
