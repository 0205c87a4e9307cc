//! Transaction coordinator tests with delayed, lost and duplicated messages.

use std::collections::BTreeMap;

use uuid::Uuid;

use super::api::{EndOfTransaction, State};
use super::*;

const NAME: &str = "billing";

struct World {
    machine: Transactions,
    now: Now,
    /// The simulated log.
    records: Vec<Vec<u8>>,
    responses: BTreeMap<Call, TransactionResponse>,
    endings: Vec<EndOfTransaction>,
    calls: Call,
}

impl World {
    fn new() -> World {
        let mut world = World {
            machine: Transactions::new(settings()),
            now: Now::default(),
            records: Vec::new(),
            responses: BTreeMap::new(),
            endings: Vec::new(),
            calls: 0,
        };
        world.machine.activate(world.now);
        world.pass(0);
        world
    }

    /// Fails over to a new coordinator, which replays the log.
    fn fail_over(&mut self) {
        self.machine = Transactions::new(settings());
        for record in &self.records {
            self.machine.replay(record).unwrap();
        }
        self.endings.clear();
        self.machine.activate(self.now);
        self.pass(0);
    }

    fn pass(&mut self, ms: u64) {
        self.now.mono_ms += ms;
        self.now.wall_ms += ms as i64;
        loop {
            self.machine.tick(self.now);
            let output = self.machine.take_output();
            self.records
                .extend(output.records.into_iter().map(|(record, _)| record));
            let mut ids = Vec::new();
            for effect in output.effects {
                match effect {
                    Effect::Respond { call, response } => {
                        assert!(
                            self.responses.insert(call, response).is_none(),
                            "answered twice"
                        );
                    }
                    Effect::End(ending) => self.endings.push(ending),
                    Effect::Decided { .. } | Effect::TimedOut(_) => {}
                    Effect::RequestIds(count) => ids.extend((0..count as i64).map(|n| {
                        self.calls += 1;
                        (self.calls as i64) * 1000 + n
                    })),
                }
            }
            if ids.is_empty() {
                return;
            }
            self.machine.input(self.now, Input::Ids(ids));
        }
    }

    fn begin(&mut self, make: impl FnOnce(Call) -> Input) -> Call {
        self.calls += 1;
        let call = self.calls;
        self.machine.input(self.now, make(call));
        self.pass(0);
        call
    }

    fn call(&mut self, make: impl FnOnce(Call) -> Input) -> Option<TransactionResponse> {
        let call = self.begin(make);
        self.responses.get(&call).cloned()
    }

    /// Acknowledges all pending markers.
    fn settle(&mut self) {
        for ending in std::mem::take(&mut self.endings) {
            let ended = Input::Ended {
                name: ending.name,
                number: ending.number,
                participants: ending.participants,
            };
            self.machine.input(self.now, ended);
            self.pass(0);
        }
    }

    fn init(&mut self, returning: Option<Identity>) -> Identity {
        let call = self.begin(|call| init(call, returning));
        self.settle();
        match &self.responses[&call] {
            TransactionResponse::Producer(producer) => *producer,
            other => panic!("{other:?}"),
        }
    }

    /// Takes over from an older version, which kept the epoch when a transaction timed out.
    fn time_out_without_epoch_bump(&mut self) {
        let mut id = self.machine.all[NAME].clone();
        id.end(id.producer, false, false);
        (id.ended_by, id.abort_unacknowledged) = (Some((id.producer, false)), true);
        self.records.push(record::state(NAME, &id));
        self.fail_over();
    }

    fn state(&mut self) -> State {
        let list = |listed| move |call| Input::List { call, listed };
        let Some(TransactionResponse::List(busy)) = self.call(list(ListFilter::Busy)) else {
            panic!("not a list");
        };
        match self.call(list(ListFilter::All)) {
            Some(TransactionResponse::List(views)) => {
                let (state, is_idle) = (views[0].state, views[0].state == State::Empty);
                assert_eq!(busy, if is_idle { Vec::new() } else { views });
                state
            }
            other => panic!("{other:?}"),
        }
    }
}

