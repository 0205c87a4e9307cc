//! The pages of `docs/runbook`, one per alert, embedded for `timberline explain`.

macro_rules! page {
    ($name:literal) => {
        (
            $name,
            include_str!(concat!("../../../docs/runbook/", $name, ".md")),
        )
    };
}

/// Runbook pages, keyed by alert name without the prefix.
const PAGES: &[(&str, &str)] = &[
    page!("Leaderless"),
    page!("NoController"),
    page!("UnderQuorum"),
    page!("NotWritable"),
    page!("BrokerDown"),
    page!("BrokerMissing"),
    page!("NoTargets"),
    page!("ElectionStorm"),
    page!("UnderReplicated"),
    page!("WritesRejected"),
    page!("RackNotSurvivable"),
    page!("NoRoomToRepair"),
    page!("ClockOff"),
    page!("CertificateExpires"),
    page!("CertificateRefused"),
    page!("Damaged"),
    page!("DiskFillsSoon"),
    page!("SlowSync"),
    page!("CompactionStuck"),
    page!("TierUnavailable"),
    page!("TierUploadLag"),
    page!("TierDamaged"),
    page!("TierDeletionsFail"),
    page!("TierConflict"),
    page!("BackupOld"),
    page!("StandbyBehind"),
    page!("TaskFails"),
    page!("BrokerWarning"),
    page!("ProduceP99"),
    page!("RequestErrors"),
    page!("CanaryFails"),
    page!("LagSeconds"),
    page!("LagGrowing"),
    page!("GroupsDamaged"),
    page!("LongTransaction"),
    page!("QueueOld"),
    page!("QueueFailing"),
    page!("QueueLosesRecords"),
];

/// Prefix of alert names in Prometheus.
const PREFIX: &str = "Timberline";

/// Returns an alert's runbook page. The name is case-insensitive and its prefix is optional.
pub(crate) fn page(alert: &str) -> Option<&'static str> {
    let same = |name: &str| name.eq_ignore_ascii_case(alert);
    PAGES
        .iter()
        .find(|(name, _)| same(name) || same(&format!("{PREFIX}{name}")))
        .map(|(_, page)| *page)
}

/// The names of the alerts that have a runbook page.
pub(crate) fn alerts() -> impl Iterator<Item = &'static str> {
    PAGES.iter().map(|(name, _)| *name)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::path::Path;

    use clap::Parser;

    use super::*;
    use crate::cli::Cli;

    const RULES: &str = include_str!("../../../deploy/prometheus/timberline.rules.yml");
    const INDEX: &str = include_str!("../../../docs/runbook/README.md");

    fn values(key: &str) -> impl Iterator<Item = &str> {
        RULES
            .lines()
            .filter_map(move |line| line.trim_start().trim_start_matches("- ").strip_prefix(key))
    }

    #[test]
    fn every_alert_has_a_page_and_every_page_an_alert() {
        let rules: Vec<_> = values("alert: ").collect();
        let named: Vec<_> = rules
            .iter()
            .filter_map(|n| n.strip_prefix(PREFIX))
            .collect();
        assert_eq!(named.len(), rules.len(), "all begin with {PREFIX}");
        assert_eq!(
            named.iter().copied().collect::<BTreeSet<_>>(),
            alerts().collect::<BTreeSet<_>>()
        );
        let urls: Vec<_> = values("runbook_url: ").collect();
        let expected: Vec<_> = named
            .iter()
            .map(|n| format!("docs/runbook/{n}.md"))
            .collect();
        assert_eq!(urls, expected, "in the order of the alerts");
    }

    #[test]
    fn every_page_is_indexed_and_embedded() {
        let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/runbook");
        let mut files: BTreeSet<String> = std::fs::read_dir(folder)
            .unwrap()
            .map(|file| file.unwrap().file_name().into_string().unwrap())
            .collect();
        assert!(files.remove("README.md"));
        assert_eq!(files, alerts().map(|name| format!("{name}.md")).collect());
        for (name, page) in PAGES {
            assert!(
                INDEX.contains(&format!("| [{name}]({name}.md) |")),
                "{name}"
            );
            for part in [
                &format!("# {name}\n\n`{PREFIX}{name}`, "),
                "\n## Meaning\n",
                "\n## Impact\n",
                "\n## Diagnosis\n",
                "\n## Resolution\n",
            ] {
                assert!(page.contains(part), "{name} lacks {part:?}");
            }
        }
    }

    #[test]
    fn links_between_pages_resolve() {
        let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/runbook");
        for (name, page) in PAGES {
            for link in page.split("](").skip(1) {
                let target = link.split([')', '#']).next().unwrap();
                assert!(folder.join(target).exists(), "{name} links to {target}");
            }
        }
    }

    #[test]
    fn commands_in_pages_exist() {
        let mut commands = 0;
        for (name, page) in PAGES {
            let blocks = page.split("```sh\n").skip(1);
            for line in blocks.flat_map(|block| block.split("```").next().unwrap().lines()) {
                let line = line.split('#').next().unwrap().trim();
                if line.is_empty() {
                    continue;
                }
                if let Err(error) = Cli::try_parse_from(line.split_whitespace()) {
                    assert!(line.ends_with("--help"), "{name}: {line}\n{error}");
                    assert_eq!(error.exit_code(), 0, "{name}: {line}\n{error}");
                }
                commands += 1;
            }
        }
        assert!(commands > 40, "only {commands} were found");
    }

    #[test]
    fn a_page_is_found_by_either_name() {
        for name in ["Leaderless", "TimberlineLeaderless", "timberlineleaderless"] {
            assert!(page(name).unwrap().starts_with("# Leaderless\n"), "{name}");
        }
        assert_eq!(page("leader"), None);
        assert_eq!(alerts().count(), PAGES.len());
    }
}
