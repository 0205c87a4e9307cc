//! Exchanges compaction progress between brokers.

use std::time::Duration;

use timberline_peer::calls;
use timberline_proto::internal as pb;
use timberline_replication::leadership::Topology;
use timberline_storage::{CompactionReport, CompactionState, ReplicaId, Store};

/// Maximum replicas per request, so that the response fits in one message.
const REPLICAS_MAX: usize = 4096;
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Fetches a broker's reports for these replicas, stopping at the first failure.
pub(super) async fn fetch(
    topology: &Topology,
    broker: i32,
    replicas: &[u64],
) -> Vec<(u64, CompactionReport)> {
    let mut reports = Vec::new();
    let Some(peers) = topology.peers() else {
        return reports;
    };
    for chunk in replicas.chunks(REPLICAS_MAX) {
        let request = pb::CompactionReportsRequest {
            replicas: chunk.to_vec(),
        };
        let Ok(response) = peers
            .call(broker, &calls::REPORTS, &request, RESPONSE_TIMEOUT)
            .await
        else {
            break;
        };
        reports.extend(
            chunk.iter().filter_map(|replica| {
                Some((*replica, report_from(response.reports.get(replica)?)?))
            }),
        );
    }
    reports
}

/// Handles another broker's request for compaction reports.
pub fn respond(
    store: &Store,
    wanted: &pb::CompactionReportsRequest,
) -> pb::CompactionReportsResponse {
    let report = |replica: &u64| {
        let log = store.log(ReplicaId(*replica))?;
        Some((*replica, report_to(&log.compaction_report())))
    };
    pb::CompactionReportsResponse {
        reports: wanted
            .replicas
            .iter()
            .take(REPLICAS_MAX)
            .filter_map(report)
            .collect(),
    }
}

pub(crate) fn report_to(report: &CompactionReport) -> pb::CompactionReport {
    pb::CompactionReport {
        state: report.state.encode(),
        cleaned: report.cleaned,
        commit_index: report.commit_index,
        log_start: report.log_start,
    }
}

pub(crate) fn report_from(report: &pb::CompactionReport) -> Option<CompactionReport> {
    Some(CompactionReport {
        state: CompactionState::decode(&report.state)?,
        cleaned: report.cleaned,
        commit_index: report.commit_index,
        log_start: report.log_start,
    })
}
