//! A partition's thread: feeds records to a task, schedules checkpoints, and reopens the task after
//! a failure.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use timberline_client::{Consumer, ConsumerOptions, Isolation, Position, RecordBatch, TopicId};

use crate::error::{Error, Result};
use crate::io::{Io, TaskCommand};
use crate::metrics::Recorder;
use crate::output::{Member, Output};
use crate::task::{Setup, Task};
use crate::watermark::now_ms;

/// Maximum time to wait for records in one poll.
const TICK: Duration = Duration::from_millis(100);
/// Interval between advances of an idle partition's watermark. Each advance sends a request to the
/// leader.
const IDLE_STEP: Duration = Duration::from_millis(500);
/// Records and timers processed between checks of the clock and the worker's commands.
const STEPS_PER_CHECK: u32 = 16;
const PREFETCH_BYTES: usize = 4 << 20;
const CACHE_BYTES_MIN: usize = 64 << 10;
const BACKOFF_MIN: Duration = Duration::from_millis(50);
const BACKOFF_MAX: Duration = Duration::from_secs(5);

/// State shared by a worker's threads.
pub(crate) struct Shared<O> {
    pub(crate) setup: Arc<Setup<O>>,
    pub(crate) output: Output<O>,
    pub(crate) member: Member,
    pub(crate) topic_id: TopicId,
    /// Number of partitions that currently share the state cache.
    pub(crate) partitions: AtomicUsize,
}

/// Runs a partition until the worker stops it or an error persists.
pub(crate) fn run<O>(shared: &Shared<O>, io: &Io, recorder: &Recorder) -> Result<()> {
    let (mut failing_since, mut backoff) = (None, BACKOFF_MIN);
    loop {
        let mut has_progressed = false;
        let ended =
            Runner::open(shared, io, recorder).and_then(|runner| runner.run(&mut has_progressed));
        let error = match ended {
            Ok(()) | Err(Error::Stopped) => return Ok(()),
            Err(error) if !error.is_transient() => return Err(error),
            Err(error) => error,
        };
        recorder.update(|metrics| {
            metrics.failures += 1;
            metrics.is_reading = false;
        });
        if has_progressed {
            (failing_since, backoff) = (None, BACKOFF_MIN);
        }
        if failing_since.get_or_insert_with(Instant::now).elapsed()
            >= shared.setup.options.retry_timeout
        {
            return Err(error);
        }
        tracing::warn!(partition = recorder.partition, %error, "rolling the partition back to its last checkpoint");
        // Add jitter so that two workers competing for the partition do not keep fencing each
        // other.
        let pause = backoff.mul_f64(rand::random_range(0.5..1.0));
        if io.wait_running(tokio::time::sleep(pause)).is_err() {
            return Ok(());
        }
        backoff = BACKOFF_MAX.min(backoff * 2);
    }
}

struct Runner<'a, O> {
    shared: &'a Shared<O>,
    io: &'a Io,
    recorder: &'a Recorder,
    consumer: Consumer,
    task: Task<O>,
    cache_bytes: usize,
    checkpoint_due: Instant,
    steps: u32,
    /// Records processed since the last metrics update.
    records: u64,
    /// The partition's idle time, and the portion not yet applied to the watermark. Both are
    /// counted in ticks, so that a process pause does not increase them.
    idle_time: Duration,
    unapplied_idle_time: Duration,
    /// Whether a checkpoint has committed progress or found no records left to read.
    has_progressed: bool,
}

impl<'a, O> Runner<'a, O> {
    fn open(shared: &'a Shared<O>, io: &'a Io, recorder: &'a Recorder) -> Result<Self> {
        let (member, options, partition) =
            (&shared.member, &shared.setup.options, recorder.partition);
        if io
            .wait_running(member.client.metadata(&member.topic))??
            .id()
            != shared.topic_id
        {
            return Err(Error::Incompatible(format!(
                "the topic {} was deleted and created again",
                member.topic
            )));
        }
        let ledger = (shared.output.open)(member, partition, io)?;
        let start = || {
            offset_of(
                member,
                partition,
                (options.start, Isolation::ReadCommitted),
                io,
            )
        };
        let task = Task::open(&shared.setup, ledger, start, io, recorder)?;
        let fetch = ConsumerOptions::default();
        let mut consumer =
            io.wait_running(member.client.consumer(fetch.prefetch_bytes(PREFETCH_BYTES)))??;
        io.wait_running(consumer.assign(
            &member.topic,
            partition,
            Position::Offset(task.offset()),
        ))??;
        tracing::info!(
            partition,
            offset = task.offset(),
            "the partition is restored"
        );
        recorder.update(|metrics| metrics.is_reading = true);
        Ok(Runner {
            shared,
            io,
            recorder,
            consumer,
            task,
            cache_bytes: cache_share(shared),
            checkpoint_due: Instant::now() + options.checkpoint_interval,
            steps: 0,
            records: 0,
            idle_time: Duration::ZERO,
            unapplied_idle_time: Duration::ZERO,
            has_progressed: false,
        })
    }