fn settings() -> Arc<Settings> {
    Arc::new(Settings::new(900_000, 7 * 86_400_000))
}

fn init(call: Call, returning: Option<Identity>) -> Input {
    Input::Init {
        call,
        name: NAME.into(),
        timeout_ms: 10_000,
        returning,
        is_admitted: false,
        lowest_id: 0,
    }
}

fn add(call: Call, producer: Identity, partition: i32) -> Input {
    Input::Add {
        call,
        name: NAME.into(),
        producer,
        participants: vec![participant(partition)],
    }
}

fn register(call: Call, producer: Identity, partition: i32, begins: bool) -> Input {
    Input::Register {
        call,
        name: NAME.into(),
        producer,
        participants: vec![participant(partition)],
        may_add: begins,
    }
}

fn end(call: Call, producer: Identity, commits: bool, raises: bool) -> Input {
    Input::End {
        call,
        name: NAME.into(),
        producer,
        commits,
        bumps_epoch: raises,
        waits: true,
    }
}

fn participant(partition: i32) -> Participant {
    Participant::Records(Uuid::from_u128(7), partition)
}

const fn rejected(reason: TransactionRejection) -> Option<TransactionResponse> {
    Some(TransactionResponse::Rejected(reason))
}

#[test]
fn end_responds_after_all_markers_are_written() {
    let mut world = World::new();
    let producer = world.init(None);
    assert_eq!(
        world.call(|call| register(call, producer, 0, false)),
        rejected(TransactionRejection::NotRegistered)
    );
    assert_eq!(
        world.call(|call| add(call, producer, 0)),
        Some(TransactionResponse::Number(1))
    );
    assert_eq!(
        world.call(|call| add(call, producer, 1)),
        Some(TransactionResponse::Number(1))
    );
    assert_eq!(
        world.call(|call| register(call, producer, 1, false)),
        Some(TransactionResponse::Number(1))
    );
    let commit = world.begin(|call| end(call, producer, true, false));
    assert_eq!(world.responses.get(&commit), None);
    // The next request waits for the transaction to end.
    let next = world.begin(|call| add(call, producer, 0));
    assert_eq!(
        world.endings[0].participants,
        [participant(0), participant(1)]
    );
    world.settle();
    assert_eq!(
        world.responses[&commit],
        TransactionResponse::Producer(producer)
    );
    assert_eq!(world.responses[&next], TransactionResponse::Number(2));
}

#[test]
fn a_non_waiting_end_responds_immediately_and_the_next_transaction_waits() {
    for raises in [false, true] {
        let mut world = World::new();
        let producer = world.init(None);
        world.call(|call| add(call, producer, 0));
        let response = world.call(|call| Input::End {
            call,
            name: NAME.into(),
            producer,
            commits: true,
            bumps_epoch: raises,
            waits: false,
        });
        let epoch = producer.epoch + i16::from(raises);
        let producer = Identity { epoch, ..producer };
        assert_eq!(response, Some(TransactionResponse::Producer(producer)));
        world.fail_over();
        assert_eq!(world.state(), State::Committing);
        let next = world.begin(|call| add(call, producer, 0));
        assert_eq!(world.responses.get(&next), None);
        world.settle();
        assert_eq!(world.responses[&next], TransactionResponse::Number(2));
    }
}

