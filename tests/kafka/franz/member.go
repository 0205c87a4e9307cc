package main

import (
	"bufio"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"log"
	"os"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/sasl/plain"
)

// member behaves like explain/Member.java, and understands the few settings that its tests use.
func member(arguments []string) {
	settings := map[string]string{}
	for _, argument := range arguments {
		key, value, _ := strings.Cut(argument, "=")
		settings[key] = value
	}
	pem, err := os.ReadFile(settings["ssl.truststore.location"])
	if err != nil {
		log.Fatal(err)
	}
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(pem)
	group := settings["group.id"]
	options := []kgo.Opt{
		kgo.DialTLSConfig(&tls.Config{RootCAs: roots}),
		kgo.SASL(plain.Auth{User: os.Getenv("TIMBERLINE_USER"), Pass: os.Getenv("TIMBERLINE_PASSWORD")}.AsMechanism()),
		kgo.ConsumerGroup(group), kgo.ConsumeTopics(group), kgo.AutoCommitMarks(),
	}
	if settings["auto.offset.reset"] == "latest" {
		options = append(options, kgo.ConsumeResetOffset(kgo.NewOffset().AtEnd()))
	}
	if settings["isolation.level"] == "read_committed" {
		options = append(options, kgo.FetchIsolationLevel(kgo.ReadCommitted()))
	}
	if instance := settings["group.instance.id"]; instance != "" {
		options = append(options, kgo.InstanceID(instance))
	}
	if settings["partition.assignment.strategy"] != "" {
		options = append(options, kgo.Balancers(kgo.RoundRobinBalancer()))
	}
	consumer := client(settings["bootstrap.servers"], options...)
	defer consumer.Close()

	running, end := context.WithCancel(context.Background())
	processed := make(chan struct{})
	go func() {
		for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
			processed <- struct{}{}
		}
		end()
	}()
	for running.Err() == nil {
		fetches := consumer.PollRecords(running, 1)
		if err := fetches.Err(); errors.Is(err, kerr.FencedInstanceID) {
			return
		} else if err != nil {
			time.Sleep(500 * time.Millisecond)
		}
		for _, record := range fetches.Records() {
			fmt.Println(record.Partition, record.Offset)
			select {
			case <-processed:
				consumer.MarkCommitRecords(record)
			case <-running.Done():
			}
		}
	}
}
