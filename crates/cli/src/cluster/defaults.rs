//! `timberline cluster defaults`.

use clap::Args;
use timberline_json as json;

use crate::confirm::confirm;
use crate::connect::AdminArgs;
use crate::failure::Failure;
use crate::output::{print, warn};
use crate::topic::{Changes, config_table};

/// Show or change the defaults for topics, such as retention.ms.
///
/// A default applies to every topic that does not set the key, except that cleanup.policy is given
/// only to new topics. A change that can delete records asks for confirmation.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  timberline cluster defaults
  timberline cluster defaults --set retention.ms=30d --set max.message.bytes=4MiB
  timberline cluster defaults --reset retention.ms --dry-run")]
pub(super) struct DefaultsArgs {
    #[command(flatten)]
    changes: Changes,
    #[command(flatten)]
    common: AdminArgs,
}

pub(super) async fn run(args: DefaultsArgs) -> Result<(), Failure> {
    let (admin, changes) = (args.common.admin().await?, args.changes.list()?);
    let entries = match changes.is_empty() {
        true => admin.topic_defaults().await?,
        false => {
            let preview = admin.preview_topic_defaults(&changes).await?;
            preview
                .warnings
                .iter()
                .for_each(|warning| warn(&warning.to_string()));
            if preview.needs_confirmation() && args.changes.asks() {
                let cluster = args.common.client.cluster_name();
                confirm(&cluster, "word", "defaults", "make this change")?;
            }
            match args.changes.dry_run {
                true => preview.entries,
                false => admin.alter_topic_defaults(&changes).await?,
            }
        }
    };
    print(args.common.output, &json::list(&entries), || {
        let planned = args.changes.planned(&changes);
        planned.unwrap_or_else(|| config_table(&entries, args.common.output.is_wide()))
    })
}