#[test]
fn whatever_was_decided_is_finished_by_the_next_coordinator() {
    let mut world = World::new();
    let producer = world.init(None);
    world.call(|call| add(call, producer, 3));
    world.fail_over();
    assert_eq!(
        world.call(|call| register(call, producer, 3, false)),
        Some(TransactionResponse::Number(1))
    );
    world.begin(|call| end(call, producer, true, false));
    world.fail_over();
    assert_eq!(world.state(), State::Committing);
    assert!(world.endings[0].commits && world.endings[0].participants == [participant(3)]);
    world.settle();
    assert_eq!(world.state(), State::Empty);
    // The client retries; the opposite outcome is rejected.
    assert_eq!(
        world.call(|call| end(call, producer, true, false)),
        Some(TransactionResponse::Producer(producer))
    );
    assert_eq!(
        world.call(|call| end(call, producer, false, false)),
        rejected(TransactionRejection::InvalidState)
    );
}

#[test]
fn new_producer_aborts_the_transaction_and_fences_the_old_one() {
    let mut world = World::new();
    for raises in [false, true] {
        let first = world.init(None);
        world.call(|call| match raises {
            true => register(call, first, 0, true),
            false => add(call, first, 0),
        });
        let second = world.begin(|call| init(call, None));
        assert!(!world.endings[0].commits);
        assert!(world.endings[0].producer.epoch > first.epoch);
        let fenced_as = world.endings[0].producer;
        world.settle();
        let TransactionResponse::Producer(second) = world.responses[&second] else {
            panic!("no producer");
        };
        assert!(
            second.epoch > fenced_as.epoch,
            "the first one's retry must not get it"
        );
        for commits in [true, false] {
            assert_eq!(
                world.call(|call| end(call, first, commits, raises)),
                rejected(TransactionRejection::Fenced)
            );
        }
        assert_eq!(
            world.call(|call| add(call, first, 0)),
            rejected(TransactionRejection::Fenced)
        );
        assert_eq!(
            world.call(|call| init(call, Some(first))),
            rejected(TransactionRejection::Fenced)
        );
    }
}

/// The producer left a transaction open, and the coordinator crashes while aborting it.
#[test]
fn a_producer_that_returns_is_not_fenced_by_its_own_call() {
    let mut world = World::new();
    let old = world.init(None);
    world.call(|call| register(call, old, 0, true));
    assert_eq!(world.call(|call| init(call, Some(old))), None);
    world.fail_over();
    let new = world.init(Some(old));
    assert_eq!(new.id, old.id);
    assert!(new.epoch > old.epoch);
    // A new producer fences the original producer.
    world.init(None);
    let refused_again = world.call(|call| init(call, Some(new)));
    assert_eq!(refused_again, rejected(TransactionRejection::Fenced));
}

#[test]
fn transaction_is_listed_until_all_markers_are_written() {
    let mut world = World::new();
    world.pass(7);
    let producer = world.init(None);
    assert_eq!(world.machine.busy(), (0, None));
    let started = world.now.wall_ms;
    world.call(|call| add(call, producer, 0));
    world.pass(100);
    world.begin(|call| end(call, producer, true, false));
    let part = participant(0);
    let lookup = |call, producer: i64| Input::Owner {
        call,
        producer,
        participant: part,
    };
    for _ in 0..2 {
        assert_eq!(world.machine.busy(), (1, Some(started)));
        let owner = |known| Some(TransactionResponse::Owner(known));
        let known = world.call(|call| lookup(call, producer.id));
        assert_eq!(known, owner(Some(NAME.into())));
        let unknown = world.call(|call| lookup(call, producer.id + 1));
        assert_eq!(unknown, owner(None));
        world.fail_over();
    }
    world.settle();
    assert_eq!(world.machine.busy(), (0, None));
    let nobody = world.call(|call| lookup(call, producer.id));
    assert_eq!(nobody, Some(TransactionResponse::Owner(None)));
}

