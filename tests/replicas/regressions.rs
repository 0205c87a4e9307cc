//! Seeds that exposed bugs. A seed's run changes when the simulator changes, so most causes are
//! also covered by an injected bug.

use crate::world::{self, Settings};

fn holds(seed: u64) {
    let outcome = world::run(seed, &Settings::default());
    assert_eq!(outcome.failure, None, "seed {seed}");
}

#[test]
fn an_entry_proposed_before_the_new_leaders_first_one() {
    holds(0);
}

#[test]
fn a_learner_is_requested_to_campaign() {
    holds(3);
}

#[test]
fn untrimmed_segments_without_records() {
    holds(13);
}

#[test]
fn a_late_acceptance_finds_a_leader_that_lost_its_tail() {
    holds(8);
}

#[test]
fn a_lost_commit_index_brings_back_an_old_membership() {
    holds(47);
}

#[test]
fn a_leader_deposed_before_its_first_entry_is_written() {
    holds(249);
}

#[test]
fn sole_voter_sends_before_its_term_is_synced() {
    holds(313);
}

#[test]
fn entry_is_acknowledged_and_truncated_in_one_iteration() {
    holds(313);
}

#[test]
fn an_acceptance_that_became_durable_when_a_newer_term_cut_its_entry() {
    holds(318);
}

#[test]
fn a_leaders_tail_waits_for_the_follower_that_waits_for_a_snapshot_of_it() {
    holds(3);
}

#[test]
fn replica_campaigns_before_its_trimmed_entries_are_applied() {
    holds(97);
}

#[test]
fn a_follower_starts_more_segments_than_a_group_commit_holds() {
    holds(2901);
}

#[test]
fn a_learner_learns_of_a_sole_voters_first_entry_before_it_is_synced() {
    holds(5129);
}

#[test]
fn a_file_that_could_not_be_made_stops_a_replica_for_ever() {
    holds(5812);
}

#[test]
fn a_sole_voter_starts_with_a_learner_that_does_not_count_yet() {
    holds(1854);
}

/// Simulator bug: sealing stayed slow after faults ended.
#[test]
fn new_replica_snapshot_waits_for_hundreds_of_seals() {
    holds(2664);
}

/// Simulator bug: a scheduled disk fault fired after faults ended.
#[test]
fn nothing_fails_any_more_when_faults_are_over() {
    holds(20046);
}

/// A checker bug: entries were trimmed before they were on stable storage, and a power loss undid
/// the trim.
#[test]
fn a_trim_that_a_power_loss_takes_back_shows_its_entries_again() {
    holds(23693);
}

/// A checker bug: a replica truncated its log, had no space for the following entries, and lost
/// power.
#[test]
fn replica_truncates_its_log_before_stopping_on_a_full_disk() {
    holds(7898);
    holds(9838);
}
