//! `timberline queue redrive` and `timberline group redrive`.

use std::ffi::OsString;
use std::num::NonZeroU32;
use std::os::unix::ffi::OsStringExt;

use clap::Args;
use clap_complete::ArgValueCandidates;
use serde_json::json;
use timberline_client::v1::{DeadLetterSummary, MissingOriginal};
use timberline_client::{Error, Reason, Redrive, RedriveOptions};
use timberline_json as json;

use crate::complete::{groups, queues, topics};
use crate::connect::AdminArgs;
use crate::failure::Failure;
use crate::output::{columns, print, printable, warn};
use crate::values::{count, parse_instant, show_time};

/// Return dead letters to the queue, with no attempts used.
///
/// The original records are delivered again, to this queue only. The dead-letter topic is
/// unchanged, and later redrives omit the dead letters that this one has handled. It stops at a
/// dead letter whose original retention or compaction has deleted.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  timberline queue redrive emails
  timberline queue redrive emails --reason 'code 75' --since -2h --dry-run
  timberline queue redrive emails --key customer-7 --rate 10
  timberline queue redrive emails --republish

TIME is RFC 3339 with a zone, @UNIX_TIME, or a relative time such as -15m.")]
pub(crate) struct QueueRedrive {
    #[arg(add = ArgValueCandidates::new(queues))]
    queue: String,
    #[command(flatten)]
    args: RedriveArgs,
}

/// Return the dead letters of a Rust service to its group.
///
/// The original records are handled again, by this group only. The dead-letter topic is
/// unchanged, and later redrives omit the dead letters that this one has handled. It stops at a
/// dead letter whose original retention or compaction has deleted.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  timberline group redrive billing
  timberline group redrive billing --reason timeout --since -2h --dry-run
  timberline group redrive billing --key customer-7 --rate 10
  timberline group redrive billing --republish

TIME is RFC 3339 with a zone, @UNIX_TIME, or a relative time such as -15m.")]
pub(crate) struct GroupRedrive {
    #[arg(add = ArgValueCandidates::new(groups))]
    group: String,
    #[command(flatten)]
    args: RedriveArgs,
}

#[derive(Debug, Args)]
struct RedriveArgs {
    /// Only records with this key.
    #[arg(long)]
    key: Option<OsString>,
    /// Only dead letters whose reason contains this text.
    #[arg(long, value_name = "TEXT", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    reason: Option<String>,
    /// Only records that became dead letters at or after this time.
    #[arg(long, value_name = "TIME", value_parser = parse_instant, allow_hyphen_values = true)]
    since: Option<i64>,
    /// Only records that became dead letters before this time.
    #[arg(long, value_name = "TIME", value_parser = parse_instant, allow_hyphen_values = true)]
    until: Option<i64>,
    /// Only records of this topic.
    #[arg(long, value_parser = clap::builder::NonEmptyStringValueParser::new(), add = ArgValueCandidates::new(topics))]
    topic: Option<String>,
    /// Only records of this partition.
    #[arg(long, value_name = "N")]
    partition: Option<i32>,
    /// Only the records at these original offsets, separated by commas.
    #[arg(long = "offset", value_name = "N,…", value_delimiter = ',')]
    offsets: Vec<i64>,
    /// Stop after this many dead letters.
    #[arg(long, value_name = "N")]
    limit: Option<u64>,
    /// Return at most this many records per second.
    #[arg(long, value_name = "N")]
    rate: Option<NonZeroU32>,
    /// List the selected dead letters without returning them. Their originals are not looked up.
    #[arg(long)]
    dry_run: bool,
    /// If an original is gone, append its copy to the topic, where every group reads it.
    #[arg(long)]
    republish: bool,
    /// If an original is gone, skip its dead letter.
    #[arg(long, conflicts_with = "republish")]
    skip_missing: bool,
    #[command(flatten)]
    common: AdminArgs,
}

