//! The simulation must find the bugs that the product once had.

use libtest_mimic::{Failed, Trial};
use timberline_runtime::PastBug;

use crate::run::Run;

const VARIABLE: &str = "SIM_BUG";

/// Each bug, and a part of the message with which it must fail.
const BUGS: [(PastBug, &str); 9] = [
    (PastBug::BackupInRetention, "INV-17"),
    (PastBug::NoTrimWhenFull, "a full cluster is trimmed"),
    (PastBug::UnagreedDelay, "of retries arrives"),
    (
        PastBug::StartInsideTransaction,
        "starts inside a transaction",
    ),
    (PastBug::DeferredDeletion, "deleted records leave the disks"),
    (PastBug::TrimBeforeCrash, "is undone"),
    (PastBug::EvictUncompacted, "superseded values"),
    (PastBug::BlockedTrim, "a full cluster is trimmed"),
    (PastBug::UnconfirmedCoordinator, "a stale answer"),
];

pub(crate) fn requested() -> Option<PastBug> {
    let name = std::env::var(VARIABLE).ok()?;
    if name.contains("::") {
        timberline_record::INJECTED_EVERYWHERE.set(name).unwrap();
        return None;
    }
    let found = BUGS.into_iter().find(|(bug, _)| format!("{bug:?}") == name);
    Some(found.expect("no such bug").0)
}

/// These run only with `--ignored`, because each can take many seeds.
pub(crate) fn trials() -> [Trial; BUGS.len()] {
    BUGS.map(|(bug, symptom)| {
        Trial::test(format!("past_bugs/{bug:?}"), move || find(bug, symptom))
            .with_ignored_flag(true)
    })
}

/// The name of the run that must find the bug.
fn run_name(bug: PastBug) -> &'static str {
    match bug {
        // This bug needs an idle broker, and the workload keeps causing checkpoints.
        PastBug::DeferredDeletion => {
            "scenarios::trims::trimmed_segments_are_deleted_after_an_abandoned_transfer"
        }
        PastBug::UnconfirmedCoordinator => {
            "scenarios::groups::reads::a_deposed_coordinator_answers_no_read"
        }
        _ => "workload",
    }
}

fn find(bug: PastBug, symptom: &str) -> Result<(), Failed> {
    let fails = |seed: &u64| {
        let result = Run::new(run_name(bug), *seed)
            .with(VARIABLE, format!("{bug:?}"))
            .passes();
        result.is_err_and(|failure| {
            failure
                .message()
                .is_some_and(|message| message.contains(symptom))
        })
    };
    let seed = crate::seeds(500).find(fails).ok_or("no seed finds it")?;
    eprintln!("seed {seed} finds {bug:?}");
    Ok(())
}
