//! Exchanges compaction progress between brokers.

use std::time::Duration;

use prost::Message;
use timberline_proto::internal as pb;
use timberline_storage::{CompactionReport, CompactionState, ReplicaId};

use crate::core::Core;
use crate::peer::internal_request;

/// The request's method name.
pub(crate) const REPORTS: &str = "internal.CompactionReports";

/// Maximum replicas per request, so that the response fits in one message.
const REPLICAS_MAX: usize = 4096;
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Fetches a broker's reports for these replicas, stopping at the first failure.
pub(super) async fn fetch(
    core: &Core,
    broker: i32,
    replicas: &[u64],
) -> Vec<(u64, CompactionReport)> {
    let mut reports = Vec::new();
    let Some(peers) = core.cluster.peers() else {
        return reports;
    };
    for chunk in replicas.chunks(REPLICAS_MAX) {
        let request = pb::CompactionReportsRequest {
            replicas: chunk.to_vec(),
        };
        let response = peers.request_within(
            broker,
            internal_request(REPORTS, request.encode_to_vec().into()),
            RESPONSE_TIMEOUT,
        );
        let Ok(Ok(response)) = response.await.map(pb::CompactionReportsResponse::decode) else {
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
pub(crate) fn respond(
    core: &Core,
    wanted: &pb::CompactionReportsRequest,
) -> pb::CompactionReportsResponse {
    let report = |replica: &u64| {
        let log = core.store.log(ReplicaId(*replica))?;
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