impl RedriveArgs {
    fn options(&self) -> RedriveOptions {
        let mut options = RedriveOptions::default();
        options.missing = match (self.republish, self.skip_missing) {
            (true, _) => MissingOriginal::Republish,
            (_, true) => MissingOriginal::Skip,
            _ => MissingOriginal::Stop,
        };
        options.key = self.key.clone().map(|key| key.into_vec().into());
        (options.reason, options.topic) = (self.reason.clone(), self.topic.clone());
        (options.since_ms, options.until_ms) = (self.since, self.until);
        (options.partition, options.offsets) = (self.partition, self.offsets.clone());
        (options.limit, options.rate, options.dry_run) = (self.limit, self.rate, self.dry_run);
        options
    }
}

fn print_selection(
    args: &RedriveArgs,
    (noun, name): (&str, &str),
    found: &Redrive,
) -> Result<(), Failure> {
    let value =
        json!({noun: name, "matched": found.matched, "dead_letters": json::list(&found.selected)});
    print(args.common.output, &value, || {
        let row = |letter: &DeadLetterSummary| {
            vec![
                printable(&letter.topic),
                letter.partition.to_string(),
                letter.offset.to_string(),
                letter
                    .key
                    .as_deref()
                    .map_or("-".to_owned(), |key| printable(&json::key_text(key))),
                show_time(letter.timestamp_ms),
                printable(&letter.reason),
            ]
        };
        let headers = ["TOPIC", "PARTITION", "OFFSET", "KEY", "FAILED", "REASON"];
        let table = match found.selected.is_empty() {
            true => String::new(),
            false => columns(
                &headers,
                &headers[1..3],
                found.selected.iter().map(row).collect(),
            ),
        };
        format!(
            "{table}{} selected for {noun} {name}\n",
            count(found.matched, "dead letter")
        )
    })
}

pub(crate) async fn queue(
    QueueRedrive { queue, args }: QueueRedrive,
    failure: fn(Error) -> Failure,
) -> Result<(), Failure> {
    let (admin, options) = (args.common.admin().await?, args.options());
    let done = admin.redrive_selection(&queue, &options).await;
    report(&args, ("queue", &queue), &done.map_err(failure)?)
}

pub(crate) async fn group(GroupRedrive { group, args }: GroupRedrive) -> Result<(), Failure> {
    let (admin, options) = (args.common.admin().await?, args.options());
    let done = admin.redrive_group(&group, &options).await.map_err(|error| match error.reason() {
        Some(Reason::InvalidConfig) => Failure::from(error).next("Run the service with `ProcessOptions::dead_letter_topic`, and check `timberline cluster level`."),
        _ => error.into(),
    })?;
    report(&args, ("group", &group), &done)
}

fn report(args: &RedriveArgs, (noun, name): (&str, &str), done: &Redrive) -> Result<(), Failure> {
    if done.unknown_keys > 0 {
        warn(&format!(
            "--key left out {} without a copy of the key; select those with --offset, --since or --reason",
            count(done.unknown_keys, "dead letter")
        ));
    }
    if args.dry_run {
        if args.skip_missing || args.republish {
            warn(
                "a dry run does not find out which originals are gone; the console's preview does",
            );
        }
        return print_selection(args, (noun, name), done);
    }
    let value = json!({
        noun: name,
        "reopened": done.reopened,
        "republished": done.republished,
        "skipped": done.skipped,
        "stopped": done.stopped,
    });
    print(args.common.output, &value, || {
        let returned = count(done.reopened + done.republished, "record");
        let mut text = format!("returned {returned} to {noun} {name}");
        if done.republished > 0 {
            text += &format!(", {} by republishing", done.republished);
        }
        if done.skipped > 0 {
            text += &format!("; skipped {}", done.skipped);
        }
        text + "\n"
    })?;
    let advice = match args.republish {
        true => {
            "Correct the cause and repeat the command, or give up the missing records with --skip-missing."
        }
        false => {
            "Continue with --republish to append the dead letter's copy to the topic, or with --skip-missing."
        }
    };
    match done.stopped.first() {
        None => Ok(()),
        Some(cause) => {
            Err(Failure::failed(format!("the redrive stopped: {}", printable(cause))).next(advice))
        }
    }
}
