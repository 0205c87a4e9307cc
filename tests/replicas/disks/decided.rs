//! The committed metadata log and the resulting cluster metadata.

use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use timberline_consensus::{ConfigEntry, Member};
use timberline_proto::internal::{self as pb, metadata_command::Command};
use timberline_state::metadata::plan;
use timberline_state::metadata::table::Table;
use timberline_storage::{EntryKind, HardState, RaftLog};
use uuid::Uuid;

use crate::checker::Check;

pub(super) struct Decided {
    /// Entries of the metadata log; the first has index 1.
    entries: Vec<(EntryKind, Bytes)>,
    table: Arc<Table>,
}

impl Decided {
    pub(super) fn new(brokers: i32) -> Decided {
        let members = (0..brokers).map(|broker| Member {
            node: broker as u64 + 1,
            broker,
        });
        let bootstrap = ConfigEntry::bootstrap(members.collect()).encode();
        Decided {
            entries: vec![(EntryKind::Config, bootstrap)],
            table: Arc::default(),
        }
    }

    pub(super) fn table(&self) -> &Arc<Table> {
        &self.table
    }

    /// Index of the last entry.
    pub(super) fn last(&self) -> u64 {
        self.entries.len() as u64
    }

    pub(super) fn decide(&mut self, command: Command) {
        let command = pb::MetadataCommand {
            command: Some(command),
            request_id: format!("r{}", self.last()),
        };
        let payload = command.encode_to_vec().into();
        self.entries.push((EntryKind::Command, payload));
        let mut table = Table::clone(&self.table);
        // A rejected command has no effect, as on a real broker.
        let _ = table.apply(self.last(), &command);
        self.table = Arc::new(table);
    }

    /// Registers a broker with this data directory. Returns whether the metadata now has the
    /// registration.
    pub(super) fn register(&mut self, broker: i32, directory: Uuid) -> bool {
        if self.table.has_directory(broker, directory) {
            return true;
        }
        let registration = plan::Registration {
            settings: Default::default(),
            id: broker,
            rack: format!("rack-{broker}"),
            directory,
            grpc: format!("b{broker}:1"),
            peer: format!("b{broker}:2"),
            http: format!("b{broker}:3"),
            version: "1".to_owned(),
            features: (1, 2),
            boot: None,
            kafka: None,
        };
        match plan::register_broker(&self.table, &registration, false) {
            Ok(command) => {
                self.decide(command);
                true
            }
            Err(_) => false,
        }
    }

    /// Appends up to `count` entries to a broker's metadata log and commits them.
    pub(super) fn replicate_to(&self, log: &Arc<RaftLog>, count: u64) -> Check {
        let until = self.last().min(log.last_index() + count);
        while log.last_index() < until {
            let at = log.last_index() as usize;
            let (kind, payload) = self.entries[at].clone();
            let appended = log.append(1, kind, payload, at as i64 + 1);
            appended.map_err(|error| format!("the metadata log: {error}"))?;
        }
        let last = log.last_index();
        log.set_hard_state(HardState {
            term: 1,
            vote: 0,
            commit: last,
        });
        log.commit_to(last);
        Ok(())
    }
}
