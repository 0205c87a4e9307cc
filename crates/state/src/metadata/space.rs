//! The reported use of disks, and the room that it leaves for more replicas.
//!
//! A report lists the replicas that its free space accounts for. Every other replica that is assigned
//! to the broker counts as incoming, so an old report does not let two moves take the same space.
//!
//! Limits refer to the space that the logs can use, not to the file system, so that a small cluster
//! on a nearly full shared disk still repairs itself.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use timberline_proto::health::show_bytes;
use uuid::Uuid;

use super::placement::{Domain, Placement};
use super::table::{Broker, Table};

/// The percentage of its capacity that the cluster's own decisions leave free on a disk.
const HEADROOM_PERCENT: u64 = 15;
/// A smaller replica has no noticeable effect on a disk.
pub(super) const NEGLIGIBLE_BYTES: u64 = 64 << 10;

/// One broker's disk.
#[derive(Clone, Debug, Default)]
pub struct Disk {
    pub total: u64,
    pub free: u64,
    /// With less free space, the broker rejects records.
    pub margin: u64,
    /// The bytes of each replica, by ID.
    pub replicas: HashMap<u64, u64>,
}

impl Disk {
    /// The space that other files leave to the logs.
    pub fn capacity(&self) -> u64 {
        self.free + self.replicas.values().sum::<u64>()
    }
}

/// What one replica of a partition costs its broker.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Load {
    pub bytes: u64,
    /// Bytes written per second.
    pub rate: u64,
}

/// The latest reports. A broker without a disk here has a version that reports none, and is assumed
/// to have room.
#[derive(Clone, Debug, Default)]
pub struct Usage {
    pub disks: BTreeMap<i32, Disk>,
    /// Brokers whose first report is still due. They receive nothing.
    pub awaited: BTreeSet<i32>,
    /// The replicas that need a snapshot that does not fit beside them.
    pub stuck: BTreeSet<u64>,
    /// The replicas that have just been read in full, without damage.
    pub verified: BTreeSet<u64>,
    pub partitions: HashMap<(Uuid, i32), Load>,
}

impl Usage {
    /// A partition's load, or zero if it is too new to have been reported.
    pub fn load(&self, topic: Uuid, partition: i32) -> Load {
        self.partitions
            .get(&(topic, partition))
            .copied()
            .unwrap_or_default()
    }

    /// Whether all of these brokers have reported.
    pub fn covers(&self, brokers: &BTreeSet<i32>) -> bool {
        brokers.iter().all(|id| self.disks.contains_key(id))
    }

    /// The live brokers for new partitions with `factor` replicas. A nearly full one is left out if brokers
    /// with twice its free space can take its place in the spread over racks.
    pub fn for_new_partitions(
        &self,
        table: &Table,
        mut live: BTreeSet<i32>,
        factor: usize,
    ) -> BTreeSet<i32> {
        let room = Room::of(table, self);
        let free = |id: &i32| room.disks.get(id).map_or(0, |disk| disk.free.max(0) as u64);
        let rack = |id: &i32| {
            table
                .brokers()
                .get(id)
                .filter(|at| at.is_active() && !at.rack.is_empty())
                .map(|at| &at.rack)
        };
        let crowded = self
            .disks
            .iter()
            .filter(|(id, disk)| free(id) < disk.total / 100 * HEADROOM_PERCENT);
        let choice = |live: &BTreeSet<i32>| {
            let open = |id, broker: &Broker| broker.is_active() && live.contains(&id);
            let mut placement = Placement::new(table.brokers(), open);
            let brokers = placement.place(Uuid::nil(), factor);
            let mut spread = placement.spread(&brokers);
            spread.sort_unstable();
            spread
        };
        for (id, _) in crowded {
            let mut others = live.clone();
            others.remove(id);
            let roomy = BTreeSet::from_iter(
                others
                    .iter()
                    .copied()
                    .filter(|other| free(other) > 2 * free(id)),
            );
            let has_substitute = choice(&roomy) == choice(&live)
                || rack(id).is_some() && roomy.iter().any(|other| rack(other) == rack(id));
            if has_substitute && choice(&others) == choice(&live) {
                live = others;
            }
        }
        live
    }
}

/// How full a new replica may make a disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Limit {
    /// Leaves room to grow. Applies wherever the cluster chooses the broker.
    Headroom,
    /// Only stays clear of the margin.
    Margin,
}

#[derive(Clone, Copy, Debug)]
struct DiskRoom {
    /// The free space once all incoming replicas have arrived.
    free: i64,
    margin: i64,
    headroom: i64,
}

