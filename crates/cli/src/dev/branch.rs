//! `timberline branch`: a local broker that is restored from another cluster's backup.

use std::path::PathBuf;

use clap::Args;
use timberline_client::v1::RestoreClusterRequest;
use timberline_client::{Client, RestoreRequest};

use super::state::read;
use super::{UpArgs, absolute, announce, start};
use crate::backup::AtArgs;
use crate::backup::restore::{follow, prepare, summary};
use crate::backup::store::{StoreArgs, absolute_url};
use crate::failure::Failure;
use crate::output::print_text;

/// Marks a directory as a branch. Holds the URL of its source, and then a line with `--at`, if given.
const SOURCE_FILE: &str = "branch";

/// Run a writable local copy of a cluster. It has the topics and group offsets of a restore point.
///
/// The store is only read, so read-only credentials are enough. Older records are downloaded when
/// they are read. Everything that is written stays in the directory; run the command again to
/// continue. The broker listens on loopback without authentication, and ignores the source's ACLs.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  timberline branch s3://backups/prod --at 2026-11-23T12:00:00Z\n  timberline branch s3://backups/prod --endpoint http://127.0.0.1:9000 --detach\n  timberline dev down --dir timberline-branch"
)]
pub(crate) struct BranchArgs {
    /// The source's tier.url, optionally followed by /CLUSTER-ID.
    url: String,
    #[command(flatten)]
    at: AtArgs,
    /// Copy all records in the background, so that the branch outlives its restore point.
    #[arg(long)]
    download: bool,
    /// Directory for logs and data.
    #[arg(long, value_name = "DIR", default_value = "timberline-branch")]
    dir: PathBuf,
    /// The first port to use [default: 7071].
    #[arg(long, value_name = "PORT")]
    base_port: Option<u16>,
    /// Set a configuration key of the broker. Repeatable.
    #[arg(long, value_name = "SECTION.KEY=VALUE")]
    set: Vec<String>,
    /// Leave the broker running in the background.
    #[arg(long)]
    detach: bool,
    #[command(flatten)]
    store: StoreArgs,
}

pub(crate) async fn run(args: BranchArgs) -> Result<(), Failure> {
    let dir = absolute(args.dir)?;
    let (url, marker) = (absolute_url(&args.url), dir.join(SOURCE_FILE));
    let io_failure = |error| Failure::failed(format!("{}: {error}", marker.display()));
    if read(&dir)?.is_some() && !marker.exists() {
        return Err(Failure::usage(format!(
            "{} holds a cluster that is not a branch",
            dir.display()
        ))
        .next("Specify another --dir."));
    }
    // A restored branch needs the store only for records that it has not copied.
    let source = std::fs::read_to_string(&marker).unwrap_or_default();
    let point = args.at.choice();
    let wanted = match (point.at_ms, point.number) {
        (Some(at_ms), _) => format!("{url}\n{at_ms}"),
        (None, Some(number)) => format!("{url}\npoint {number}"),
        (None, None) => url.clone(),
    };
    let is_restored = source == wanted || source.lines().next() == Some(&wanted);
    if !is_restored {
        // Report a wrong URL or key before anything is created.
        args.store.open(&url).await?;
        std::fs::create_dir_all(&dir).map_err(io_failure)?;
        std::fs::write(&marker, source).map_err(io_failure)?;
    }
    let mut set = args.store.settings();
    set.push("backup.enable=false".to_owned());
    set.extend(args.set);
    let up = UpArgs {
        brokers: Some(1),
        racks: Vec::new(),
        base_port: args.base_port,
        set,
        secure: false,
        tier: true,
        detach: args.detach,
    };
    let mut started = start(&dir, &up).await?;
    let options = started.cluster.client_options();
    let restore = async {
        let admin = Client::connect(options).await?.admin();
        let mut request = RestoreClusterRequest::new(&url);
        (request.at_ms, request.number) = (point.at_ms, point.number);
        (request.branch, request.download) = (true, args.download);
        if is_restored {
            return follow(&admin, false, None, |_| true)
                .await
                .map(|topics| (None, topics));
        }
        let mut request = RestoreRequest::Cluster(request);
        prepare(&admin, &mut request).await?;
        let restore = admin.restore(request).await?;
        std::fs::write(&marker, &wanted).map_err(io_failure)?;
        Ok((Some(restore), follow(&admin, false, None, |_| true).await?))
    };
    let (restore, topics) = tokio::select! {
        restored = restore => restored?,
        name = started.signals.next() => {
            return Err(Failure::failed(format!("interrupted by {name}")).next("Run the command again to continue."));
        }
    };
    if let Some(restore) = restore.or_else(|| {
        topics
            .first()
            .map(|topic| timberline_client::v1::RestoreResponse {
                point: topic.point.clone(),
                source_cluster_id: topic.source_cluster_id.clone(),
            })
    }) {
        print_text(&summary(&restore, &topics))?;
    }
    let downloads = args.download && !is_restored;
    if !downloads && topics.iter().any(|topic| topic.pending_bytes > 0) {
        if args.download {
            print_text("--download takes effect only when a branch is created\n")?;
        }
        print_text(
            "older records can be read only until the point expires; pin it in the source to keep them\n",
        )?;
    }
    announce(&dir, started, args.detach).await
}
