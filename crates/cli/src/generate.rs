//! `timberline generate`: writes the files of `deploy/` for users without the repository.
//!
//! The files are embedded verbatim, and a test compares them with the folder. They are not
//! templates: use Compose variables or Helm values to customize them.

use std::fs;
use std::path::{Path, PathBuf};

use clap::{Args, ValueEnum};

use crate::certificates::{self, CertificateSpec, Existing};

use crate::failure::Failure;
use crate::output::print_text;

/// Default runbook location in the alert rules.
const RUNBOOK: &str = "runbook_url: docs/runbook/";

/// Write dashboards, alerts, a Compose file, a Helm chart, certificates or manual pages.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  timberline generate alerts > timberline.rules.yml
  timberline generate alerts --runbook-url https://wiki.example/timberline/ > timberline.rules.yml
  timberline generate compose --output ./deploy && docker compose -f deploy/compose/docker-compose.yml up -d
  timberline generate kubernetes --output ./deploy && helm install log ./deploy/kubernetes/timberline
  timberline generate dashboards --output ./deploy
  timberline generate certificates --output ./certificates --host broker-1.example,10.0.0.7
  timberline generate certificates --output ./certificates --ca ./ca --client alice
  timberline generate manual --output ~/.local/share/man/man1")]
pub(crate) struct GenerateArgs {
    /// The files to generate.
    #[arg(value_enum)]
    what: Target,

    /// Output directory, created if missing. If omitted, a single file is printed to standard
    /// output.
    #[arg(short, long, value_name = "DIR")]
    output: Option<PathBuf>,

    /// Generate only the certificates that do not exist yet, and the broker's if it lacks a host.
    #[arg(long, requires = "output", conflicts_with = "force")]
    missing: bool,

    /// Overwrite existing files that differ.
    #[arg(long, requires = "output")]
    force: bool,

    /// Base URL of the runbook; `NAME.md` is appended [default: docs/runbook/, a path in the
    /// repository].
    #[arg(long, value_name = "URL")]
    runbook_url: Option<String>,

    /// Host names and addresses for the broker certificate [default: localhost,127.0.0.1,::1].
    #[arg(long, value_name = "HOST,…", value_delimiter = ',')]
    host: Vec<String>,

    /// User names to generate client certificates for. Existing certificates are kept [default:
    /// client].
    #[arg(long, value_name = "USER,…", value_delimiter = ',')]
    client: Vec<String>,

