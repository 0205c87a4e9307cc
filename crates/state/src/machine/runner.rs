//! Buffers a state machine's uncommitted records and the effects that wait for them.

use std::collections::VecDeque;

use super::{Now, Output, StateMachine};

/// Maximum bytes of records in one batch. A single record may be larger.
const BATCH_BYTES: usize = 256 << 10;
/// Maximum size of a change that is kept in one batch for atomicity.
const CHANGE_BYTES_MAX: usize = 8 << 20;
/// No more inputs are taken while this many bytes of records wait.
const QUEUED_BYTES_MAX: usize = 4 << 20;
/// No more inputs are taken while this many effects are held back.
const EFFECTS_MAX: usize = 65_536;
/// Minimum log growth between snapshots, in bytes. Kept small because each restart may add a
/// segment, and segments can be deleted only after a snapshot.
const SNAPSHOT_AFTER_BYTES: u64 = 128 << 10;
/// The log must also have grown by this multiple of the last snapshot's size.
const SNAPSHOT_FACTOR: u64 = 4;

/// A state machine and its uncommitted output.
#[derive(Debug)]
pub struct Runner<M: StateMachine> {
    machine: M,
    /// Encoded records in order, each flagged if it must be atomic with the previous one.
    queue: VecDeque<(Vec<u8>, bool)>,
    queue_bytes: usize,
    /// Counts of records produced and committed.
    appended: u64,
    committed: u64,
    /// Number of records in the in-flight batch.
    in_flight: u64,
    /// Effects, and how many records must be committed before each.
    held: VecDeque<(u64, M::Effect)>,
    /// Bytes written after the last snapshot.
    since_snapshot: u64,
    snapshot_bytes: u64,
    snapshot: Option<PendingSnapshot>,
    /// Forces a snapshot regardless of log size.
    needs_snapshot: bool,
    /// Effects that wait for the forced snapshot.
    awaiting_snapshot: Vec<M::Effect>,
}

/// A snapshot that is not fully committed.
#[derive(Debug)]
struct PendingSnapshot {
    /// The numbers of the snapshot's first and last records.
    begin: u64,
    end: u64,
    /// The offset of the batch that starts the snapshot.
    offset: Option<i64>,
}

impl<M: StateMachine> Runner<M> {
    /// Creates a runner, given the bytes after the last snapshot and that snapshot's size.
    pub fn new(machine: M, since_snapshot: u64, snapshot_bytes: u64) -> Runner<M> {
        Runner {
            machine,
            queue: VecDeque::new(),
            queue_bytes: 0,
            appended: 0,
            committed: 0,
            in_flight: 0,
            held: VecDeque::new(),
            since_snapshot,
            snapshot_bytes,
            snapshot: None,
            needs_snapshot: false,
            awaiting_snapshot: Vec::new(),
        }
    }

    /// Direct access to the state machine.
    pub fn machine(&mut self) -> &mut M {
        &mut self.machine
    }

    /// Applies an input. Its output is collected by the next [`Runner::tick`].
    pub fn input(&mut self, now: Now, input: M::Input) {
        self.machine.input(now, input);
    }

    /// Ticks the state machine, collects its output and queues a snapshot if due.
    pub fn tick(&mut self, now: Now) {
        self.machine.tick(now);
        self.collect();
        self.snapshot_if_due();
    }

    /// Collects the output of the inputs, without firing timers.
    pub fn collect(&mut self) {
        let output = self.machine.take_output();
        self.take(output);
    }

    /// When [`Runner::tick`] has something to do next, if nothing else happens.
    pub fn deadline_ms(&self) -> u64 {
        self.machine.deadline_ms()
    }

    /// See [`StateMachine::reset_timeouts`].
    pub fn reset_timeouts(&mut self, now: Now) {
        self.machine.reset_timeouts(now);
    }

    /// Whether the backlog is too large to accept more inputs.
    pub fn is_full(&self) -> bool {
        let held = self.held.len() + self.awaiting_snapshot.len();
        self.queue_bytes >= QUEUED_BYTES_MAX || held >= EFFECTS_MAX
    }

