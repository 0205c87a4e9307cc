//! What the cluster's metadata says about the registry.

use timberline_proto::error::ApiError;
use timberline_state::metadata::plan::{check_registry_level, registry_topic};
use timberline_state::metadata::table::Table;
use timberline_state::topic::schemas::{DEFAULT_TOPIC, SchemaSettings};
use uuid::Uuid;

use super::view::Predecessors;
use crate::registry::topic::{check_no_earlier, not_enabled};

#[derive(Clone)]
pub(super) struct Setup {
    pub(super) topic: Option<Uuid>,
    /// A registry without a topic is usable, and empty, if the first change may create one.
    pub(super) usable: Result<(), ApiError>,
    /// Whether a topic validates its records although the registry is not usable.
    pub(super) is_missed: bool,
    pub(super) predecessors: Predecessors,
}

impl Setup {
    pub(super) fn of(table: &Table, has_listener: bool) -> Setup {
        let topic = registry_topic(table).map(|topic| topic.id);
        let usable = if topic.is_some() {
            Ok(())
        } else {
            check_creatable(table, has_listener)
        };
        let is_missed = usable.is_err()
            && table
                .topics()
                .any(|topic| SchemaSettings::of(&topic.config).validates());
        let restored =
            registry_topic(table).and_then(|topic| topic.restore.as_ref()?.partitions.first());
        Setup {
            topic,
            usable,
            is_missed,
            predecessors: Predecessors {
                retired_id: table.retired_schema_id(),
                restored_end: restored.map_or(0, |partition| partition.end),
            },
        }
    }
}

fn check_creatable(table: &Table, has_listener: bool) -> Result<(), ApiError> {
    check_registry_level(table, "the schema registry")?;
    check_no_earlier(table, DEFAULT_TOPIC)?;
    has_listener.ok_or_else(not_enabled)
}
