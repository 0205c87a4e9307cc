//! Cases that take minutes with real clients, mostly near misses. `tests/kafka/explain` creates
//! each cause for real.

use std::sync::Arc;

use timberline_base::activity::Progress;
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::internal::{FetchActivity, OpenTransaction};
use timberline_replication::positions::Position;
use timberline_state::groups::core::events::MembershipEvent;
use timberline_state::groups::subscription::Subscription;

use super::*;

fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

/// A stable group whose only member has been at offset 100 of 200 for `stalled` seconds.
fn group(stalled: u64) -> Evidence {
    let mut evidence = Evidence::new("g", seconds(12), Instant::now() + seconds(10_000));
    evidence.phase = GroupPhase::Stable;
    evidence.members.push(MemberView {
        wait: None,
        id: "owner".into(),
        instance: None,
        client_id: "app".into(),
        address: "".into(),
        rack: "".into(),
        epoch: 1,
        subscription: Arc::new(Subscription {
            topics: vec!["t".into()],
            pattern: None,
        }),
        held: Default::default(),
        target: Default::default(),
        connected: true,
        silent_ms: 0,
        session_ms: 45_000,
        classic: None,
    });
    evidence.partitions.push(PartitionEvidence {
        topic: "t".to_owned(),
        owner: Some(0),
        is_subscribed: true,
        fetches: vec![FetchActivity {
            next_offset: 150,
            ..FetchActivity::default()
        }],
        committed: Some(100),
        unchanged_for: Some(seconds(stalled)),
        position: Position {
            end: 200,
            next_record: 100,
            unread: 100,
            age_ms: Some(1000 * stalled as i64),
            ..Position::default()
        },
        ..PartitionEvidence::default()
    });
    evidence
}

fn add_events(evidence: &mut Evidence, member: &str, ages: &[u64], changes: &[Change]) {
    for age in ages {
        evidence.events.extend(changes.iter().map(|&change| Event {
            at: evidence.now - seconds(*age),
            membership: MembershipEvent {
                group: "g".into(),
                member: member.into(),
                client_id: "app".into(),
                address: "".into(),
                change,
                topics: Vec::new(),
            },
            reason: None,
        }));
    }
}

/// Restarts the owner three times. Its second process had fetched from each partition.
fn add_crashes(evidence: &mut Evidence, changes: &[Change]) {
    add_events(evidence, "owner", &[800, 500, 200], changes);
    for partition in &mut evidence.partitions {
        partition.fetches[0].idle_ms = 600_000;
    }
}

fn causes(evidence: &Evidence) -> Vec<Cause> {
    evidence.causes().into_keys().collect()
}

const RESTART: &[Change] = &[Change::SessionExpired, Change::Joined];

#[test]
fn infrequent_commits_are_not_a_stall() {
    for (stalled, expected) in [(29, vec![]), (50, vec![Cause::StalledMember(0)])] {
        let mut evidence = group(stalled);
        let last = evidence.now - seconds(stalled);
        evidence.partitions[0].progress = Some(
            Progress::new(last - seconds(60), 0)
                .observe(last - seconds(30), 50)
                .observe(last, 100),
        );
        assert_eq!(causes(&evidence), expected);
    }
}

#[test]
fn scaling_and_past_restarts_are_not_repeated_rebalances() {
    let mut evidence = group(1);
    add_events(&mut evidence, "other", &[900, 890, 880, 870], RESTART);
    add_events(
        &mut evidence,
        "other",
        &[50, 40, 30, 20],
        &[Change::Joined, Change::Rejoined],
    );
    add_events(&mut evidence, "other", &[9, 8, 7, 6], &[Change::Left]);
    assert_eq!(causes(&evidence), []);
}

