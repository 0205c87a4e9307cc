//! `timberline demo`.

use std::io::{self, IsTerminal, Write};
use std::path::PathBuf;

use clap::Args;
use timberline_workload::demo::{self, DemoEvent, DemoOptions, DemoReport, PARTITIONS};

use crate::failure::Failure;
use crate::output::{Format, print, print_text};
use crate::signals::until_signal;
use crate::values::{parse_size, show_size};

/// Maximum bytes read from the file, which is held in memory.
const FILE_BYTES_MAX: u64 = 64 << 20;

/// Kill brokers while sending a file, then verify that no data was lost.
///
/// Runs three brokers in three racks on free ports, in a temporary directory that is removed
/// afterwards.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  timberline demo
  timberline demo --file /usr/share/dict/words --chunk 4KiB
  timberline demo -o json")]
pub(crate) struct DemoArgs {
    /// The file to send; only the first 64 MiB are used [default: the timberline binary].
    #[arg(long, value_name = "PATH")]
    file: Option<PathBuf>,

    /// Split the file into records of this size.
    #[arg(long, default_value = "64KiB", value_parser = parse_size, value_name = "SIZE")]
    chunk: usize,

    /// A broker is started in each of these racks.
    #[arg(
        long,
        default_value = "a,b,c",
        value_name = "RACK,…",
        value_delimiter = ','
    )]
    racks: Vec<String>,

    /// Output format. Progress goes to standard error unless the format is table.
    #[arg(short, long, value_enum, default_value_t)]
    output: Format,
}

pub(crate) async fn run(args: DemoArgs) -> Result<(), Failure> {
    let program = std::env::current_exe()
        .map_err(|error| Failure::failed(format!("locating the current executable: {error}")))?;
    let options = DemoOptions {
        file: args.file.unwrap_or_else(|| program.clone()),
        program,
        chunk_bytes: args.chunk,
        bytes_max: FILE_BYTES_MAX,
        racks: args.racks,
    };
    let quiet = !args.output.is_table();
    print_progress(quiet, INTRODUCTION)?;
    let story = |event: DemoEvent| {
        // Continue if standard output is closed; the error is detected at the end.
        let _ = print_progress(quiet, &format_event(&event));
    };
    let report = until_signal(Box::pin(demo::run(&options, Box::new(story)))).await??;
    let value = serde_json::to_value(&report)
        .map_err(|error| Failure::failed(format!("writing the result: {error}")))?;
    print(args.output, &value, || summary(&report))?;
    if report.is_clean() {
        Ok(())
    } else {
        Err(Failure::failed(
            "records are lost or wrong: this is a defect, please report it",
        ))
    }
}

fn print_progress(quiet: bool, text: &str) -> Result<(), Failure> {
    if quiet {
        let _ = io::stderr().write_all(text.as_bytes());
        return Ok(());
    }
    print_text(text)
}

const INTRODUCTION: &str = "Timberline is a replicated log broker: producers append records to partitions, consumers read them in order.\nIt acknowledges a record only when a majority of replicas have it on disk. This demo kills brokers under load.\n\n";

fn format_event(event: &DemoEvent) -> String {
    match event {
        DemoEvent::Started {
            brokers,
            dir,
            elapsed,
        } => {
            let mut text = format!(
                "  started   {} brokers in {} ms, data in {}\n",
                brokers.len(),
                elapsed.as_millis(),
                dir.display()
            );
            for broker in brokers {
                text.push_str(&format!(
                    "            broker {} in rack {}, process {}, on {}\n",
                    broker.id, broker.rack, broker.pid, broker.address
                ));
            }
            text
        }
        DemoEvent::Sending {
            file,
            bytes,
            pieces,
            replicas,
        } => format!(
            "  sending   {} ({}) in {pieces} pieces, each to {replicas} replicas\n",
            file.display(),
            show_size(i64::try_from(*bytes).unwrap_or(i64::MAX))
        ),
        DemoEvent::Killed {
            broker,
            leads,
            acknowledged,
            pieces,
        } => format!(
            "  kill -9   broker {}, process {}, which led {leads} of {PARTITIONS} partitions, with {acknowledged} of {pieces} pieces acknowledged\n",
            broker.id, broker.pid
        ),
        DemoEvent::FailedOver { elapsed } => format!(
            "  election  the remaining brokers lead all partitions after {} ms\n",
            elapsed.as_millis()
        ),
        DemoEvent::Restarted {
            broker,
            elapsed,
            caught_up,
        } => format!(
            "  restart   broker {} was ready after {} ms and caught up {} ms later\n",
            broker.id,
            elapsed.as_millis(),
            caught_up.as_millis()
        ),
        DemoEvent::Sent { acknowledged } => format!(
            "  sent      all {acknowledged} pieces are acknowledged; the producer saw no error. Killing a second broker:\n"
        ),
        DemoEvent::Read {
            read,
            brokers,
            identical,
        } => format!(
            "  read      {read} pieces back from the remaining {brokers} brokers: the file is {}\n",
            if *identical {
                "the same, byte for byte"
            } else {
                "NOT THE SAME"
            }
        ),
        _ => String::new(),
    }
}

fn summary(report: &DemoReport) -> String {
    let verdict = &report.verdict;
    let (on, off) = if io::stdout().is_terminal() && report.is_clean() {
        ("\u{1b}[32m", "\u{1b}[0m")
    } else {
        ("", "")
    };
    format!(
        "\n  acknowledged: {}\n  read:         {}\n  {on}lost: {}{off}\n  duplicated: {}\n\nThe demo killed two brokers and took {:.1} s. Try it yourself:\n  timberline dev up --detach\n  timberline topic create hello --partitions 3 --replication-factor 3\n  echo world | timberline produce hello\n  timberline dev kill 1\n  timberline consume hello --from beginning --until-end --bootstrap 127.0.0.1:7081\n  timberline dev down\n",
        verdict.acknowledged, verdict.read, verdict.lost, verdict.duplicated, report.seconds,
    )
}