impl DiskRoom {
    fn above(&self, limit: Limit) -> i64 {
        // Half a margin keeps a move from being started and rolled back in turn.
        let least = self.margin * 3 / 2;
        match limit {
            Limit::Headroom => self.free - self.headroom.max(least),
            Limit::Margin => self.free - least,
        }
    }
}

/// The room on each disk. Space that a move will free counts only once it is free.
#[derive(Clone, Debug)]
pub struct Room {
    disks: BTreeMap<i32, DiskRoom>,
    awaited: BTreeSet<i32>,
}

/// A replica that fits nowhere.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Shortage {
    /// The rack that should receive it; empty for brokers without one.
    pub rack: String,
    pub bytes: u64,
}

impl Room {
    pub fn of(table: &Table, usage: &Usage) -> Room {
        let room = |disk: &Disk| DiskRoom {
            free: disk.free as i64,
            margin: disk.margin as i64,
            headroom: (disk.capacity() / 100 * HEADROOM_PERCENT) as i64,
        };
        let mut room = Room {
            disks: usage
                .disks
                .iter()
                .map(|(id, disk)| (*id, room(disk)))
                .collect(),
            awaited: usage.awaited.clone(),
        };
        for (topic, number, partition) in table.partitions() {
            let bytes = usage.load(topic.id, number).bytes;
            for replica in partition.target().iter().filter(|replica| !replica.lost) {
                let disk = usage.disks.get(&replica.broker);
                let stored = disk.and_then(|disk| disk.replicas.get(&replica.id));
                room.take(
                    replica.broker,
                    bytes.saturating_sub(stored.copied().unwrap_or(0)),
                );
            }
        }
        room
    }

    /// The bytes that a broker can receive. Negative if it is past the limit.
    pub fn available(&self, broker: i32, limit: Limit) -> i64 {
        match self.disks.get(&broker) {
            Some(disk) => disk.above(limit),
            None if self.awaited.contains(&broker) => -1,
            None => i64::MAX,
        }
    }

    pub fn fits(&self, broker: i32, bytes: u64, limit: Limit) -> bool {
        let limit = if bytes < NEGLIGIBLE_BYTES {
            Limit::Margin
        } else {
            limit
        };
        self.available(broker, limit) >= bytes as i64
    }

    /// Whether the broker will reject records once its incoming replicas have arrived.
    pub fn overflows(&self, broker: i32) -> bool {
        self.disks
            .get(&broker)
            .is_some_and(|disk| disk.free < disk.margin)
    }

    pub(super) fn take(&mut self, broker: i32, bytes: u64) {
        if let Some(disk) = self.disks.get_mut(&broker) {
            disk.free -= bytes as i64;
        }
    }

    /// Like [`Placement::choose`], among the brokers with room. A lack of room never worsens the spread
    /// over racks.
    pub(super) fn choose(
        &self,
        placement: &Placement,
        (topic, bytes): (Uuid, u64),
        held: &[i32],
        allow: impl Fn(i32, Domain) -> bool,
    ) -> Option<Result<i32, Shortage>> {
        let best = placement.choose(topic, held, &allow)?;
        if self.fits(best, bytes, Limit::Headroom) {
            return Some(Ok(best));
        }
        let (spread, wanted) = (placement.spread(held), placement.domain(best)?);
        let other = placement.choose(topic, held, |broker, domain| {
            allow(broker, domain)
                && spread[domain] <= spread[wanted]
                && self.fits(broker, bytes, Limit::Headroom)
        });
        let rack = placement.rack(wanted).to_owned();
        Some(other.ok_or(Shortage { rack, bytes }))
    }
}

/// The size of a disk on which the cluster would place `bytes` of replicas.
pub fn with_headroom(bytes: u64) -> u64 {
    bytes.div_ceil(100 - HEADROOM_PERCENT) * 100
}

impl std::fmt::Display for Shortage {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let needed = show_bytes(with_headroom(self.bytes.max(1)));
        match self.rack.as_str() {
            "" => write!(f, "the cluster needs {needed} more"),
            rack => write!(f, "rack {rack} needs {needed} more"),
        }
    }
}

/// Says how much space is needed in which rack, or returns `None` if nothing is missing.
pub fn describe_shortages<'a>(shortages: impl IntoIterator<Item = &'a Shortage>) -> Option<String> {
    let (mut racks, mut count) = (BTreeMap::<&str, u64>::new(), 0);
    for shortage in shortages {
        *racks.entry(&shortage.rack).or_default() += shortage.bytes;
        count += 1;
    }
    let needs = racks.into_iter().map(|(rack, bytes)| {
        Shortage {
            rack: rack.to_owned(),
            bytes,
        }
        .to_string()
    });
    let needs = Vec::from_iter(needs).join(", ");
    (count > 0).then(|| format!("no disk has room for {count} replica(s): {needs}"))
}
