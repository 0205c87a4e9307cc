//! Derives events from changes to operations and broker states in the metadata.

use std::collections::BTreeMap;

use uuid::Uuid;

use super::{Events, Kind};
use timberline_state::metadata::table::{BrokerState, Operation, OperationResult, Table};

/// The state of the cluster metadata at the last check. The state at startup produces no events.
#[derive(Default)]
pub(crate) struct Followed {
    states: BTreeMap<i32, BrokerState>,
    /// The result of each operation, or `None` if it has not ended. Bounded by the number of
    /// operations in the cluster metadata.
    operations: BTreeMap<Uuid, Option<OperationResult>>,
}

fn ended(operation: &Operation) -> Option<OperationResult> {
    operation.ended.as_ref().map(|ended| ended.result)
}

impl Followed {
    /// Captures the state against which later metadata is compared.
    pub(crate) fn of(table: &Table) -> Followed {
        let brokers = table.brokers().iter();
        let operations = table.operations().iter();
        Followed {
            states: brokers.map(|(id, broker)| (*id, broker.state)).collect(),
            operations: operations.map(|one| (one.id, ended(one))).collect(),
        }
    }

    /// Records events for the changes since the last check.
    pub(crate) fn record_changes(&mut self, table: &Table, events: &Events) {
        let now = Followed::of(table);
        if now.states != self.states {
            self.record_broker_changes(&now.states, events);
        }
        if now.operations != self.operations {
            for one in table.operations().iter() {
                // An operation that began and ended between two checks is reported as ended.
                if self.operations.get(&one.id) != Some(&ended(one)) {
                    events.record(Kind::Operation {
                        id: one.id,
                        what: one.kind,
                        broker: one.broker,
                        partition: one.partition,
                        ended: ended(one),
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
