//! Unclean metadata recovery, including its atomicity under power loss.

use timberline_replication::metadata::group::{bootstrap_group, metadata_spec};
use timberline_replication::partition::metadata_node;
use timberline_storage::disk::FaultDisk;
use timberline_storage::{HardState, LogConfig};

use super::*;

const DIR: &str = "/data";

fn disk_of(disk: &FaultDisk) -> Arc<dyn Disk> {
    Arc::new(disk.clone())
}

fn settle(store: &Store) {
    loop {
        let work = store.begin_group_commit(false);
        if work.is_empty() {
            return;
        }
        for direct in work.direct {
            store.run_direct(&direct).unwrap();
            store.finish_direct(direct);
        }
        if let Some(group_commit) = work.group_commit {
            store.run_group_commit(&group_commit).unwrap();
            store.finish_group_commit(group_commit);
        }
    }
}

fn directory(id: i32) -> Uuid {
    Uuid::from_u128(id as u128)
}

/// The data directory of broker 1 of 3. Its metadata log is in term 3, and the last entry is not
/// known to be committed.
fn written() -> FaultDisk {
    let disk = FaultDisk::new(1);
    let options = StoreOptions {
        directory_id: Some(directory(1)),
        ..StoreOptions::default()
    };
    let store = Store::open(disk_of(&disk), Path::new(DIR), options)
        .unwrap()
        .store;
    let config = LogConfig::default();
    let log = store.create_replica(metadata_spec(), config).unwrap();
    let voters = (1..=3).map(|id| Member {
        node: metadata_node(directory(id)),
        broker: id,
    });
    bootstrap_group(&log, voters.collect(), 0).unwrap();
    let mut commands = vec![Command::FoundCluster(pb::FoundCluster {
        cluster_id: "c".into(),
        ..Default::default()
    })];
    commands.extend((1..=4).map(|id| {
        Command::RegisterBroker(pb::RegisterBroker {
            broker_id: id,
            rack: format!("r{id}"),
            directory_id: id_bytes(directory(id)),
            ..Default::default()
        })
    }));
    let replica = |id: u64, broker: i32| pb::Replica {
        replica_id: id,
        broker_id: broker,
        lost: false,
    };
    let partitions = [[1, 2, 3], [2, 3, 4], [1, 4, 2]];
    let partitions = (0..)
        .zip(partitions)
        .map(|(number, brokers)| pb::Partition {
            partition: number,
            replicas: (0..)
                .zip(brokers)
                .map(|(at, broker)| replica(number as u64 * 3 + at + 1, broker))
                .collect(),
            ..Default::default()
        });
    commands.push(Command::CreateTopic(pb::CreateTopic {
        name: "t".into(),
        topic_id: id_bytes(Uuid::from_u128(7)),
        partitions: partitions.collect(),
        replication_factor: 3,
        ..Default::default()
    }));
    for command in commands {
        let command = pb::MetadataCommand {
            command: Some(command),
            request_id: String::new(),
        };
        let payload = command.encode_to_vec().into();
        log.append(3, EntryKind::Command, payload, 5).unwrap();
    }
    settle(&store);
    let commit = log.last_index() - 1;
    log.commit_to(commit);
    log.set_hard_state(HardState {
        term: 4,
        vote: 9,
        commit,
    });
    settle(&store);
    drop((log, store));
    disk
}

fn inspect_test_disk(disk: &FaultDisk) -> MetadataReplica {
    inspect(disk_of(disk), Path::new(DIR)).unwrap()
}

fn recover(disk: &FaultDisk, lost: &[i32]) -> Result<Recovered, Error> {
    force_recover(disk_of(disk), Path::new(DIR), lost, false)
}

/// The replica IDs of the metadata voters, and the hard state.
fn voters(disk: &FaultDisk) -> (Vec<u64>, HardState) {
    let opened = OpenDirectory::new(disk_of(disk), Path::new(DIR)).unwrap();
    let voters = opened.membership.voters.iter().map(|entry| entry.node);
    (voters.collect(), opened.log.hard_state())
}

