//! `timberline registry`: the schema registry's role, and moving from another registry.

use clap::{Args, Subcommand};
use serde_json::json;
use timberline_client::v1::RegistryRole;
use timberline_json as json;

use super::api::{Api, text};
use super::import::{ImportOptions, import};
use crate::connect::AdminArgs;
use crate::failure::Failure;
use crate::output::{key_values, present, print};
use crate::values::{count, show_size};

/// Enable the schema registry, or move to it from another one.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  timberline registry enable                     create _schemas, or follow it if it exists
  timberline registry promote                    take it over from the other registry
  timberline registry import http://old:8081     copy all schemas with their IDs
  timberline registry status")]
pub(crate) struct RegistryArgs {
    #[command(subcommand)]
    command: RegistryCommand,
}

#[derive(Debug, Subcommand)]
enum RegistryCommand {
    /// Show the role, the number of schemas and any unsupported records (exit code 3).
    Status(AdminArgs),
    /// Create the registry's topic, or follow an existing one that another registry writes.
    Enable {
        /// The topic that stores the schemas.
        #[arg(long, default_value = "_schemas")]
        topic: String,
        #[command(flatten)]
        common: AdminArgs,
    },
    /// Become the only writer of the followed topic. Stop the other registry or the mirror first.
    Promote {
        /// The other registry's group, which must have no members.
        #[arg(long, value_name = "GROUP", default_value = "schema-registry")]
        election_group: String,
        /// Ignore unsupported records.
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        common: AdminArgs,
    },
    /// Stop writing the topic, so that another registry can.
    Demote(AdminArgs),
    /// Stop serving schemas. The topic and its records are kept.
    Disable {
        /// Continue although topics validate their records. They accept none without a registry.
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        common: AdminArgs,
    },
    /// Copy another registry's schemas and settings, with their IDs and versions.
    Import {
        /// The other registry. Credentials are given as for `timberline schema list --registry-url`.
        #[arg(env = "TIMBERLINE_REGISTRY_URL", hide_env_values = true)]
        url: String,
        #[command(flatten)]
        options: ImportOptions,
        #[command(flatten)]
        common: AdminArgs,
    },
}

pub(crate) async fn run(args: RegistryArgs) -> Result<(), Failure> {
    let (common, role) = match &args.command {
        RegistryCommand::Status(common) => return status(common).await,
        RegistryCommand::Import {
            url,
            options,
            common,
        } => {
            let source = Api::at(url, common.client.request_timeout)?;
            let (subjects, versions) =
                import(&source, &Api::Cluster(common.admin().await?), *options).await?;
            let value = json!({"subjects": subjects, "versions": versions});
            return print(common.output, &value, || {
                format!(
                    "imported {} of {}\n",
                    count(versions, "version"),
                    count(subjects, "subject")
                )
            });
        }
        RegistryCommand::Enable { topic, common } => {
            (common, common.admin().await?.enable_registry(topic).await?)
        }
        RegistryCommand::Promote {
            election_group,
            force,
            common,
        } => (
            common,
            common
                .admin()
                .await?
                .promote_registry(election_group, *force)
                .await?,
        ),
        RegistryCommand::Demote(common) => (common, common.admin().await?.demote_registry().await?),
        RegistryCommand::Disable {
            force: true,
            common,
        } => (
            common,
            common.admin().await?.force_disable_registry().await?,
        ),
        RegistryCommand::Disable { common, .. } => {
            (common, common.admin().await?.disable_registry().await?)
        }
    };
    let meaning = match role {
        RegistryRole::Owner => "the registry owns its topic and accepts changes\n",
        RegistryRole::Follower => {
            "the registry follows its topic, and accepts changes after `timberline registry promote`\n"
        }
        _ => "the registry has no topic\n",
    };
    let name = match role {
        RegistryRole::Unspecified => "none",
        role => role.as_str(),
    };
    print(common.output, &json!({"role": name}), || meaning.to_owned())
}

async fn status(common: &AdminArgs) -> Result<(), Failure> {
    let admin = common.admin().await?;
    let (status, mut mode) = (admin.registry_status().await?, json!({}));
    if !status.topic.is_empty() {
        mode = Api::Cluster(admin).get("/mode").await?;
    }
    let value = json::merged(json::of(&status), json!({"mode": mode["mode"]}));
    print(common.output, &value, || match present(&status.topic) {
        None => "the registry has no topic; see `timberline registry enable`\n".to_owned(),
        Some(topic) => key_values(&[
            ("role", status.role().as_str().to_owned()),
            ("topic", topic),
            ("mode", text(&mode, "mode").to_owned()),
            ("subjects", status.subjects.to_string()),
            ("schemas", status.schemas.to_string()),
            ("size", show_size(status.stored_bytes as i64)),
        ]),
    })?;
    present(&status.first_unsupported).map_or(Ok(()), |first| {
        let message = format!(
            "the topic has {}; the first is at {first}",
            count(status.unsupported_records, "unsupported record")
        );
        Err(Failure::unhealthy(message)
            .next("See \"Unsupported records\" in docs/using/schema-registry.md."))
    })
}