#[test]
fn a_slow_crash_loop_is_blamed_only_on_the_member_that_restarts() {
    let mut evidence = group(1000);
    add_crashes(&mut evidence, RESTART);
    assert_eq!(causes(&evidence), [Cause::CrashLoop]);
    let mut evidence = group(1000);
    add_events(&mut evidence, "other", &[800, 500, 200], RESTART);
    assert_eq!(
        causes(&evidence),
        [Cause::Rebalances, Cause::StalledMember(0)]
    );
}

#[test]
fn a_rolling_restart_is_not_a_problem() {
    let mut evidence = group(1);
    for age in [40, 30, 20, 10] {
        add_events(
            &mut evidence,
            &format!("old-{age}"),
            &[age],
            &[Change::Left],
        );
        add_events(
            &mut evidence,
            &format!("new-{age}"),
            &[age],
            &[Change::Joined],
        );
    }
    assert_eq!(causes(&evidence), []);
}

#[test]
fn a_rolling_restart_is_not_a_crash_loop() {
    let mut evidence = group(1000);
    evidence.partitions[0].position.unread = 1;
    for (old, new, age) in [("first", "other", 40), ("second", "owner", 30)] {
        add_events(&mut evidence, old, &[age], &[Change::Left]);
        add_events(&mut evidence, new, &[age], &[Change::Joined]);
    }
    assert_eq!(causes(&evidence), [Cause::Unknown]);
}

#[test]
fn a_member_is_not_blamed_for_what_an_earlier_one_fetched() {
    let mut evidence = group(1000);
    evidence.partitions[0].fetches[0].idle_ms = 100_000;
    add_events(&mut evidence, "owner", &[50], &[Change::Joined]);
    assert_eq!(causes(&evidence), [Cause::Unknown]);
}

#[test]
fn a_partition_is_not_hot_because_another_one_was_idle_before() {
    let mut evidence = group(15);
    let ago = |age| evidence.now - seconds(age);
    let other = PartitionEvidence {
        topic: "t".to_owned(),
        number: 1,
        unchanged_for: Some(seconds(14)),
        progress: Some(Progress::new(ago(30), 0).observe(ago(14), 100)),
        position: Position {
            end: 100,
            ..Position::default()
        },
        ..PartitionEvidence::default()
    };
    evidence.partitions.push(other);
    assert!(!evidence.is_hot(&evidence.partitions[0]));
    evidence.partitions[0].position.unread = 300;
    assert!(evidence.is_hot(&evidence.partitions[0]));
    evidence.partitions[1].error = Some(ApiError::new(Reason::NoLeader, ""));
    assert!(!evidence.is_hot(&evidence.partitions[0]));
    evidence.partitions[1].error = None;
    evidence.partitions[0].has_unread_siblings = true;
    assert!(!evidence.is_hot(&evidence.partitions[0]));
}

#[test]
fn there_is_no_forecast_without_a_measured_rate_of_writes() {
    for write_rate in [None, Some(0.0)] {
        let mut evidence = group(100);
        let progress =
            Progress::new(evidence.now - seconds(11), 0).observe(evidence.now - seconds(1), 100);
        let partition = &mut evidence.partitions[0];
        (partition.progress, partition.unchanged_for) = (Some(progress), Some(seconds(1)));
        partition.fetches[0].write_rate = write_rate;
        let finding = diagnose(&evidence).findings.remove(0);
        assert_eq!(finding.catch_up_ms, write_rate.map(|_| 10_000));
        assert!(!finding.summary.contains("does not shrink"));
    }
}

#[test]
fn a_consumer_that_keeps_going_back_makes_no_progress() {
    for (offsets, expected) in [
        (&[100, 90, 100][..], Cause::SlowConsumers),
        (&[100, 90, 100, 90, 100], Cause::Unknown),
        (&[99, 90, 99, 90, 100], Cause::SlowConsumers),
    ] {
        let mut evidence = group(100);
        let mut progress = Progress::new(evidence.now - seconds(20), 0);
        for (index, offset) in offsets.iter().enumerate() {
            let age = seconds(2 * (offsets.len() - index) as u64);
            progress = progress.observe(evidence.now - age, *offset);
        }
        let partition = &mut evidence.partitions[0];
        (partition.progress, partition.unchanged_for) = (Some(progress), Some(seconds(2)));
        assert_eq!(causes(&evidence), [expected]);
    }
}