    /// Forces a snapshot to replace inconsistent records.
    pub fn force_snapshot(&mut self) {
        self.needs_snapshot = true;
    }

    /// Queues an output. Effects are held back until all earlier records are committed.
    fn take(&mut self, output: Output<M::Effect>) {
        for (record, belongs) in output.records {
            self.push(record, belongs);
        }
        if output.needs_snapshot || !self.awaiting_snapshot.is_empty() {
            self.force_snapshot();
            self.awaiting_snapshot.extend(output.effects);
        } else {
            self.hold(output.effects);
        }
    }

    fn hold(&mut self, effects: Vec<M::Effect>) {
        let after = self.appended;
        let effects = effects.into_iter();
        self.held.extend(effects.map(|effect| (after, effect)));
    }

    fn push(&mut self, record: Vec<u8>, belongs: bool) {
        self.queue_bytes += record.len();
        self.since_snapshot += record.len() as u64;
        self.queue.push_back((record, belongs));
        self.appended += 1;
    }

    /// Queues a snapshot if one is due.
    fn snapshot_if_due(&mut self) {
        let due = SNAPSHOT_AFTER_BYTES.max(self.snapshot_bytes * SNAPSHOT_FACTOR);
        if self.snapshot.is_some() || self.since_snapshot < due && !self.needs_snapshot {
            return;
        }
        let begin = self.appended + 1;
        let before = self.since_snapshot;
        let mut records = Vec::new();
        self.machine.snapshot(&mut |record| records.push(record));
        for record in records {
            self.push(record, false);
        }
        self.snapshot_bytes = self.since_snapshot - before;
        self.since_snapshot = 0;
        self.snapshot = Some(PendingSnapshot {
            begin,
            end: self.appended,
            offset: None,
        });
        self.needs_snapshot = false;
        let waited = std::mem::take(&mut self.awaiting_snapshot);
        self.hold(waited);
    }

    /// The next batch, unless one is in flight. A snapshot starts a new batch.
    pub fn next_batch(&mut self) -> Option<Vec<Vec<u8>>> {
        if self.in_flight > 0 || self.queue.is_empty() {
            return None;
        }
        let mut batch = Vec::new();
        let mut bytes = 0;
        let snapshot_begin = self.snapshot.as_ref().map(|snapshot| snapshot.begin);
        while let Some((record, belongs)) = self.queue.front() {
            let number = self.committed + batch.len() as u64 + 1;
            let limit = if *belongs {
                CHANGE_BYTES_MAX
            } else {
                BATCH_BYTES
            };
            let full = bytes + record.len() > limit || snapshot_begin == Some(number);
            if full && !batch.is_empty() {
                break;
            }
            bytes += record.len();
            batch.extend(self.queue.pop_front().map(|(record, _)| record));
        }
        self.queue_bytes -= bytes;
        self.in_flight = batch.len() as u64;
        Some(batch)
    }

    /// Records the in-flight batch's commit. Returns the new log start offset if a snapshot is
    /// complete.
    pub fn batch_committed(&mut self, base_offset: i64) -> Option<i64> {
        let first = self.committed + 1;
        self.committed += std::mem::take(&mut self.in_flight);
        let snapshot = self.snapshot.as_mut()?;
        if snapshot.begin == first {
            snapshot.offset = Some(base_offset);
        }
        if snapshot.end > self.committed {
            return None;
        }
        self.snapshot.take()?.offset
    }

    /// Takes the effects whose records are committed, in order.
    pub fn released(&mut self) -> impl Iterator<Item = M::Effect> + '_ {
        let committed = self.committed;
        let free = self.held.partition_point(|(after, _)| *after <= committed);
        self.held.drain(..free).map(|(_, effect)| effect)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A state machine that echoes its input. Its state is one record.
    #[derive(Default)]
    struct Echo(Vec<Output<u32>>);

    impl StateMachine for Echo {
        type Input = Output<u32>;
        type Effect = u32;

        fn input(&mut self, _: Now, input: Output<u32>) {
            self.0.push(input);
        }

