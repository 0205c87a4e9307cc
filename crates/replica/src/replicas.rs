//! All replicas of one shard, and the ticks that they live by.

use std::collections::{BTreeMap, HashMap};
use std::hash::{BuildHasherDefault, DefaultHasher};
use std::time::Instant;

use bytes::Bytes;
use timberline_consensus::{Alive, Change, Envelope, NodeId, Tick, View};
use timberline_record::Batch;
use timberline_storage::{Ages, Decision, Install, Marker, ReplicaId};

use crate::bugs::Bug;
use crate::heard::Heard;
use crate::outside::Outside;
use crate::refusal::Refusal;
use crate::replica::{Around, Replica, Sends, WriteRules};
use crate::ticks::Ticks;
use crate::turns::Turns;
use crate::{LogGroup, METADATA_REPLICA, Now, Settings};

/// Ticks between two looks at who is in sync.
const IN_SYNC_TICKS: u64 = 8;

/// Entries in one message, bytes, where there is much room; a larger one goes alone.
const MESSAGE_BYTES_MAX: usize = 256 << 10;
/// Where there is little: what is accepted in small pieces keeps its producer going meanwhile.
const MESSAGE_BYTES_MIN: usize = 16 << 10;
/// What a message counts for beside them.
const ENVELOPE_BYTES: usize = 64;

/// What the way of entries to a broker takes now.
#[derive(Clone, Copy, Debug)]
pub struct Room {
    /// Bytes; one message may overrun.
    pub bytes: usize,
    /// Bytes of those who have little that may go with the messages instead.
    pub beside: usize,
}

/// Runs the same way each time: the ids are the cluster's own.
type ById<T> = HashMap<ReplicaId, T, BuildHasherDefault<DefaultHasher>>;

/// The replicas that one shard owns.
///
/// A burst begins with [`Replicas::begin`]. Then comes whatever the shard was asked, [`Replicas::tick`], and a turn for each replica
/// that has something to do. What is to be sent waits until it is taken.
pub struct Replicas<O: Outside> {
    settings: Settings,
    now: Now,
    all: ById<Replica<O>>,
    /// Those that have to take their turn in this burst; each is in it once.
    touched: Vec<ReplicaId>,
    sends: Sends,
    /// Those that have entries for other brokers.
    turns: Turns,
    /// When the shards of other brokers were heard last.
    heard: Heard,
    /// When all groups tick next.
    ticks: Ticks,
    /// Those that tick; each is in it once.
    ticking: Vec<ReplicaId>,
    /// Those that are silent, by the tick at which they may have to say something.
    quiet: BTreeMap<u64, Vec<ReplicaId>>,
    /// The clock of all groups here, and which shards of others it has heard.
    alive: Alive,
    /// Others are to hear that this shard is alive.
    beats: bool,
    /// Nothing is durable here any more: others must not take this shard for alive.
    poisoned: bool,
}

impl<O: Outside> Replicas<O> {
    /// None yet.
    pub fn new(settings: Settings, now: Now) -> Replicas<O> {
        Replicas {
            settings,
            now,
            all: HashMap::default(),
            touched: Vec::new(),
            sends: Sends::default(),
            turns: Turns::default(),
            heard: Heard::default(),
            ticks: Ticks::new(now.at),
            ticking: Vec::new(),
            quiet: BTreeMap::new(),
            alive: Alive::default(),
            beats: false,
            poisoned: false,
        }
    }

    /// A burst begins.
    pub fn begin(&mut self, now: Now) {
        self.now = now;
    }

    /// When groups tick next; `None` while none needs to.
    pub fn next_tick(&self) -> Option<Instant> {
        self.ticks.next()
    }

    /// One of them.
    pub fn get(&self, replica: ReplicaId) -> Option<&Replica<O>> {
        self.all.get(&replica)
    }

    /// One of them, for mistakes that are made on purpose.
    #[cfg(feature = "planted-bugs")]
    pub fn get_mut(&mut self, replica: ReplicaId) -> Option<&mut Replica<O>> {
        self.all.get_mut(&replica)
    }

    /// How its group stands.
    pub fn view(&self, replica: ReplicaId) -> Option<View> {
        self.all.get(&replica).map(Replica::view)
    }