#[test]
fn a_quota_also_delays_a_client_that_is_no_member() {
    for (idle_ms, expected) in [(1_000, Cause::Quota), (60_000, Cause::NoMembers)] {
        let mut evidence = group(100);
        (evidence.members, evidence.phase) = (Vec::new(), GroupPhase::Empty);
        evidence.activity.throttles.push(String::new());
        let partition = &mut evidence.partitions[0];
        (partition.owner, partition.fetches[0].is_throttled) = (None, Some(true));
        partition.fetches[0].idle_ms = idle_ms;
        assert_eq!(causes(&evidence), [expected]);
    }
}

#[test]
fn a_partition_is_not_hot_because_another_one_read_its_backlog_at_once() {
    let mut evidence = group(20);
    let ago = |age| evidence.now - seconds(age);
    let other = PartitionEvidence {
        topic: "t".to_owned(),
        number: 1,
        unchanged_for: Some(seconds(1)),
        progress: Some(Progress::new(ago(12), 190).observe(ago(1), 200)),
        position: Position {
            end: 200,
            ..Position::default()
        },
        ..PartitionEvidence::default()
    };
    evidence.partitions.push(other);
    assert!(!evidence.is_hot(&evidence.partitions[0]));
    evidence.partitions[1].position.log_start = 200;
    assert!(!evidence.is_hot(&evidence.partitions[0]));
}

#[test]
fn a_partition_is_not_hot_because_another_one_has_slowed_down() {
    let mut evidence = group(70);
    let ago = |age| evidence.now - seconds(age);
    let mut other = group(0).partitions.remove(0);
    other.number = 1;
    let progress = [(69, 190), (30, 195), (14, 200)].into_iter();
    other.progress = Some(
        progress.fold(Progress::new(ago(80), 0), |at, (age, offset)| {
            at.observe(ago(age), offset)
        }),
    );
    (other.committed, other.position.unread, other.unchanged_for) =
        (Some(200), 0, Some(seconds(14)));
    evidence.partitions.push(other);
    for (rate, is_hot) in [(0.0, false), (0.1, false), (2.0, true)] {
        evidence.partitions[0].fetches[0].write_rate = Some(rate);
        evidence.partitions[1].fetches[0].write_rate = Some(0.0);
        assert_eq!(evidence.is_hot(&evidence.partitions[0]), is_hot, "{rate}");
    }
}

#[test]
fn the_fetches_of_an_earlier_process_say_nothing_about_the_owner() {
    let mut evidence = group(50);
    add_events(&mut evidence, "owner", &[60], &[Change::Joined]);
    let partition = &mut evidence.partitions[0];
    partition.position.open_transaction = Some(OpenTransaction {
        offset: 1,
        age_ms: 90_000,
        ..OpenTransaction::default()
    });
    partition.fetches.push(FetchActivity {
        read_committed: true,
        idle_ms: 80_000,
        ..FetchActivity::default()
    });
    assert_eq!(evidence.current_fetches(&evidence.partitions[0]).len(), 1);
    assert_eq!(causes(&evidence), [Cause::StalledMember(0)]);
}

#[test]
fn a_record_that_a_member_has_skipped_was_not_received() {
    let mut evidence = group(1000);
    evidence.partitions[0].fetches[0].start_offset = 150;
    assert_eq!(causes(&evidence), [Cause::Unknown]);
    add_crashes(&mut evidence, RESTART);
    assert_eq!(causes(&evidence), [Cause::Rebalances]);
}