    fn run(mut self, has_progressed: &mut bool) -> Result<()> {
        let Err(ended) = self.read();
        *has_progressed = self.has_progressed;
        if !matches!(ended, Error::Stopped) {
            return Err(ended);
        }
        // If the command channel has closed, a checkpoint may have been interrupted, so do not
        // start another.
        self.io.wait(async {})?;
        self.checkpoint()?;
        if self.io.command() == TaskCommand::Release {
            self.task.release();
        }
        Ok(())
    }

    fn read(&mut self) -> Result<std::convert::Infallible> {
        // The last checkpoint may have been taken between two due timers.
        self.fire_timers()?;
        loop {
            let wait = TICK.min(
                self.checkpoint_due
                    .saturating_duration_since(Instant::now()),
            );
            let batch = tokio::time::timeout(wait, self.consumer.recv_batch());
            match self.io.wait_running(batch)? {
                Ok(batch) => self.process(&batch?)?,
                Err(_) => self.idle(wait)?,
            }
            self.periodic_check()?;
        }
    }

    fn process(&mut self, batch: &RecordBatch) -> Result<()> {
        let now_ms = now_ms();
        for record in batch.records() {
            self.task.record(&record?, now_ms)?;
            self.records += 1;
            (self.idle_time, self.unapplied_idle_time) = (Duration::ZERO, Duration::ZERO);
            self.step()?;
            self.fire_timers()?;
        }
        self.task.skip_to(batch.next_offset());
        Ok(())
    }

    fn fire_timers(&mut self) -> Result<()> {
        while self.task.fire_timer()? {
            self.step()?;
        }
        Ok(())
    }

    fn idle(&mut self, waited: Duration) -> Result<()> {
        let Some(idle_after) = self.shared.setup.job.timing.idle_after else {
            return Ok(());
        };
        // While the partition has no leader, producers hold their records back.
        if self.consumer.outages().borrow().is_some() || !self.task.has_timers()? {
            (self.idle_time, self.unapplied_idle_time) = (Duration::ZERO, Duration::ZERO);
            return Ok(());
        }
        self.idle_time += waited;
        self.unapplied_idle_time += waited;
        if self.idle_time < idle_after || self.unapplied_idle_time < IDLE_STEP {
            return Ok(());
        }
        let passed = std::mem::take(&mut self.unapplied_idle_time);
        // Advancing the watermark while records are unread, including those of open transactions,
        // would make those records late.
        let end = offset_of(
            &self.shared.member,
            self.recorder.partition,
            (Position::Latest, Isolation::ReadUncommitted),
            self.io,
        )?;
        if end <= self.task.offset() {
            self.task.advance_idle(passed, now_ms());
            self.fire_timers()?;
        }
        Ok(())
    }

    /// Runs after each record and timer.
    fn step(&mut self) -> Result<()> {
        if self.task.is_full(self.cache_bytes) {
            self.checkpoint()?;
        }
        self.steps += 1;
        match self.steps >= STEPS_PER_CHECK {
            true => self.periodic_check(),
            false => Ok(()),
        }
    }

    fn periodic_check(&mut self) -> Result<()> {
        self.steps = 0;
        self.cache_bytes = cache_share(self.shared);
        self.report();
        if self.io.command() != TaskCommand::Run {
            return Err(Error::Stopped);
        }
        match Instant::now() >= self.checkpoint_due {
            true => self.checkpoint(),
            false => Ok(()),
        }
    }

    fn lag(&self) -> Option<u64> {
        let end = self
            .consumer
            .high_watermark(&self.shared.member.topic, self.recorder.partition)?;
        Some(u64::try_from(end - self.task.offset()).unwrap_or(0))
    }

    fn report(&mut self) {
        let lag = self.lag();
        self.recorder.update(|metrics| {
            metrics.records += std::mem::take(&mut self.records);
            metrics.lag_records = lag;
            metrics.watermark_ms = Some(self.task.watermark_ms()).filter(|ms| *ms != i64::MIN);
        });
    }

    fn checkpoint(&mut self) -> Result<()> {
        self.report();
        let has_committed = self.task.checkpoint(self.cache_bytes)?;
        self.has_progressed |= has_committed || self.lag() == Some(0);
        self.checkpoint_due = Instant::now() + self.shared.setup.options.checkpoint_interval;
        Ok(())
    }
}

fn cache_share<O>(shared: &Shared<O>) -> usize {
    let partitions = shared.partitions.load(Ordering::Relaxed).max(1);
    (shared.setup.options.cache_bytes / partitions).max(CACHE_BYTES_MIN)
}

fn offset_of(
    member: &Member,
    partition: i32,
    (position, isolation): (Position, Isolation),
    io: &Io,
) -> Result<i64> {
    if let Position::Offset(offset) = position {
        return Ok(offset);
    }
    let (admin, items) = (
        member.client.admin().with_isolation(isolation),
        [(partition, position)],
    );
    let found = io
        .wait_running(admin.list_offsets(&member.topic, &items))??
        .pop();
    let message = "the offset lookup returned no result".to_owned();
    Ok(found
        .ok_or(timberline_client::Error::Protocol { message })?
        .offset)
}
