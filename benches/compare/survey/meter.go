package main

import (
	"slices"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
)

// A meter measures one row. The methods rate, median and duration end it and add the row's result to the trial.
type meter struct {
	t     *trial
	began time.Time
	cpu   time.Duration

	lock  sync.Mutex
	waits []time.Duration
}

// start first writes dirty pages back, so that a row does not pay for the one before it.
func (t *trial) start() *meter {
	if !t.warming {
		syscall.Sync()
	}
	return &meter{t: t, cpu: t.brokerTime(), began: time.Now()}
}

// brokerTime is the processor time that all brokers have used.
func (t *trial) brokerTime() (sum time.Duration) {
	for field := range strings.FieldsSeq(*pids) {
		clock := int32(^t.must(strconv.Atoi(field))<<3 | 2) // As clock_getcpuclockid computes it.
		var used unix.Timespec
		t.check(unix.ClockGettime(clock, &used))
		sum += time.Duration(used.Nano())
	}
	return sum
}

func (m *meter) observe(wait time.Duration) {
	m.lock.Lock()
	defer m.lock.Unlock()
	m.waits = append(m.waits, wait)
}

func (m *meter) time(operation func()) {
	began := time.Now()
	operation()
	m.observe(time.Since(began))
}

// repeat lets each worker time one operation after another, and returns how many there were.
func (m *meter) repeat(workers int, length time.Duration, operation func(worker int)) int {
	m.t.parallel(workers, func(worker int) {
		for more := true; more; more = time.Since(m.began) < length {
			m.time(func() { operation(worker) })
		}
	})
	return len(m.waits)
}

// A result has either a rate or a duration. The percentiles are missing if no operation was timed.
type result struct {
	Row       string  `json:"row"`
	PerSecond float64 `json:"per_second,omitzero"`
	Ms        float64 `json:"ms,omitzero"`
	P50Ms     float64 `json:"p50_ms,omitzero"`
	P99Ms     float64 `json:"p99_ms,omitzero"`
	// The brokers' processor time for each operation.
	CPUMicros float64 `json:"cpu_us"`
}

func (m *meter) rate(count int) {
	m.report(result{PerSecond: float64(count) / time.Since(m.began).Seconds()}, count)
}

func (m *meter) median() {
	m.report(result{Ms: m.percentile(50)}, len(m.waits))
}

func (m *meter) duration(operations int) {
	m.report(result{Ms: time.Since(m.began).Seconds() * 1e3}, operations)
}

func (m *meter) percentile(percent int) float64 {
	slices.Sort(m.waits)
	return m.waits[len(m.waits)*percent/100].Seconds() * 1e3
}

func (m *meter) report(row result, operations int) {
	row.CPUMicros = (m.t.brokerTime() - m.cpu).Seconds() * 1e6 / float64(operations)
	if len(m.waits) > 0 {
		row.P50Ms, row.P99Ms = m.percentile(50), m.percentile(99)
	}
	m.t.results = append(m.t.results, &row)
}