#[test]
fn a_record_that_no_crashing_member_received_is_not_suspected() {
    let mut evidence = group(1000);
    add_events(&mut evidence, "owner", &[800, 500, 200], RESTART);
    for idle_ms in [900_000, 100_000] {
        evidence.partitions[0].fetches[0].idle_ms = idle_ms;
        assert_eq!(causes(&evidence), [Cause::Rebalances]);
    }
}

#[test]
fn a_member_gets_time_for_records_that_it_had_to_wait_for() {
    for (resumed_ms, expected) in [(1_000, Cause::Unknown), (20_000, Cause::StalledMember(0))] {
        let mut evidence = group(50);
        let fetch = &mut evidence.partitions[0].fetches[0];
        (fetch.resumed_offset, fetch.resumed_ms) = (Some(100), resumed_ms);
        assert_eq!(causes(&evidence), [expected]);
    }
}

#[test]
fn a_member_whose_commits_fail_is_not_blamed() {
    for (is_of_rebalance, later, restarted) in [
        (true, Cause::StalledMember(0), Cause::CrashLoop),
        (false, Cause::Unknown, Cause::Rebalances),
    ] {
        let failed = FailedCommit {
            cause: "rejected".to_owned(),
            is_of_rebalance,
        };
        let mut evidence = group(1000);
        evidence.failed_commits = vec![(evidence.now - seconds(1), failed)];
        assert!(diagnose(&evidence).notes[0].contains("rejected"));
        assert_eq!(causes(&evidence), [Cause::Unknown]);
        evidence.now += seconds(20);
        assert_eq!(causes(&evidence), [later]);
        add_crashes(&mut evidence, RESTART);
        assert_eq!(causes(&evidence), [restarted]);
    }
}

#[test]
fn a_crash_loop_names_no_record_if_several_partitions_stopped_together() {
    for (stalled, names_record) in [(998, false), (900, false), (600, true)] {
        let mut evidence = group(1000);
        let mut other = group(stalled).partitions.remove(0);
        (other.number, other.position.unread) = (1, 1);
        evidence.partitions.push(other);
        add_crashes(&mut evidence, RESTART);
        let summary = diagnose(&evidence).summary;
        assert_eq!(summary.contains("offset 100 of t/0"), names_record);
    }
}

#[test]
fn an_old_backlog_is_not_hot_while_another_partition_receives_as_much() {
    for (own, rate, is_hot) in [(10.0, 1.0, true), (10.0, 10.0, false), (0.0, 1.0, false)] {
        let (mut evidence, mut other) = (group(20), group(0).partitions.remove(0));
        (other.number, other.position.end) = (1, 5);
        other.fetches[0].write_rate = Some(rate);
        evidence.partitions[0].fetches[0].write_rate = Some(own);
        evidence.partitions.push(other);
        assert_eq!(evidence.is_hot(&evidence.partitions[0]), is_hot);
    }
}

#[test]
fn a_few_deleted_offsets_that_the_owner_received_may_be_markers() {
    for (log_start, next_offset, expected) in [
        (102, 102, None),
        (102, 100, Some(100)),
        (150, 150, Some(100)),
    ] {
        let partition = &mut group(0).partitions[0];
        (
            partition.position.log_start,
            partition.fetches[0].next_offset,
        ) = (log_start, next_offset);
        assert_eq!(partition.lost_from(), expected);
    }
}

#[test]
fn a_member_is_silent_only_in_relation_to_its_session_timeout() {
    for (silent_ms, expected) in [(20_000, Cause::Unknown), (45_000, Cause::StalledMember(0))] {
        let mut evidence = group(1000);
        evidence.partitions[0].fetches.clear();
        let member = &mut evidence.members[0];
        (member.session_ms, member.silent_ms) = (60_000, silent_ms);
        assert_eq!(causes(&evidence), [expected]);
    }
}

#[test]
fn the_denial_of_a_stranger_is_a_note_in_a_healthy_group() {
    let mut evidence = group(1);
    evidence.activity.denials.push(AccessDenial::default());
    let explanation = diagnose(&evidence);
    assert_eq!(
        (&*explanation.status, explanation.notes.len()),
        ("healthy", 1)
    );
}