#[test]
fn producer_can_only_abort_after_a_timeout() {
    let mut world = World::new();
    let old = world.init(None);
    world.call(|call| add(call, old, 0));
    world.time_out_without_epoch_bump();
    assert_eq!(world.state(), State::Aborting);
    world.settle();
    world.fail_over();
    // The new coordinator may not know that all participants received the markers, and resends
    // them.
    world.settle();
    assert_eq!(
        world.call(|call| add(call, old, 0)),
        rejected(TransactionRejection::TimedOut)
    );
    assert_eq!(
        world.call(|call| end(call, old, true, false)),
        rejected(TransactionRejection::TimedOut)
    );
    assert_eq!(
        world.call(|call| end(call, old, false, false)),
        Some(TransactionResponse::Producer(old))
    );
    assert_eq!(
        world.call(|call| add(call, old, 0)),
        Some(TransactionResponse::Number(2))
    );
    world.call(|call| end(call, old, false, false));
    world.settle();
    // A newer client is fenced by its epoch, and may also abort.
    let new = world.init(None);
    world.call(|call| register(call, new, 0, true));
    world.pass(10_000);
    world.settle();
    assert_eq!(
        world.call(|call| end(call, new, true, true)),
        rejected(TransactionRejection::TimedOut)
    );
    let next = Identity {
        epoch: new.epoch + 1,
        ..new
    };
    assert_eq!(
        world.call(|call| end(call, new, false, true)),
        Some(TransactionResponse::Producer(next))
    );
}

#[test]
fn wait_for_a_leaderless_partition_is_bounded() {
    let mut world = World::new();
    let producer = world.init(None);
    world.call(|call| add(call, producer, 0));
    let commit = world.begin(|call| end(call, producer, true, false));
    let next = world.begin(|call| add(call, producer, 0));
    let another = world.begin(|call| init(call, None));
    world.pass(WAIT_MS);
    assert_eq!(
        world.responses[&commit],
        TransactionResponse::Producer(producer),
        "it is decided"
    );
    assert_eq!(
        Some(world.responses[&next].clone()),
        rejected(TransactionRejection::Concurrent)
    );
    assert_eq!(
        Some(world.responses[&another].clone()),
        rejected(TransactionRejection::Concurrent)
    );
    world.settle();
    assert_eq!(world.state(), State::Empty);
}

#[test]
fn a_repeated_init_gives_the_same_identity() {
    let mut world = World::new();
    let first = world.init(None);
    let second = world.init(Some(first));
    assert_eq!(second.epoch, first.epoch + 1);
    world.fail_over();
    assert_eq!(world.init(Some(first)), second);
    assert_eq!(world.init(Some(second)).epoch, second.epoch + 1);
    assert_eq!(
        world.call(|call| init(call, Some(first))),
        rejected(TransactionRejection::Fenced)
    );
}

#[test]
fn exhausted_epochs_allocate_a_new_id() {
    let mut world = World::new();
    let mut producer = world.init(None);
    let id = producer.id;
    while producer.id == id {
        let before = producer;
        world.call(|call| register(call, producer, 0, true));
        let commit = world.begin(|call| end(call, producer, true, true));
        assert!(world.endings[0].producer > producer && world.endings[0].producer.id == id);
        world.settle();
        let TransactionResponse::Producer(next) = world.responses[&commit] else {
            panic!("no producer");
        };
        // A retry also works after the ID changed.
        assert_eq!(
            world.call(|call| end(call, before, true, true)),
            Some(TransactionResponse::Producer(next))
        );
        producer = next;
    }
    assert_eq!(producer.epoch, 0);
    // Partitions track transaction numbers per producer ID.
    assert_eq!(
        world.call(|call| register(call, producer, 0, true)),
        Some(TransactionResponse::Number(1))
    );
}

#[test]
fn a_producer_that_a_restore_has_fenced_restarts_with_a_new_id() {
    let mut world = World::new();
    let old = world.init(None);
    world.call(|call| add(call, old, 0));
    let lowest_id = world.machine.id_pool.iter().max().unwrap() + 1;
    let call = world.begin(|call| Input::Init {
        call,
        name: NAME.into(),
        timeout_ms: 10_000,
        returning: None,
        is_admitted: false,
        lowest_id,
    });
    world.settle();
    let response = &world.responses[&call];
    assert!(matches!(response, TransactionResponse::Producer(new) if new.id >= lowest_id));
}