        fn tick(&mut self, _: Now) {}

        fn deadline_ms(&self) -> u64 {
            u64::MAX
        }

        fn reset_timeouts(&mut self, _: Now) {}

        fn take_output(&mut self) -> Output<u32> {
            let mut all = output(0, None);
            for one in self.0.drain(..) {
                all.records.extend(one.records);
                all.effects.extend(one.effects);
                all.needs_snapshot |= one.needs_snapshot;
            }
            all
        }

        fn snapshot(&self, emit: &mut dyn FnMut(Vec<u8>)) {
            for part in ["begin", "state", "end"] {
                emit(part.into());
            }
        }
    }

    fn output(records: usize, effect: impl Into<Option<u32>>) -> Output<u32> {
        Output {
            records: vec![(b"record".to_vec(), false); records],
            effects: effect.into().into_iter().collect(),
            needs_snapshot: false,
        }
    }

    fn runner(since_snapshot: u64) -> Runner<Echo> {
        Runner::new(Echo::default(), since_snapshot, 0)
    }

    fn put(runner: &mut Runner<Echo>, output: Output<u32>) {
        runner.input(Now::default(), output);
        runner.tick(Now::default());
    }

    fn effects(runner: &mut Runner<Echo>) -> Vec<u32> {
        runner.released().collect()
    }

    #[test]
    fn effects_are_released_in_order_after_their_records() {
        let mut runner = runner(0);
        put(&mut runner, output(0, 1));
        assert_eq!(effects(&mut runner), [1]);
        put(&mut runner, output(2, 2));
        assert_eq!(runner.next_batch().unwrap().len(), 2);
        put(&mut runner, output(1, 3));
        put(&mut runner, output(0, 4));
        assert!(runner.next_batch().is_none());
        assert!(effects(&mut runner).is_empty());
        assert_eq!(runner.batch_committed(0), None);
        assert_eq!(effects(&mut runner), [2]);
        assert_eq!(runner.next_batch().unwrap().len(), 1);
        runner.batch_committed(2);
        assert_eq!(effects(&mut runner), [3, 4]);
    }

    #[test]
    fn records_of_one_change_share_a_batch() {
        let mut runner = runner(0);
        put(&mut runner, output(1, 1));
        let (size, count) = (256, BATCH_BYTES / 200);
        let mut changes = output(0, 2);
        for at in 0..2 * count {
            changes.records.push((vec![0; size], at % count > 0));
        }
        put(&mut runner, changes);
        assert_eq!(runner.next_batch().unwrap().len(), 1 + count);
        runner.batch_committed(0);
        assert_eq!(runner.next_batch().unwrap().len(), count);
    }

    #[test]
    fn effects_wait_for_a_forced_snapshot() {
        let mut runner = runner(SNAPSHOT_AFTER_BYTES);
        runner.tick(Now::default());
        let renewing = Output {
            needs_snapshot: true,
            ..output(1, 1)
        };
        put(&mut runner, renewing);
        put(&mut runner, output(0, 2));
        // The snapshot already in progress does not include the change.
        let mut snapshots = 0;
        while effects(&mut runner).is_empty() {
            runner.tick(Now::default());
            runner.next_batch().unwrap();
            snapshots += usize::from(runner.batch_committed(0).is_some());
        }
        assert_eq!(snapshots, 2);
    }

    #[test]
    fn log_is_trimmed_only_after_a_complete_snapshot() {
        let mut runner = runner(SNAPSHOT_AFTER_BYTES - 1);
        put(&mut runner, output(1, 1));
        runner.tick(Now::default());
        // The records before the snapshot are in a separate batch.
        assert_eq!(runner.next_batch().unwrap().len(), 1);
        assert_eq!(runner.batch_committed(7), None);
        let snapshot = runner.next_batch().unwrap();
        assert_eq!(snapshot, [b"begin".as_slice(), b"state", b"end"]);
        assert_eq!(runner.batch_committed(8), Some(8));
        runner.tick(Now::default());
        assert!(runner.next_batch().is_none());
    }
}