    /// Takes a group over.
    pub fn adopt(&mut self, group: LogGroup, partition: O::Partition) {
        let replica = group.log().spec().replica;
        self.all.insert(replica, Replica::new(group, partition));
        self.touch(replica);
    }

    /// Lets a group go, which has no place here any more.
    pub fn release(&mut self, replica: ReplicaId, outside: &mut O) {
        if let Some(mut replica) = self.all.remove(&replica) {
            replica.end(outside);
        }
    }

    /// The replica takes its turn in this burst: its log says more.
    pub fn touch(&mut self, replica: ReplicaId) {
        if let Some(one) = self.all.get_mut(&replica)
            && !std::mem::replace(&mut one.touched, true)
        {
            self.touched.push(replica);
        }
    }

    fn touch_all(&mut self) {
        for (id, replica) in &mut self.all {
            if !std::mem::replace(&mut replica.touched, true) {
                self.touched.push(*id);
            }
        }
    }

    /// Shards of another broker said at that time that they are alive, of so many.
    pub fn hear_shards(
        &mut self,
        broker: i32,
        count: usize,
        alive: impl IntoIterator<Item = usize> + Clone,
        at: Instant,
    ) {
        let tick = self.alive.now() + self.ticks.slept(at);
        self.alive.note(broker, count, alive.clone(), tick);
        self.heard.note(broker, count, alive, at);
    }

