//! How often the metadata group was recovered by force, and what was given up then.
//!
//! A generation begins with a command that no majority agreed on: the broker whose metadata went on wrote it, alone, beside
//! a membership that names nobody else. **Invariant.** A directory that was given up never takes part again.

use std::collections::BTreeMap;
use std::sync::Arc;

use timberline_proto::internal as pb;
use uuid::Uuid;

use super::{Effect, Rejected, Table, Topic, id_bytes, topic_id};

/// See the module.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Generation {
    number: u32,
    /// Directories that were given up, and whose they were.
    lost: BTreeMap<Uuid, i32>,
    /// Directories whose replica of the metadata has an id of a later generation than the directory's own.
    renamed: BTreeMap<Uuid, u32>,
}

impl Generation {
    /// 0: the cluster as it was founded.
    pub fn number(&self) -> u32 {
        self.number
    }

    /// Whether the directory was given up.
    pub fn gave_up(&self, directory: Uuid) -> bool {
        self.lost.contains_key(&directory)
    }

    /// The generation that the directory's replica of the metadata has its id of.
    pub fn of(&self, directory: Uuid) -> u32 {
        self.renamed.get(&directory).copied().unwrap_or(0)
    }

    pub(super) fn from_image(image: &pb::MetadataImage) -> Result<Generation, Rejected> {
        let mut renamed = BTreeMap::new();
        for one in &image.renamed_metadata {
            renamed.insert(directory(&one.directory_id)?, one.generation);
        }
        Ok(Generation {
            number: image.generation,
            lost: lost_from(&image.lost_directories)?,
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
    lost.map(|one| Ok((directory(&one.directory_id)?, one.broker_id)))
        .collect()
}

impl Table {
    /// The metadata go on in another generation. Replicas in directories that were given up are lost.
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
        let broker = self.brokers.iter().find(|(_, one)| one.directory == head);
        Ok(Effect::Broker {
            id: broker.map_or(0, |(id, _)| *id),
            lost: topics.into_values().collect(),
        })
    }
}