    /// Separate directory for the CA, to keep its key off the brokers. The CA is moved from
    /// --output, or created if missing.
    #[arg(long, value_name = "DIR")]
    ca: Option<PathBuf>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Target {
    /// Grafana dashboards and their provisioning files.
    Dashboards,
    /// Prometheus alerting rules.
    Alerts,
    /// A Docker Compose setup with three brokers, Prometheus and Grafana, including all mounted
    /// files.
    Compose,
    /// A Helm chart, and examples of consumers scaled by lag.
    Kubernetes,
    /// A CA, a certificate shared by all brokers, and a client certificate.
    Certificates,
    /// Manual pages, one for each command.
    Manual,
}

/// An embedded file's path relative to `deploy/`, and its contents.
type EmbeddedFile = (&'static str, &'static str);

macro_rules! files {
    ($($path:literal),* $(,)?) => {
        &[$(($path, include_str!(concat!("../../../deploy/", $path)))),*]
    };
}

const ALERTS: &[EmbeddedFile] = files!["prometheus/timberline.rules.yml",];

const DASHBOARDS: &[EmbeddedFile] = files![
    "grafana/dashboards/broker.json",
    "grafana/dashboards/groups.json",
    "grafana/dashboards/overview.json",
    "grafana/dashboards/topic.json",
    "grafana/provisioning/dashboards/timberline.yml",
    "grafana/provisioning/datasources/timberline.yml",
];

const COMPOSE: &[EmbeddedFile] = files![
    "compose/docker-compose.yml",
    "compose/docker-compose.secure.yml",
    "compose/docker-compose.tier.yml",
    "compose/prometheus.yml",
    "compose/prometheus.secure.yml",
    "docker/Dockerfile.binary",
];

const KUBERNETES: &[EmbeddedFile] = files![
    "kubernetes/consumer/hpa.yaml",
    "kubernetes/consumer/keda.yaml",
    "kubernetes/consumer/prometheus-adapter.yaml",
    "kubernetes/consumer/worker.yaml",
    "kubernetes/timberline/.helmignore",
    "kubernetes/timberline/Chart.yaml",
    "kubernetes/timberline/files/timberline.rules.yml",
    "kubernetes/timberline/templates/NOTES.txt",
    "kubernetes/timberline/templates/_certificates.tpl",
    "kubernetes/timberline/templates/_changes.tpl",
    "kubernetes/timberline/templates/_external.tpl",
    "kubernetes/timberline/templates/_names.tpl",
    "kubernetes/timberline/templates/_pod.tpl",
    "kubernetes/timberline/templates/_racks.tpl",
    "kubernetes/timberline/templates/_settings.tpl",
    "kubernetes/timberline/templates/_tier.tpl",
    "kubernetes/timberline/templates/certificates.yaml",
    "kubernetes/timberline/templates/external.yaml",
    "kubernetes/timberline/templates/monitoring.yaml",
    "kubernetes/timberline/templates/poddisruptionbudget.yaml",
    "kubernetes/timberline/templates/rollout.yaml",
    "kubernetes/timberline/templates/seeds.yaml",
    "kubernetes/timberline/templates/serviceaccount.yaml",
    "kubernetes/timberline/templates/services.yaml",
    "kubernetes/timberline/templates/statefulset.yaml",
    "kubernetes/timberline/values.schema.json",
    "kubernetes/timberline/values.yaml",
];

impl GenerateArgs {
    fn existing(&self) -> Existing {
        match (self.force, self.missing) {
            (true, _) => Existing::Replace,
            (_, true) => Existing::Keep,
            _ => Existing::Reject,
        }
    }
}

impl Target {
    fn files(self) -> Vec<EmbeddedFile> {
        match self {
            Target::Dashboards => DASHBOARDS.to_vec(),
            Target::Alerts => ALERTS.to_vec(),
            Target::Compose => [COMPOSE, ALERTS, DASHBOARDS].concat(),
            Target::Kubernetes => KUBERNETES.to_vec(),
            Target::Certificates | Target::Manual => Vec::new(),
        }
    }
}

/// Writes all manual pages, overwriting existing ones.
fn manual(dir: &Path, command: clap::Command) -> Result<String, Failure> {
    let failed = |error: std::io::Error| Failure::failed(format!("{}: {error}", dir.display()));
    fs::create_dir_all(dir).map_err(failed)?;
    let command = command.disable_help_subcommand(true);
    clap_mangen::generate_to(command, dir).map_err(failed)?;
    let pages = fs::read_dir(dir).map_err(failed)?.count();
    Ok(format!("{pages} pages in {}\n", dir.display()))
}

pub(crate) fn run(args: &GenerateArgs, command: fn() -> clap::Command) -> Result<(), Failure> {
    if let Target::Manual = args.what {
        let dir = args.output.as_ref();
        let dir = dir.ok_or_else(|| {
            Failure::usage("the manual consists of several files")
                .next("Specify a directory with --output.")
        })?;
        return print_text(&manual(dir, command())?);
    }
    if let Target::Certificates = args.what {
        let dir = args.output.as_ref();
        let dir = dir.ok_or_else(|| {
            Failure::usage("certificates consist of several files")
                .next("Specify a directory with --output.")
        })?;
        return print_text(&certificates::generate(&CertificateSpec {
            dir,
            ca: args.ca.as_deref(),
            hosts: &args.host,
            clients: &args.client,
            existing: args.existing(),
        })?);
    }
    let text = |(path, text): EmbeddedFile| (path, with_runbook(text, args.runbook_url.as_deref()));
    let files: Vec<(&str, String)> = args.what.files().into_iter().map(text).collect();
    match (&args.output, files.as_slice()) {
        (Some(dir), files) => print_text(&write(dir, files, args.force)?),
        (None, [(_, text)]) => print_text(text),
        (None, files) => Err(Failure::usage(format!(
            "the output consists of {} files",
            files.len()
        ))
        .next("Specify a directory with --output.")),
    }
}

fn with_runbook(text: &str, url: Option<&str>) -> String {
    match url {
        Some(url) => {
            let base = url.trim_end_matches('/');
            text.replace(RUNBOOK, &format!("runbook_url: {base}/"))
        }
        None => text.to_owned(),
    }
}

/// Writes all files, or none if an existing file differs and `force` is unset. Returns their paths.
fn write(dir: &Path, files: &[(&str, String)], force: bool) -> Result<String, Failure> {
    let failed = |path: &Path, error: std::io::Error| {
        Failure::failed(format!("{}: {error}", path.display()))
    };
    for (name, text) in files {
        let path = dir.join(name);
        let existing = match fs::read(&path) {
            Ok(existing) => existing,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => continue,
            Err(error) => return Err(failed(&path, error)),
        };
        if existing != text.as_bytes() && !force {
            return Err(Failure::failed(format!(
                "{} already exists and differs; nothing was written",
                path.display()
            ))
            .next("Choose another directory, or overwrite the file with --force."));
        }
    }
    let mut output = String::new();
    for (name, text) in files {
        let path = dir.join(name);
        if let Some(parent) = path.parent() {
            fs::create_dir_all(parent).map_err(|error| failed(parent, error))?;
        }
        fs::write(&path, text).map_err(|error| failed(&path, error))?;
        output.push_str(&format!("{}\n", path.display()));
    }
    Ok(output)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    /// Files in `deploy/` that are not embedded.
    const NOT_EMBEDDED: [&str; 9] = [
        "docker/kafka/Dockerfile",
        "docker/kafka/install",
        "docker/kafka/start",
        "README.md",
        "timberline.service",
        "grafana/dashboards.py",
        "prometheus/prometheus.yml",
        "alertmanager/alertmanager.yml",
        "docker/Dockerfile",
    ];
    /// Packaging files, which are not embedded.
    const PACKAGE: &str = "package/";

    fn files_under(dir: &Path, at: &str, found: &mut BTreeMap<String, String>) {
        for entry in fs::read_dir(dir.join(at)).unwrap() {
            let entry = entry.unwrap();
            let name = format!("{at}{}", entry.file_name().into_string().unwrap());
            match entry.path().is_dir() {
                true => files_under(dir, &format!("{name}/"), found),
                false => {
                    found.insert(name, fs::read_to_string(entry.path()).unwrap());
                }
            }
        }
    }

    #[test]
    fn generated_files_match_deploy_directory() {
        let deploy = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../deploy");
        let mut expected = BTreeMap::new();
        files_under(&deploy, "", &mut expected);
        expected.retain(|name, _| !name.starts_with(PACKAGE));
        for name in NOT_EMBEDDED {
            assert!(expected.remove(name).is_some(), "{name} is not there");
        }
        let dir = tempfile::tempdir().unwrap();
        for target in Target::value_variants() {
            let files = target.files().into_iter();
            let files: Vec<_> = files.map(|(path, text)| (path, text.to_owned())).collect();
            let output = write(dir.path(), &files, false).unwrap();
            assert_eq!(output.lines().count(), files.len());
        }
        let mut written = BTreeMap::new();
        files_under(dir.path(), "", &mut written);
        let names = |of: &BTreeMap<String, String>| of.keys().cloned().collect::<Vec<_>>();
        assert_eq!(names(&written), names(&expected));
        assert_eq!(written, expected);
    }

    #[test]
    fn nothing_is_written_if_an_existing_file_differs() {
        let dir = tempfile::tempdir().unwrap();
        let files = [("a", "1".to_owned()), ("b/c", "2".to_owned())];
        fs::create_dir(dir.path().join("b")).unwrap();
        fs::write(dir.path().join("b/c"), "mine").unwrap();
        assert!(write(dir.path(), &files, false).is_err());
        assert!(!dir.path().join("a").exists());
        write(dir.path(), &files, true).unwrap();
        assert_eq!(fs::read_to_string(dir.path().join("b/c")).unwrap(), "2");
        write(dir.path(), &files, false).unwrap();
    }

    #[test]
    fn alerts_use_the_given_runbook_url() {
        let text = with_runbook(ALERTS[0].1, Some("https://wiki/t/"));
        assert!(text.contains("runbook_url: https://wiki/t/Leaderless.md\n"));
        assert!(!text.contains(RUNBOOK));
        assert_eq!(with_runbook(ALERTS[0].1, None), ALERTS[0].1);
    }
}