#[test]
fn the_denial_of_a_stranger_does_not_hide_that_a_group_has_stopped() {
    let mut evidence = group(100);
    (evidence.phase, evidence.partitions[0].owner) = (GroupPhase::Empty, None);
    evidence.members.clear();
    evidence.activity.denials.push(AccessDenial::default());
    assert_eq!(causes(&evidence), [Cause::AccessDenied, Cause::NoMembers]);
}

#[test]
fn unread_records_without_a_subscriber_are_not_healthy() {
    let mut evidence = group(0);
    for partition in &mut evidence.partitions {
        (partition.owner, partition.is_subscribed) = (None, false);
        (partition.topic, partition.position.unread) = ("abandoned".to_owned(), 500);
    }
    assert_eq!(diagnose(&evidence).status, "unknown");
}

#[test]
fn a_new_member_gets_time_to_commit() {
    let mut evidence = group(1000);
    add_events(&mut evidence, "owner", &[3], &[Change::Joined]);
    assert_eq!(diagnose(&evidence).status, "unknown");
}

#[test]
fn a_transaction_blocks_only_committed_readers_that_have_reached_it() {
    for (offset, read_committed, expected) in [
        (100, true, vec![Cause::OpenTransaction(7)]),
        (100, false, vec![Cause::StalledMember(0)]),
        (
            150,
            true,
            vec![Cause::OpenTransaction(7), Cause::StalledMember(0)],
        ),
    ] {
        let mut evidence = group(60);
        let partition = &mut evidence.partitions[0];
        partition.position.open_transaction = Some(OpenTransaction {
            producer_id: 7,
            offset,
            age_ms: 60_000,
        });
        partition.fetches.clear();
        partition.fetches.push(FetchActivity {
            read_committed,
            next_offset: if read_committed { offset } else { 200 },
            ..FetchActivity::default()
        });
        assert_eq!(causes(&evidence), expected);
    }
}

#[test]
fn nobody_is_blamed_just_after_the_coordinator_has_changed() {
    for has_members in [true, false] {
        let mut evidence = group(60);
        if !has_members {
            evidence.members.clear();
            evidence.partitions[0].owner = None;
        }
        evidence.inherited_ago = Some(seconds(200));
        assert_eq!(diagnose(&evidence).status, "problem");
        evidence.inherited_ago = Some(seconds(30));
        let explanation = diagnose(&evidence);
        assert_eq!(explanation.status, "unknown");
        assert!(explanation.notes[0].starts_with("The coordinator changed 30 s ago"));
    }
}

#[test]
fn the_time_to_catch_up_follows_from_both_rates() {
    for (write_rate, expected) in [(0.0, Some(10_000)), (8.0, Some(50_000)), (10.0, None)] {
        let mut evidence = group(60);
        let (now, partition) = (evidence.now, &mut evidence.partitions[0]);
        partition.unchanged_for = Some(Duration::ZERO);
        partition.progress = Some(Progress::new(now - seconds(10), 0).observe(now, 100));
        partition.fetches.clear();
        partition.fetches.push(FetchActivity {
            write_rate: Some(write_rate),
            ..FetchActivity::default()
        });
        assert_eq!(diagnose(&evidence).findings[0].catch_up_ms, expected);
        evidence.rewound_ago = Some(seconds(20));
        assert_eq!(diagnose(&evidence).findings[0].catch_up_ms, None);
    }
}

#[test]
fn names_stay_arguments_in_suggested_commands() {
    assert_eq!(findings::quote("a'\n\u{202e}"), r"$'a\'\n\xe2\x80\xae'");
    assert_eq!(findings::quote("a'; $(b)"), r"'a'\''; $(b)'");
    assert_eq!(
        findings::command("group lag", "--yes", " --watch"),
        "timberline group lag --watch -- --yes"
    );
}

