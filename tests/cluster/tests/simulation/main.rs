//! Whole brokers and the Rust client in a deterministic simulation. See `docs/internals/testing.md`.
//!
//! Each run is a child process, because static variables must not carry over from another run.
#![allow(clippy::unwrap_used, reason = "tests")]

#[macro_use(apply)]
extern crate macro_rules_attribute;

/// Registers an asynchronous function as a test.
macro_rules! scenario {
    ($(#[$attribute:meta])* async fn $name:ident() $body:block) => {
        $(#[$attribute])*
        async fn $name() $body
        inventory::submit!(crate::Scenario {
            path: concat!(module_path!(), "::", stringify!($name)),
            start: || Box::pin($name()),
        });
    };
}

mod coverage;
mod past_bugs;
mod run;
mod scenarios;
mod workload;

use futures::future::LocalBoxFuture;
use libtest_mimic::{Arguments, Trial};

use crate::run::Run;

struct Scenario {
    path: &'static str,
    start: fn() -> LocalBoxFuture<'static, ()>,
}

inventory::collect!(Scenario);

impl Scenario {
    fn name(&self) -> &'static str {
        self.path.trim_start_matches("simulation::")
    }
}

fn number(variable: &str) -> Option<u64> {
    Some(std::env::var(variable).ok()?.parse().expect(variable))
}

fn seeds(default_count: u64) -> std::ops::Range<u64> {
    let first = number("SIM_FROM").unwrap_or(0);
    first..first + number("SIM_SEEDS").unwrap_or(default_count)
}

fn trials() -> Vec<Trial> {
    let mut trials = Vec::new();
    for scenario in inventory::iter::<Scenario> {
        for seed in seeds(1) {
            let run = Run::new(scenario.name(), seed);
            trials.push(Trial::test(run.to_string(), move || run.passes().map(drop)));
        }
    }
    trials.sort_by(|one, other| one.name().cmp(other.name()));
    for seed in seeds(8) {
        let run = Run::new("workload", seed);
        trials.push(Trial::test(run.to_string(), move || {
            run.passes().map(|log| coverage::add(&log))
        }));
    }
    for seed in seeds(1) {
        trials.push(Trial::test(format!("determinism/{seed}"), move || {
            Run::new("workload", seed).repeats()
        }));
    }
    trials.extend(past_bugs::trials());
    trials
}

/// The options and the filters. Rust's harness takes many filters, but libtest-mimic only one.
fn arguments() -> (Arguments, Vec<String>) {
    const WITH_VALUE: [&str; 6] = [
        "--test-threads",
        "--skip",
        "--color",
        "--format",
        "--logfile",
        "-Z",
    ];
    let (mut options, mut filters, mut is_value) = (Vec::new(), Vec::new(), true);
    for word in std::env::args() {
        let is_option = is_value || word.starts_with('-');
        is_value = WITH_VALUE.contains(&word.as_str());
        if is_option {
            options.push(word)
        } else {
            filters.push(word)
        }
    }
    (Arguments::from_iter(options), filters)
}

fn main() {
    let Some(run) = Run::requested() else {
        let (arguments, filters) = arguments();
        let matches = |name: &str, filter: &String| {
            if arguments.exact {
                name == filter
            } else {
                name.contains(filter)
            }
        };
        let mut trials = trials();
        trials.retain(|trial| {
            filters.is_empty() || filters.iter().any(|filter| matches(trial.name(), filter))
        });
        let conclusion = libtest_mimic::run(&arguments, trials);
        if !coverage::report() {
            std::process::exit(101);
        }
        conclusion.exit();
    };
    let start: fn() -> LocalBoxFuture<'static, ()> = match run.name.as_str() {
        "workload" => || Box::pin(workload::run()),
        "benchmark" => || Box::pin(workload::benchmark()),
        name => {
            inventory::iter::<Scenario>()
                .find(|scenario| scenario.name() == name)
                .expect("no such test")
                .start
        }
    };
    run.execute(start, past_bugs::requested());
}
