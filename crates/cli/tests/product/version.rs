//! The version that the binary, a cluster and the chart report.

use crate::harness::{Broker, run_without_broker};

const RELEASE: &str = env!("CARGO_PKG_VERSION");

#[test]
fn the_binary_the_cluster_and_the_metrics_report_one_version() {
    let version = match env!("SOURCE_COMMIT") {
        "" => RELEASE.to_owned(),
        commit => format!("{RELEASE}+{commit}"),
    };
    let printed = run_without_broker(["--version"]).ok().out;
    assert_eq!(printed, format!("timberline {version}\n"));
    let broker = Broker::start();
    let brokers = broker.run(&["cluster", "brokers", "-o", "json"]).ok();
    assert_eq!(brokers.json()[0]["version"], version);
    let sample = format!("timberline_build_info{{version=\"{version}\"}} 1\n");
    assert!(broker.get("/metrics").contains(&sample));
}

#[test]
fn the_chart_and_the_changelog_name_this_release() {
    let chart = include_str!("../../../../deploy/kubernetes/timberline/Chart.yaml");
    assert!(chart.contains(&format!("\nappVersion: \"{RELEASE}\"\n")));
    let changelog = include_str!("../../../../CHANGELOG.md");
    assert!(changelog.contains(&format!("\n## {RELEASE}\n")));
}

#[test]
fn a_dependency_on_version_0_1_resolves_to_this_release() {
    assert!(RELEASE.strip_prefix("0.1.").unwrap().parse::<u32>().is_ok());
}