#[test]
fn the_application_is_blamed_only_for_records_that_it_received() {
    type Change = fn(&mut PartitionEvidence);
    let cases: [(Change, Cause); 8] = [
        (|_| {}, Cause::StalledMember(0)),
        (|at| at.fetches.clear(), Cause::Unknown),
        (|at| at.position.unread = 1, Cause::Unknown),
        (
            |at| at.error = Some(ApiError::new(Reason::Timeout, "")),
            Cause::Unknown,
        ),
        (|at| at.fetches[0].failing_ms = 5_000, Cause::Unreadable),
        (
            |at| (at.fetches, at.position.is_unreadable) = (Vec::new(), true),
            Cause::Unreadable,
        ),
        (
            |at| (at.fetches, at.owner) = (Vec::new(), None),
            Cause::Unassigned,
        ),
        (
            |at| (at.committed, at.position.unread) = (Some(201), 0),
            Cause::BeyondEnd,
        ),
    ];
    for (change, expected) in cases {
        let mut evidence = group(1000);
        change(&mut evidence.partitions[0]);
        assert_eq!(causes(&evidence), [expected]);
    }
}

#[test]
fn a_record_is_suspected_only_if_restarted_members_received_it() {
    let fenced = |evidence: &mut Evidence, instances: [&str; 2]| {
        evidence
            .rejections
            .extend(instances.map(|instance| Rejection {
                at: evidence.now,
                ..Rejection::new(("app", ""), Some(instance), "fenced")
            }));
    };
    let restarted = |change: &dyn Fn(&mut Evidence)| {
        let mut evidence = group(1000);
        add_crashes(&mut evidence, &[Change::Left, Change::Joined]);
        change(&mut evidence);
        causes(&evidence)
    };
    assert_eq!(restarted(&|_| {}), [Cause::CrashLoop]);
    assert_eq!(
        restarted(&|at| at.partitions[0].fetches.clear()),
        [Cause::Rebalances]
    );
    assert_eq!(
        restarted(&|at| fenced(at, ["a", "a"])),
        [Cause::DuplicateInstance]
    );
    // A rolling update fences each instance once.
    assert_eq!(restarted(&|at| fenced(at, ["a", "b"])), [Cause::CrashLoop]);
    let same_connection = |evidence: &mut Evidence| {
        let events = evidence.events.iter_mut();
        events.for_each(|event| event.membership.address = "10.0.0.1:1".into());
    };
    assert_eq!(restarted(&same_connection), [Cause::PollTimeout]);
}

#[test]
fn a_transaction_is_not_blamed_for_a_group_without_consumers() {
    let mut evidence = group(60);
    (evidence.phase, evidence.members) = (GroupPhase::Empty, Vec::new());
    let partition = &mut evidence.partitions[0];
    (partition.owner, partition.fetches) = (None, Vec::new());
    partition.position.open_transaction = Some(OpenTransaction {
        producer_id: 7,
        offset: 100,
        age_ms: 60_000,
    });
    assert_eq!(causes(&evidence), [Cause::NoMembers]);
}

#[test]
fn a_fast_member_does_not_make_up_for_one_that_falls_behind() {
    let mut evidence = group(20);
    let mut other = group(20).partitions.remove(0);
    (other.number, other.owner) = (1, Some(1));
    evidence.partitions.push(other);
    evidence.members.push(evidence.members[0].clone());
    let (start, now) = (evidence.now - seconds(10), evidence.now);
    for (partition, committed) in evidence.partitions.iter_mut().zip([1000, 10]) {
        partition.progress = Some(Progress::new(start, 0).observe(now, committed));
        partition.unchanged_for = Some(Duration::ZERO);
        partition.fetches[0].write_rate = Some(5.0);
    }
    let finding = diagnose(&evidence).findings.remove(0);
    assert_eq!(finding.catch_up_ms, None, "{}", finding.summary);
    assert!(finding.summary.contains("the lag of t/1 does not shrink"));
}