#[test]
fn exhausted_transaction_numbers_allocate_a_new_id() {
    let mut world = World::new();
    let producer = world.init(None);
    world.machine.all.get_mut(NAME).unwrap().number = i32::MAX;
    assert_eq!(
        world.call(|call| add(call, producer, 0)),
        rejected(TransactionRejection::Fenced)
    );
    let next = world.init(Some(producer));
    assert_ne!(next.id, producer.id);
    world.fail_over();
    assert_eq!(
        world.call(|call| add(call, next, 0)),
        Some(TransactionResponse::Number(1))
    );
}

#[test]
fn a_transaction_can_be_ended_once_there_are_ids_again() {
    let mut world = World::new();
    let mut last = world.init(None);
    last.epoch = i16::MAX - 1;
    world.machine.all.get_mut(NAME).unwrap().producer = last;
    world.call(|call| register(call, last, 0, true));
    world.machine.id_pool.clear();
    assert_eq!(
        world.call(|call| end(call, last, true, true)),
        rejected(TransactionRejection::Concurrent)
    );
    assert_eq!(world.call(|call| end(call, last, true, true)), None);
    world.settle();
    assert_eq!(world.state(), State::Empty);
}

#[test]
fn producer_continues_after_an_early_abort_response() {
    let mut world = World::new();
    let producer = world.init(None);
    world.call(|call| add(call, producer, 0));
    world.time_out_without_epoch_bump();
    let abort = world.begin(|call| end(call, producer, false, false));
    world.pass(WAIT_MS);
    assert_eq!(
        world.responses[&abort],
        TransactionResponse::Producer(producer)
    );
    world.fail_over();
    world.settle();
    assert_eq!(
        world.call(|call| add(call, producer, 0)),
        Some(TransactionResponse::Number(2))
    );
}

#[test]
fn ended_transactions_leave_no_deadlines() {
    let mut world = World::new();
    let producer = world.init(None);
    for _ in 0..100 {
        world.call(|call| add(call, producer, 0));
        world.begin(|call| end(call, producer, true, false));
        world.settle();
        world.pass(WAIT_MS);
    }
    assert!(world.machine.deadlines.len() < 3);
}

#[test]
fn only_unused_ids_expire() {
    let mut world = World::new();
    let producer = world.init(None);
    world.call(|call| add(call, producer, 0));
    world.now.wall_ms += 8 * 86_400_000;
    world.now.ages.now_ms = world.now.wall_ms;
    world.machine.reset_timeouts(world.now);
    world.machine.sweep(world.now);
    assert_eq!(world.machine.count(), 1);
    world.begin(|call| end(call, producer, true, false));
    world.settle();
    world.now.wall_ms += 8 * 86_400_000;
    world.now.ages.now_ms = world.now.wall_ms;
    world.machine.sweep(world.now);
    world.pass(0);
    assert_eq!(world.machine.count(), 0);
    world.fail_over();
    assert_eq!(world.machine.count(), 0);
}

#[test]
fn records_that_make_no_sense_change_nothing() {
    let mut machine = Transactions::new(settings());
    assert!(machine.replay(b"no record").is_err());
    assert!(
        machine
            .replay(&record::added(NAME, &[participant(0)]))
            .is_err()
    );
    assert!(machine.replay(&record::expired(NAME)).is_err());
    assert_eq!(machine.count(), 0);
}