#[test]
fn a_directory_is_inspected_and_recovered() {
    let disk = written();
    let before = inspect_test_disk(&disk);
    assert_eq!((before.broker_id, before.generation), (Some(1), 0));
    assert_eq!((before.last_index, before.commit_index), (7, 6));
    assert_eq!((before.last_term, before.term), (3, 4));
    assert_eq!((before.topics, before.partitions), (1, 3));
    let voting: Vec<i32> = before
        .brokers
        .iter()
        .filter(|entry| entry.votes)
        .map(|entry| entry.id)
        .collect();
    assert_eq!(voting, [1, 2, 3]);
    // Neither inspection nor a dry run writes anything.
    let tried = force_recover(disk_of(&disk), Path::new(DIR), &[2, 3], true).unwrap();
    assert_eq!(inspect_test_disk(&disk), before);
    let done = recover(&disk, &[3, 2]).unwrap();
    assert_eq!(done, tried);
    assert_eq!((&done.lost[..], &done.others[..]), (&[2, 3][..], &[4][..]));
    assert_eq!((done.generation, done.term), (1, 4 + (1 << 20)));
    // Partitions 0 and 1 have one of three replicas left; partition 2 has two.
    assert_eq!(
        (done.partitions_without_majority, done.partitions_gone),
        (2, 0)
    );
    disk.power_loss();
    let after = inspect_test_disk(&disk);
    assert_eq!((after.last_index, after.commit_index), (9, 9));
    assert_eq!((after.generation, after.last_term), (1, done.term));
    let (voters, hard) = voters(&disk);
    assert_eq!(voters, [metadata_node_of(directory(1), 1)]);
    assert_ne!(voters, [metadata_node(directory(1))]);
    assert_eq!((hard.term, hard.vote, hard.commit), (done.term, 0, 9));
    // The broker is now the only voter, so there is no lost majority to recover from.
    let again = recover(&disk, &[4]);
    std::assert_matches!(again, Err(Error::Refused(_)));
}

#[test]
fn unnecessary_recovery_is_rejected() {
    let disk = written();
    let before = inspect_test_disk(&disk);
    for lost in [&[][..], &[2], &[4], &[1, 2], &[2, 3, 9]] {
        let rejected = recover(&disk, lost);
        assert!(
            matches!(rejected, Err(Error::Refused(_))),
            "{lost:?}: {rejected:?}"
        );
    }
    assert_eq!(inspect_test_disk(&disk), before);
    // A running broker holds the directory lock.
    let store = Store::open(disk_of(&disk), Path::new(DIR), StoreOptions::default());
    let running = store.unwrap();
    let rejected = recover(&disk, &[2, 3]);
    std::assert_matches!(
        &rejected,
        Err(Error::Storage(timberline_storage::Error::Locked { .. }))
    );
    drop(running);
    // Inspection does not create a data directory.
    let empty = FaultDisk::new(5);
    let rejected = inspect(disk_of(&empty), Path::new("/elsewhere"));
    std::assert_matches!(rejected, Err(Error::Metadata(_)));
    assert!(disk_of(&empty).list(Path::new("/elsewhere")).is_err());
}

#[test]
#[ignore = "slow"]
fn recovery_is_atomic_under_power_loss() {
    let whole = written();
    let before = inspect_test_disk(&whole);
    let (mut nothing, mut all) = (0, 0);
    for point in (0..).step_by(7) {
        let disk = whole.fork(point);
        disk.crash_after(point);
        let done = recover(&disk, &[2, 3]);
        let crashed = disk.crashed();
        assert!(done.is_ok() || crashed, "{done:?}");
        disk.power_loss();
        let after = inspect_test_disk(&disk);
        match after.generation {
            0 => {
                nothing += 1;
                assert!(done.is_err(), "told to be done at {point}");
                let facts =
                    |entry: &MetadataReplica| (entry.last_index, entry.last_term, entry.chain);
                assert_eq!(facts(&after), facts(&before), "at {point}");
                assert_eq!(voters(&disk).0.len(), 3);
                recover(&disk, &[2, 3]).unwrap();
                assert_eq!(inspect_test_disk(&disk).generation, 1);
            }
            _ => {
                all += 1;
                assert_eq!((after.generation, after.last_index), (1, 9), "at {point}");
                let (voters, hard) = voters(&disk);
                assert_eq!(voters, [metadata_node_of(directory(1), 1)]);
                assert_eq!(after.commit_index, 9, "at {point}");
                assert_eq!((hard.term, hard.commit), (after.last_term, 9));
            }
        }
        if !crashed {
            break;
        }
    }
    assert!(
        nothing > 0 && all > 1,
        "{nothing} times nothing, {all} times all"
    );
}
