//! Formats the events and results of drills.

use std::time::Duration;

use timberline_workload::LatencySummary;
use timberline_workload::drill::{DrillEvent, DrillKind, DrillReport, GapSummary, RolledBroker};

use crate::output::key_values;

pub(super) fn format_event(kind: DrillKind, event: &DrillEvent) -> String {
    let ms = |time: Duration| time.as_secs_f64() * 1e3;
    match event {
        DrillEvent::Loaded {
            bootstrap,
            dir,
            rate,
        } => format!(
            "brokers at {bootstrap}, logs in {}; {rate:.0} records a second\n",
            dir.display()
        ),
        DrillEvent::FaultInjected {
            round,
            brokers,
            controller,
        } => {
            format!(
                "{round:>4}  stopped {}{}",
                listed(brokers),
                role(*controller)
            )
        }
        DrillEvent::DiskLost {
            round,
            faults: struck,
        } => {
            let struck: Vec<_> = struck
                .iter()
                .map(|(id, extra)| format!("{id} {extra}"))
                .collect();
            format!("{round:>4}  {}", struck.join(", "))
        }
        DrillEvent::Grown {
            round,
            brokers,
            moves,
            elapsed,
        } => format!(
            "{round:>4}  {} joined, {moves} replicas moved in {:.0} ms",
            listed(brokers),
            ms(*elapsed)
        ),
        DrillEvent::Shrunk {
            brokers,
            controller,
            elapsed,
            ..
        } => format!(
            "; {}{} left in {:.0}",
            listed(brokers),
            role(*controller),
            ms(*elapsed)
        ),
        DrillEvent::Rolled(rolled) => {
            let RolledBroker { round, broker, .. } = rolled;
            let gate = match rolled.gate_refusals {
                0 => String::new(),
                no => format!(
                    "after {no} can-stop rejections in {:.0} ms, ",
                    rolled.gate_waited_ms
                ),
            };
            format!(
                "{round:>4}  restarted {broker}{}: {gate}stopped in {:.0} ms, ready after {:.0}, in sync after {:.0}; gap {:.0} (partition {}), any {:.0}, {} failed\n",
                role(rolled.controller),
                rolled.stopped_ms,
                rolled.served_ms,
                rolled.in_sync_ms,
                rolled.worst_partition_gap_ms,
                rolled.partition,
                rolled.any_ack_gap_ms,
                rolled.failed,
            )
        }
        DrillEvent::Recovered { round, gaps, .. } if kind == DrillKind::Roll => format!(
            "{round:>4}  rolled: gap {:.0} ms (partition {}), any {:.0}\n",
            ms(gaps.worst),
            gaps.partition,
            ms(gaps.any)
        ),
        DrillEvent::Recovered {
            gaps,
            last_leader,
            caught_up,
            ..
        } => {
            let action = match kind {
                DrillKind::DiskLoss => "writes resumed after",
                _ => "failover completed after",
            };
            let led = last_leader.map_or(String::new(), |elapsed| {
                format!(", {action} {:.0}", ms(elapsed))
            });
            format!(
                ": gap {:.0} ms (partition {}), any {:.0}{led}, caught up in {:.0}\n",
                ms(gaps.worst),
                gaps.partition,
                ms(gaps.any),
                ms(*caught_up)
            )
        }
        DrillEvent::Reading { acknowledged } => {
            format!("reading {acknowledged} acknowledged records back\n")
        }
        _ => String::new(),
    }
}

pub(crate) fn listed(brokers: &[i32]) -> String {
    let brokers: Vec<_> = brokers.iter().map(i32::to_string).collect();
    brokers.join(", ")
}

fn role(controller: bool) -> &'static str {
    match controller {
        true => " (controller)",
        false => "",
    }
}

pub(crate) fn latencies(of: &LatencySummary) -> String {
    format!(
        "p50 {:.1}, p90 {:.1}, p99 {:.1}, max {:.0} ms",
        of.p50, of.p90, of.p99, of.max
    )
}

pub(super) fn summary(kind: DrillKind, report: &DrillReport) -> String {
    let gaps = |gaps: &GapSummary| {
        format!(
            "p50 {:.0}, p99 {:.0}, max {:.0} ms",
            gaps.p50, gaps.p99, gaps.max
        )
    };
    key_values(&[
        ("drill", format!("{} × {}", kind.as_str(), report.times)),
        (
            "worst partition's gap",
            gaps(&report.worst_partition_gap_ms),
        ),
        ("cluster-wide gap", gaps(&report.any_ack_gap_ms)),
        ("last leader after", gaps(&report.last_leader_ms)),
        ("caught up after", gaps(&report.caught_up_ms)),
        ("acknowledged", report.acknowledged.to_string()),
        ("read", report.read.to_string()),
        ("lost", report.lost.to_string()),
        ("duplicated", report.duplicated.to_string()),
        ("errors", report.errors.to_string()),
        ("failed", report.failed.to_string()),
        ("took", format!("{:.1} s", report.seconds)),
    ])
}

pub(super) fn failure_counts(lost: u64, duplicated: u64, errors: u64) -> String {
    format!("{lost} lost, {duplicated} duplicated, {errors} errors")
}