    /// Has a replica do something, and take its turn.
    fn with<T>(
        &mut self,
        replica: ReplicaId,
        outside: &mut O,
        work: impl FnOnce(&mut Replica<O>, &mut Around<'_, O>) -> T,
    ) -> Option<T> {
        let one = self.all.get_mut(&replica)?;
        let mut around = Around {
            settings: &self.settings,
            now: self.now,
            outside,
            sends: &mut self.sends,
        };
        let done = work(one, &mut around);
        if !std::mem::replace(&mut one.touched, true) {
            self.touched.push(replica);
        }
        Some(done)
    }

    /// Writes a client's batch, or answers why not.
    ///
    /// # Errors
    /// Whoever waits, unanswered, if there is no such replica here.
    pub fn write(
        &mut self,
        replica: ReplicaId,
        batch: Batch,
        rules: WriteRules,
        waiter: O::Waiter,
        outside: &mut O,
    ) -> Result<(), O::Waiter> {
        let mut waits = Some(waiter);
        self.with(replica, outside, |replica, around| {
            if let Some(waiter) = waits.take() {
                replica.write(batch, rules, waiter, around);
            }
        });
        waits.map_or(Ok(()), Err)
    }

    /// Appends to a state log what was planned on all that is in it, by whoever leads in `term`: in a later one others may have written
    /// to it. Whoever waits at a replica that is not here is dropped.
    pub fn command(
        &mut self,
        replica: ReplicaId,
        term: u64,
        payload: Bytes,
        waiter: O::Waiter,
        outside: &mut O,
    ) {
        self.with(replica, outside, |replica, around| {
            replica.command(term, payload, waiter, around);
        });
    }

    /// Proposes what the replica's log has planned while it led in `term`.
    pub fn compact(&mut self, replica: ReplicaId, term: u64, decision: Decision, outside: &mut O) {
        self.with(replica, outside, |replica, around| {
            replica.compact(term, decision, around)
        });
    }

    /// Moves the log start up to `before`, or to the high watermark. Whoever waits at a replica that is not here is dropped.
    pub fn trim(
        &mut self,
        replica: ReplicaId,
        before: Option<i64>,
        waiter: O::Waiter,
        outside: &mut O,
    ) {
        self.with(replica, outside, |replica, around| {
            replica.trim(before, waiter, around);
        });
    }

    /// Ends a producer's transaction in the partition. Whoever waits at a replica that is not here is dropped.
    pub fn end_transaction(
        &mut self,
        replica: ReplicaId,
        marker: Marker,
        waiter: O::Waiter,
        outside: &mut O,
    ) {
        self.with(replica, outside, |replica, around| {
            replica.end_transaction(marker, waiter, around);
        });
    }

    /// Takes messages of another broker's replica in.
    pub fn step(
        &mut self,
        replica: ReplicaId,
        from: i32,
        envelopes: impl IntoIterator<Item = Envelope>,
        outside: &mut O,
    ) {
        let Some(one) = self.all.get_mut(&replica) else {
            return;
        };
        // A successor's question wakes it.
        one.note_heard_shard(&self.heard);
        let mut around = Around {
            settings: &self.settings,
            now: self.now,
            outside,
            sends: &mut self.sends,
        };
        let mut due = false;
        for envelope in envelopes {
            due |= one.step(from, envelope, &self.alive, &mut around);
        }
        let wakes = !one.ticking && !one.is_quiet();
        if due {
            self.touch(replica);
        } else if wakes {
            self.keep_ticking(replica);
        }
    }

    /// A read that a follower's entries waited for is done.
    pub fn cold_done(&mut self, replica: ReplicaId, node: NodeId, outside: &mut O) {
        self.with(replica, outside, |replica, _| replica.cold_done(node));
    }

    /// A snapshot that the leader `from` of `term` offered was pulled, or was not.
    pub fn staged(
        &mut self,
        replica: ReplicaId,
        from: NodeId,
        term: u64,
        staged: Option<Box<Install>>,
        outside: &mut O,
    ) {
        self.with(replica, outside, |replica, around| {
            replica.staged(from, term, staged, around.outside);
        });
    }

    /// A follower pulls a snapshot, and has not given up.
    pub fn send_goes_on(&mut self, replica: ReplicaId, node: NodeId) {
        let now = self.now.at;
        if let Some(replica) = self.all.get_mut(&replica) {
            replica.send_goes_on(node, now);
        }
    }

    /// A follower gave up pulling a snapshot.
    pub fn send_ended(&mut self, replica: ReplicaId, node: NodeId, outside: &mut O) {
        self.with(replica, outside, |replica, _| replica.send_ended(node));
    }

    /// Hands over to the replica on `to`, or to whichever is best; `None`: it is not here.
    pub fn transfer(
        &mut self,
        replica: ReplicaId,
        to: Option<i32>,
        outside: &mut O,
    ) -> Option<Result<(), Refusal>> {
        self.with(replica, outside, |replica, _| replica.transfer(to))
    }

    /// Hands over everything that is led here. Those without a successor go on.
    pub fn resign(&mut self) {
        for replica in self.all.values_mut() {
            let _ = replica.transfer(None);
        }
        self.touch_all();
    }

    /// Changes a group's membership; `None`: it is not here.
    pub fn change_members(
        &mut self,
        replica: ReplicaId,
        revision: u64,
        changes: Vec<Change>,
        outside: &mut O,
    ) -> Option<Result<u64, Refusal>> {
        self.with(replica, outside, |replica, around| {
            replica.change_members(revision, changes, around.now.ms)
        })
    }

    /// Connections to a broker were reset, and nobody listens there.
    pub fn lost(&mut self, broker: i32) {
        for replica in self.all.values_mut() {
            replica.lost(broker, &self.heard);
        }
        self.touch_all();
    }

    /// A broker can be reached again.
    pub fn returned(&mut self, broker: i32) {
        for replica in self.all.values_mut() {
            replica.returned(broker);
        }
    }

    /// Messages to a broker were dropped.
    pub fn unreachable(&mut self, broker: i32) {
        for replica in self.all.values_mut() {
            replica.unreachable(broker, &self.heard);
        }
        let woken = |(id, replica): (&ReplicaId, &Replica<O>)| {
            (!replica.ticking && !replica.is_quiet()).then_some(*id)
        };
        let woken: Vec<ReplicaId> = self.all.iter().filter_map(woken).collect();
        for replica in woken {
            self.keep_ticking(replica);
        }
    }

    /// Looks at the age of all logs, and at retention where the metadata are confirmed.
    pub fn housekeep(&mut self, ages: &Ages, outside: &mut O) {
        let mut around = Around {
            settings: &self.settings,
            now: self.now,
            outside,
            sends: &mut self.sends,
        };
        for replica in self.all.values_mut() {
            replica.housekeep(ages, &mut around);
        }
        self.touch_all();
    }

    /// Ticks, if it is time. What waited in the inbox comes before: it may be a beat.
    pub fn tick(&mut self, at: Instant, outside: &mut O) {
        let Some(passed) = self.ticks.take(at) else {
            return;
        };
        self.alive.pass(passed);
        let number = self.alive.now();
        let beat_ticks = self.settings.timing.beat_ticks as u64;
        self.beats = number.is_multiple_of(beat_ticks) && !self.poisoned;
        self.wake_quiet(number);
        let look = number.is_multiple_of(IN_SYNC_TICKS);
        let is_current = outside.is_current();
        let mut around = Around {
            settings: &self.settings,
            now: self.now,
            outside,
            sends: &mut self.sends,
        };
        let mut ticking = std::mem::take(&mut self.ticking);
        ticking.retain(|id| {
            let Some(replica) = self.all.get_mut(id) else {
                return false;
            };
            if !replica.needs_ticks() {
                // One that has lost its last follower is not looked at again.
                replica.look_who_is_in_sync(&mut around);
                replica.ticking = false;
                return false;
            }
            let tick = replica.tick(&self.alive, &self.heard, is_current, around.sends);
            let mut due = tick == Tick::Due;
            if look || matches!(tick, Tick::Quiet { .. }) {
                due |= replica.look_who_is_in_sync(&mut around);
            }
            if due && !std::mem::replace(&mut replica.touched, true) {
                self.touched.push(*id);
            }
            if let Tick::Quiet { until } = tick {
                replica.ticking = false;
                if std::mem::replace(&mut replica.quiet_until, until) != until {
                    self.quiet.entry(until).or_default().push(*id);
                }
            }
            replica.ticking
        });
        self.ticking = ticking;
        self.ticks.sleep(self.ticks_until_needed(number));
    }

    /// Ticks until something can happen by itself: a beat, the end of a silence, a shard of others that is not heard any more.
    fn ticks_until_needed(&self, number: u64) -> Option<u64> {
        if !self.ticking.is_empty() {
            return Some(1);
        }
        let (due, _) = self.quiet.first_key_value()?;
        let timing = &self.settings.timing;
        let beat_ticks = timing.beat_ticks as u64;
        let beat = (number / beat_ticks + 1) * beat_ticks;
        let silence = self.alive.next_silence(timing.silent_ticks as u64);
        Some((*due).min(beat).min(silence).saturating_sub(number))
    }

    /// Those tick again that are silent and due, or whose members may be gone.
    fn wake_quiet(&mut self, number: u64) {
        while let Some(due) = self.quiet.first_entry()
            && *due.key() <= number
        {
            let (at, replicas) = due.remove_entry();
            for id in replicas {
                // Who woke since then and is silent again has another entry.
                let replica = self.all.get(&id);
                if replica.is_some_and(|replica| replica.quiet_until == at) {
                    self.keep_ticking(id);
                }
            }
        }
        let silent_ticks = self.settings.timing.silent_ticks as u64;
        let silent = self.alive.fell_silent(silent_ticks);
        if silent.is_empty() {
            return;
        }
        tracing::debug!(brokers = ?silent, "shard heartbeats timed out");
        for (id, replica) in &mut self.all {
            if !replica.ticking && replica.needs_ticks() && replica.has_member_on(&silent) {
                replica.ticking = true;
                self.ticking.push(*id);
            }
        }
    }

    /// The replica ticks, if it has to.
    fn keep_ticking(&mut self, id: ReplicaId) {
        if let Some(replica) = self.all.get_mut(&id)
            && !replica.ticking
            && replica.needs_ticks()
        {
            replica.ticking = true;
            self.ticking.push(id);
            // Groups of several replicas live by ticks, a sole voter's from its first other member on.
            self.ticks.wake(self.now.at);
        }
    }

    /// A replica that has something to work off.
    pub fn next_turn(&mut self) -> Option<ReplicaId> {
        self.touched.pop()
    }

    /// It works off what came.
    pub fn turn(&mut self, id: ReplicaId, outside: &mut O) {
        let Some(replica) = self.all.get_mut(&id) else {
            return;
        };
        replica.touched = false;
        replica.turn(&mut Around {
            settings: &self.settings,
            now: self.now,
            outside,
            sends: &mut self.sends,
        });
        for (broker, node) in replica.lacking() {
            self.turns.wait(broker, (id, node));
        }
        if !replica.ticking && !replica.is_quiet() {
            self.keep_ticking(id);
        }
    }

    /// Brokers that replicas here have entries for.
    pub fn lacking(&self) -> Vec<i32> {
        self.turns.brokers().collect()
    }

    /// Whether replicas here have entries for a broker.
    pub fn is_lacking(&self, broker: i32) -> bool {
        self.turns.has(broker)
    }

    /// Entries for a broker, in fair turns: as many bytes as the way there takes now, and at most one message more. Those of replicas
    /// that have little are among the messages to be taken next.
    pub fn take_entries(&mut self, broker: i32, room: Room, outside: &mut O) -> Vec<Envelope> {
        self.send_beside(broker, room.beside);
        let has_way_beside = room.beside > 0;
        let room = match self.settings.has(Bug::IgnoreRoom) {
            true => usize::MAX,
            false => room.bytes,
        };
        let message_bytes = (room / 2).clamp(MESSAGE_BYTES_MIN, MESSAGE_BYTES_MAX);
        let (mut entries, mut bytes) = (Vec::new(), 0);
        while bytes < room
            && let Some((id, node)) = self.turns.next(broker)
        {
            let output = &mut self.sends.output;
            let replica = self.all.get_mut(&id);
            let next = replica.and_then(|one| match has_way_beside && one.is_to_go_beside(node) {
                true => one.question(node),
                false => one.next_entries(node, message_bytes, output),
            });
            for (node, cold) in output.cold.drain(..) {
                outside.read_cold(id, node, cold);
            }
            let due = std::mem::take(&mut output.due);
            let size = |envelope: &Envelope| envelope.payload_bytes() + ENVELOPE_BYTES;
            let sent = next.as_ref().map(size);
            bytes += sent.unwrap_or_default();
            let costs = match self.settings.has(Bug::KeepTurn) {
                true => sent.map(|_| 0),
                false => sent,
            };
            self.turns.had(broker, (id, node), costs);
            entries.extend(next);
            if due {
                self.touch(id);
            }
        }
        entries
    }

    fn send_beside(&mut self, broker: i32, mut room: usize) {
        for (id, node) in self.turns.take_fresh(broker) {
            let replica = self.all.get_mut(&id).filter(|_| room > 0);
            if let Some(envelope) = replica.and_then(|one| one.little_entries(node)) {
                room = room.saturating_sub(envelope.payload_bytes() + ENVELOPE_BYTES);
                let messages = self.sends.messages.entry(broker).or_default();
                messages.push(envelope);
            }
        }
    }

    /// Messages to other brokers that wait to be taken.
    pub fn messages(&self) -> impl Iterator<Item = &Envelope> {
        self.sends.messages.values().flatten()
    }

    /// Messages to other brokers, since they were taken last.
    pub fn take_messages(&mut self) -> BTreeMap<i32, Vec<Envelope>> {
        std::mem::take(&mut self.sends.messages)
    }

    /// Whether others are to hear that this shard is alive: once for each time.
    pub fn take_beat(&mut self) -> bool {
        std::mem::take(&mut self.beats)
    }

    /// The directory is an older copy of itself: no part in any group, before others have made good what its logs lost. The
    /// metadata's may be as good as new already.
    pub fn lose_ends(&mut self, why: &str, of_metadata: bool) {
        for (id, replica) in &mut self.all {
            if of_metadata || *id != METADATA_REPLICA {
                replica.lose_end(why);
            }
        }
        self.touch_all();
    }

    /// Nothing will be durable here any more: no part in any group, until a restart.
    pub fn step_down(&mut self, why: &str, outside: &mut O) {
        self.poisoned = true;
        for replica in self.all.values_mut() {
            replica.stop(why, outside);
        }
        self.refuse_all(|| Refusal::Poisoned(why.to_owned()), outside);
    }

    /// Refuses everybody who waits.
    pub fn refuse_all(&mut self, why: impl Fn() -> Refusal, outside: &mut O) {
        for replica in self.all.values_mut() {
            replica.refuse_pending(&why, outside);
        }
    }
}