/// Existing logs must always remain readable.
#[test]
fn the_encoding_of_records_stays() {
    let mut entry = super::id::TransactionalId::new(
        Identity {
            id: 1 << 40,
            epoch: 3,
        },
        60_000,
    );
    entry.number = 300;
    entry.phase = super::id::Phase::Ending;
    entry.participants = [
        Participant::Records(Uuid::from_u128(7), 4),
        Participant::Offsets(2),
    ]
    .into();
    entry.ends_as = (
        Identity {
            id: 1 << 40,
            epoch: 4,
        },
        true,
    );
    entry.used_at_ms = 1_000;
    let parts = [Participant::Records(Uuid::from_u128(8), 5)];
    let records = [
        super::record::state(NAME, &entry),
        super::record::added(NAME, &parts),
        super::record::expired(NAME),
    ];
    let hex = records.map(|entry| {
        entry
            .iter()
            .map(|byte| format!("{byte:02x}"))
            .collect::<String>()
    });
    let golden = [
        "0a0762696c6c696e6712400803120908808080808020100318ac0220e0d4032a1a0a140a10000000000000000000000000\
        0000000710040a0210023209088080808080201004380160e807",
        "0a0762696c6c696e671a160a140a10000000000000000000000000000000081005",
        "0a0762696c6c696e672200",
    ];
    assert_eq!(hex, golden);
}

#[test]
fn transaction_at_the_participant_limit_rejects_more_and_can_end() {
    let mut world = World::new();
    let producer = world.init(None);
    let max = PARTICIPANTS_MAX as i32;
    let added = world.call(|call| Input::Add {
        call,
        name: NAME.into(),
        producer,
        participants: (0..max).map(participant).collect(),
    });
    assert_eq!(added, Some(TransactionResponse::Number(1)));
    let one_more = world.call(|call| add(call, producer, max));
    assert_eq!(
        one_more,
        rejected(TransactionRejection::TooManyParticipants)
    );
    world.fail_over();
    let commit = world.begin(|call| end(call, producer, true, false));
    assert_eq!(world.endings[0].participants.len(), PARTICIPANTS_MAX);
    world.settle();
    assert_eq!(
        world.responses[&commit],
        TransactionResponse::Producer(producer)
    );
}

#[test]
fn transactions_that_time_out_together_are_aborted_over_several_ticks() {
    let mut world = World::new();
    for number in 0..=DUE_MAX {
        let name: Arc<str> = number.to_string().into();
        let begun = world.call(|call| Input::Init {
            call,
            name: Arc::clone(&name),
            timeout_ms: 10_000,
            returning: None,
            is_admitted: false,
            lowest_id: 0,
        });
        let Some(TransactionResponse::Producer(producer)) = begun else {
            panic!("{begun:?}");
        };
        world.begin(|call| Input::Add {
            call,
            name,
            producer,
            participants: vec![participant(0)],
        });
    }
    world.pass(10_000);
    assert_eq!(world.endings.len(), DUE_MAX);
    assert!(world.machine.deadline_ms() <= world.now.mono_ms);
    world.pass(0);
    assert_eq!(world.endings.len(), DUE_MAX + 1);
}

#[test]
fn failovers_and_stalls_do_not_restart_the_timeout() {
    let mut world = World::new();
    world.pass(1);
    let producer = world.init(None);
    world.call(|call| add(call, producer, 0));
    world.pass(4_000);
    world.fail_over();
    world.pass(4_000);
    world.machine.reset_timeouts(world.now);
    world.pass(1_999);
    assert_eq!(world.state(), State::Open);
    world.pass(1);
    assert_eq!(world.state(), State::Aborting);
    assert!(world.endings[0].producer.epoch > producer.epoch);
}

#[test]
fn a_restored_timeout_is_bounded_whatever_the_clock_shows() {
    for (jump_ms, remaining_ms) in [(3_600_000, id::GRACE_MS), (-3_600_000, 10_000)] {
        let mut world = World::new();
        let producer = world.init(None);
        world.call(|call| add(call, producer, 0));
        world.now.wall_ms += jump_ms;
        world.fail_over();
        world.pass(remaining_ms - 1);
        assert_eq!(world.state(), State::Open);
        world.pass(1);
        assert_eq!(world.state(), State::Aborting);
    }
}
