package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"runtime"
	"sync"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"
)

const trialTimeout = 90 * time.Second

// A trial is one run of a scenario. Its first error ends it and discards all its results.
type trial struct {
	ctx     context.Context
	cancel  context.CancelCauseFunc
	warming bool
	length  time.Duration
	raw     *kgo.Client
	admin   *kadm.Client
	results []*result

	lock    sync.Mutex
	clients []*kgo.Client
	topics  []string
}

// try runs the scenario, and returns the result of each row.
func (s scenario) try(warming bool) (map[string]*result, error) {
	limited, release := context.WithTimeout(context.Background(), trialTimeout*time.Duration(*scale))
	defer release()
	t := &trial{warming: warming, length: *length}
	if warming {
		t.length = 1500 * time.Millisecond
	}
	t.ctx, t.cancel = context.WithCancelCause(limited)
	var running sync.WaitGroup
	running.Go(func() {
		t.raw = t.client()
		t.admin = kadm.NewClient(t.raw)
		s.run(t)
		t.equal("results", len(t.results), len(s.rows))
	})
	running.Wait()
	err := context.Cause(t.ctx)
	t.cancel(nil)
	if err = errors.Join(err, t.cleanUp()); err != nil {
		return nil, fmt.Errorf("%q", err)
	}
	results := map[string]*result{}
	for i, row := range s.rows {
		results[row] = t.results[i]
	}
	return results, nil
}

func (t *trial) cleanUp() error {
	var closing sync.WaitGroup
	for _, client := range t.clients {
		if client != t.raw {
			closing.Go(client.Close)
		}
	}
	closing.Wait()
	if t.raw == nil {
		return nil
	}
	defer t.raw.Close()
	if len(t.topics) == 0 {
		return nil
	}
	deleted, err := t.admin.DeleteTopics(context.Background(), t.topics...)
	return errors.Join(err, deleted.Error())
}

// check ends the calling goroutine if there is an error, or if the trial has failed elsewhere.
func (t *trial) check(err error) {
	if err != nil {
		t.cancel(err)
	}
	if t.ctx.Err() != nil {
		runtime.Goexit()
	}
}

func (t *trial) must[T any](value T, err error) T {
	t.check(err)
	return value
}

func (t *trial) equal(what string, got, want int) {
	if got != want {
		t.check(fmt.Errorf("%s: got %d, want %d", what, got, want))
	}
}

// parallel runs the workers and waits for them.
func (t *trial) parallel(workers int, work func(worker int)) {
	var running sync.WaitGroup
	for worker := range workers {
		running.Go(func() { work(worker) })
	}
	running.Wait()
	t.check(nil)
}

// await polls until the condition holds.
func (t *trial) await(interval time.Duration, holds func() bool) {
	for !holds() {
		time.Sleep(interval)
		t.check(nil)
	}
}

// scaled is a fixed amount of work times the scale, or a fifth of that amount in the warm-up.
func (t *trial) scaled(count int) int {
	if t.warming {
		return count / 5
	}
	return count * *scale
}

var names atomic.Int64

// unique returns a new name for a topic, a group or a transactional producer.
func unique() string {
	return fmt.Sprintf("survey-%d-%d", os.Getpid(), names.Add(1))
}
