//! `timberline group explain`.

use std::time::Duration;

use clap::Args;
use clap_complete::ArgValueCandidates;
use serde_json::json;
use timberline_client::Reason;
use timberline_client::v1::ExplainGroupResponse;
use timberline_json as json;

use crate::complete::groups;
use crate::connect::AdminArgs;
use crate::failure::Failure;
use crate::output::{key_values, print, printable};
use crate::values::parse_duration;

/// Explain why a group is stuck or lagging: the cause, the evidence and the next command.
///
/// The status is healthy, problem or unknown. The exit code is 0 for all three.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  timberline group explain billing
  timberline group explain billing -o json | jq -r '.findings[].cause'")]
pub(super) struct ExplainArgs {
    #[arg(add = ArgValueCandidates::new(groups))]
    group: String,
    /// How long a record may remain uncommitted before its partition counts as lagging [default:
    /// 12s].
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    max_delay: Option<Duration>,
    #[command(flatten)]
    common: AdminArgs,
}

pub(super) async fn explain(args: ExplainArgs) -> Result<(), Failure> {
    let admin = args.common.admin().await?;
    let explanation = match admin.explain_group(&args.group, args.max_delay).await {
        Err(error) if error.reason() == Some(Reason::NoCoordinator) => {
            let cause = "the partition that stores the group has no leader, so members can neither join nor commit";
            return Err(Failure::from(error)
                .while_doing(cause)
                .next("See `timberline cluster health`."));
        }
        response => response?,
    };
    let value = json::merged(json!({"group": args.group}), json::of(&explanation));
    print(args.common.output, &value, || {
        text(&args.group, &explanation)
    })
}

fn text(group: &str, explanation: &ExplainGroupResponse) -> String {
    let mut blocks = vec![format!("group {group}: {}\n", explanation.status)];
    if explanation.findings.is_empty() {
        blocks[0] += &format!("{}\n", explanation.summary);
    }
    for finding in &explanation.findings {
        let mut rows = vec![(
            "cause",
            format!("{} [{}]", printable(&finding.summary), finding.cause),
        )];
        let labels = std::iter::once("evidence").chain(std::iter::repeat(""));
        rows.extend(labels.zip(finding.evidence.iter().map(|line| printable(line))));
        rows.extend([
            ("advice", finding.advice.clone()),
            ("next", printable(&finding.command)),
        ]);
        blocks.push(key_values(&rows));
    }
    if !explanation.notes.is_empty() {
        let notes = explanation
            .notes
            .iter()
            .map(|note| ("note", printable(note)));
        blocks.push(key_values(&notes.collect::<Vec<_>>()));
    }
    blocks.join("\n")
}
