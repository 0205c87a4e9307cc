//! Derives events from changes to operations and broker states in the metadata.

use std::collections::BTreeMap;

use uuid::Uuid;

use super::{Events, Kind};
use timberline_state::metadata::table::{BrokerState, Operation, OperationResult, Table};

/// The state of the cluster metadata at the last check. The state at startup produces no events.
#[derive(Default)]
pub struct MetadataBaseline {
    states: BTreeMap<i32, BrokerState>,
    /// The result of each operation, or `None` if it has not ended. Bounded by the number of
    /// operations in the cluster metadata.
    operations: BTreeMap<Uuid, Option<OperationResult>>,
}

fn ended(operation: &Operation) -> Option<OperationResult> {
    operation.ended.as_ref().map(|ended| ended.result)
}

impl MetadataBaseline {
    /// Captures the state against which later metadata is compared.
    pub fn of(table: &Table) -> MetadataBaseline {
        let brokers = table.brokers().iter();
        let operations = table.operations().iter();
        MetadataBaseline {
            states: brokers.map(|(id, broker)| (*id, broker.state)).collect(),
            operations: operations
                .map(|operation| (operation.id, ended(operation)))
                .collect(),
        }
    }

    /// Records events for the changes since the last check.
    pub fn record_changes(&mut self, table: &Table, events: &Events) {
        let now = MetadataBaseline::of(table);
        if now.states != self.states {
            self.record_broker_changes(&now.states, events);
        }
        if now.operations != self.operations {
            for operation in table.operations().iter() {
                // An operation that began and ended between two checks is reported as ended.
                if self.operations.get(&operation.id) != Some(&ended(operation)) {
                    events.record(Kind::Operation {
                        id: operation.id,
                        operation_kind: operation.kind,
                        broker: operation.broker,
                        partition: operation.partition,
                        ended: ended(operation),
                    });
                }
            }
        }
        *self = now;
    }

    fn record_broker_changes(&self, now: &BTreeMap<i32, BrokerState>, events: &Events) {
        for (&broker, state) in now {
            // A new broker gets a separate event when it connects.
            let before = self.states.get(&broker).copied().unwrap_or_default();
            if before != *state {
                events.record(match state {
                    BrokerState::Active => Kind::Active { broker },
                    BrokerState::Draining => Kind::Draining { broker },
                    BrokerState::Decommissioning => Kind::Decommissioning { broker },
                });
            }
        }
        for &broker in self.states.keys().filter(|id| !now.contains_key(id)) {
            events.record(Kind::Removed { broker });
        }
    }
}
