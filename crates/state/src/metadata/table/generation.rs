//! Tracks unclean recoveries of the metadata group and the directories they abandoned.
//!
//! The surviving broker starts a generation by writing a command and a single-member configuration
//! without a majority.
//!
//! **Invariant.** An abandoned directory never rejoins.

use std::collections::BTreeMap;
use std::sync::Arc;

use timberline_proto::internal as pb;
use uuid::Uuid;

use super::{Effect, Rejected, Table, Topic, id_bytes, topic_id};

/// The current metadata generation.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Generation {
    number: u32,
    /// Abandoned directories and their brokers.
    lost: BTreeMap<Uuid, i32>,
    /// Maps each directory whose metadata replica received a new ID to the generation in which that
    /// happened.
    renamed: BTreeMap<Uuid, u32>,
}

impl Generation {
    /// The number of recoveries since bootstrap.
    pub fn number(&self) -> u32 {
        self.number
    }

    /// Whether the directory was abandoned.
    pub fn is_abandoned(&self, directory: Uuid) -> bool {
        self.lost.contains_key(&directory)
    }

    /// The generation in which the directory's metadata replica received its ID.
    pub fn of(&self, directory: Uuid) -> u32 {
        self.renamed.get(&directory).copied().unwrap_or(0)
    }

    pub(super) fn from_snapshot(snapshot: &pb::MetadataImage) -> Result<Generation, Rejected> {
        let mut renamed = BTreeMap::new();
        for entry in &snapshot.renamed_metadata {
            renamed.insert(directory(&entry.directory_id)?, entry.generation);
        }
        Ok(Generation {
            number: snapshot.generation,
            lost: lost_from(&snapshot.lost_directories)?,
            renamed,
        })
    }

    pub(super) fn lost_to(&self) -> Vec<pb::LostDirectory> {
        let lost = self.lost.iter();
        let lost = lost.map(|(directory, broker)| pb::LostDirectory {
            broker_id: *broker,
            directory_id: id_bytes(*directory),
        });
        lost.collect()
    }

    pub(super) fn renamed_to(&self) -> Vec<pb::RenamedMetadata> {
        let renamed = self.renamed.iter();
        let renamed = renamed.map(|(directory, generation)| pb::RenamedMetadata {
            directory_id: id_bytes(*directory),
            generation: *generation,
        });
        renamed.collect()
    }
}

fn directory(bytes: &[u8]) -> Result<Uuid, Rejected> {
    topic_id(bytes).ok_or(Rejected::Malformed("directory id"))
}

fn lost_from(lost: &[pb::LostDirectory]) -> Result<BTreeMap<Uuid, i32>, Rejected> {
    let lost = lost.iter();
    lost.map(|entry| Ok((directory(&entry.directory_id)?, entry.broker_id)))
        .collect()
}

impl Table {
    /// Starts a new generation and marks replicas in abandoned directories as lost.
    pub(super) fn begin_generation(
        &mut self,
        begin: &pb::BeginGeneration,
    ) -> Result<Effect, Rejected> {
        if begin.generation != self.generation.number + 1 {
            return Err(Rejected::OtherGeneration);
        }
        let (head, lost) = (directory(&begin.directory_id)?, lost_from(&begin.lost)?);
        if lost.contains_key(&head) {
            return Err(Rejected::Malformed(
                "the surviving directory is listed as abandoned",
            ));
        }
        self.generation.number = begin.generation;
        self.generation.renamed.insert(head, begin.generation);
        let mut topics: BTreeMap<Uuid, Arc<Topic>> = BTreeMap::new();
        for (directory, broker) in lost {
            self.generation.lost.insert(directory, broker);
            let registered = self.brokers.get(&broker);
            if registered.is_some_and(|known| known.directory == directory) {
                self.tombstones.retain(|_, of| *of != broker);
                let lost = self.lose_replicas(broker).into_iter();
                topics.extend(lost.map(|topic| (topic.id, topic)));
            }
        }
        let broker = self
            .brokers
            .iter()
            .find(|(_, entry)| entry.directory == head);
        Ok(Effect::Broker {
            id: broker.map_or(0, |(id, _)| *id),
            lost: topics.into_values().collect(),
        })
    }
}