#[test]
fn a_quota_explains_only_the_partitions_of_its_client() {
    let mut evidence = group(1000);
    evidence.activity.throttles = vec!["a quota".to_owned()];
    for (is_throttled, expected) in [
        (None, Cause::Quota),
        (Some(true), Cause::Quota),
        (Some(false), Cause::StalledMember(0)),
    ] {
        evidence.partitions[0].fetches[0].is_throttled = is_throttled;
        assert_eq!(causes(&evidence), [expected]);
    }
}

#[test]
fn a_young_record_after_compacted_ones_is_not_healthy() {
    let mut evidence = group(1);
    let partition = &mut evidence.partitions[0];
    partition.position.next_record += 50;
    partition.unchanged_for = Some(Duration::from_hours(1));
    assert_eq!(diagnose(&evidence).status, "unknown");
    let partition = &mut evidence.partitions[0];
    (partition.committed, partition.unchanged_for) = (None, None);
    assert_eq!(diagnose(&evidence).status, "unknown");
}

#[test]
fn a_quiet_partition_has_the_commit_interval_of_its_group() {
    let mut evidence = group(14);
    assert_eq!(causes(&evidence), [Cause::StalledMember(0)]);
    evidence.commit_interval = Some(seconds(20));
    assert_eq!(causes(&evidence), []);
}

#[test]
fn an_unknown_age_is_not_healthy() {
    let mut evidence = group(1);
    assert_eq!(diagnose(&evidence).status, "healthy");
    evidence.partitions[0].position.is_unreadable = true;
    assert_eq!(diagnose(&evidence).status, "unknown");
}

#[test]
fn records_are_lost_also_in_a_topic_without_a_subscriber() {
    let mut evidence = group(0);
    let partition = &mut evidence.partitions[0];
    (partition.owner, partition.is_subscribed) = (None, false);
    partition.topic = "abandoned".to_owned();
    (partition.position.log_start, partition.position.unread) = (150, 0);
    assert_eq!(causes(&evidence), [Cause::RecordsLost]);
}

#[test]
fn a_rejection_stands_until_its_topics_have_a_reader() {
    for (topic, has_pattern, standing) in [("t", false, 0), ("other", false, 1), ("t", true, 1)] {
        let mut evidence = group(1);
        evidence.rejections.push(Rejection {
            at: evidence.now - seconds(2),
            topics: vec![topic.into()],
            has_pattern,
            has_joined: true,
            ..Rejection::new(("app", ""), None, "no common assignor")
        });
        add_events(&mut evidence, "owner", &[1], &[Change::Joined]);
        assert_eq!(evidence.rejected_joins().len(), standing);
    }
}

#[test]
fn an_unsubscribed_partition_without_a_leader_is_not_healthy() {
    let mut evidence = group(1);
    evidence.partitions[0] = PartitionEvidence {
        topic: "former".to_owned(),
        error: Some(ApiError::new(Reason::NoLeader, "no leader")),
        ..PartitionEvidence::default()
    };
    assert_eq!(diagnose(&evidence).status, "unknown");
}

#[test]
fn an_unsubscribed_partition_with_an_offset_beyond_its_end_is_a_problem() {
    let mut evidence = group(1);
    evidence.partitions[0] = PartitionEvidence {
        topic: "former".to_owned(),
        committed: Some(500),
        ..PartitionEvidence::default()
    };
    assert_eq!(diagnose(&evidence).status, "problem");
}

#[test]
fn a_group_that_rejected_an_instance_id_once_is_not_known_to_be_healthy() {
    let mut evidence = group(1);
    evidence.partitions.clear();
    assert_eq!(diagnose(&evidence).status, "healthy");
    evidence.rejections.push(Rejection {
        at: evidence.now,
        ..Rejection::new(("app", ""), Some("a"), "fenced")
    });
    assert_eq!(diagnose(&evidence).status, "unknown");
}
