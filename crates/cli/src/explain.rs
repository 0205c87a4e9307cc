//! `timberline explain`.

use std::fmt::Write;

use clap::Args;
use timberline_broker::config;
use timberline_client::Reason;

use crate::failure::{Failure, LOCAL_REASONS};
use crate::output::{columns, print_text};
use crate::runbook;

/// Explain an error's reason code, a configuration key, or an alert.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  timberline explain OUT_OF_ORDER_SEQUENCE
  timberline explain storage.journal_bytes
  timberline explain advertised.listeners       the equivalent of a Kafka broker setting
  timberline explain TimberlineLeaderless       what to do about the alert
  timberline explain                            list all names")]
pub(crate) struct ExplainArgs {
    /// A reason such as NOT_LEADER, a key such as log.segment_bytes, or an alert such as
    /// Leaderless.
    #[arg(value_name = "REASON|CONFIG-KEY|ALERT")]
    name: Option<String>,
}

pub(crate) fn run(args: &ExplainArgs) -> Result<(), Failure> {
    match &args.name {
        None => print_text(&list_all()),
        Some(name) => match explain(name) {
            Some(text) => print_text(&text),
            None => {
                let near = similar_name(name).map(|near| format!("; did you mean `{near}`?"));
                Err(Failure::failed(format!(
                    "`{name}` is neither a reason code nor a configuration key nor an alert{}",
                    near.unwrap_or_default()
                ))
                .next("Run `timberline explain` to list all names."))
            }
        },
    }
}

/// Returns the most similar known name.
fn similar_name(name: &str) -> Option<String> {
    let of_brokers = Reason::ALL.iter().map(|reason| reason.as_str());
    let reasons = of_brokers.chain(LOCAL_REASONS.iter().map(|(name, ..)| *name));
    let topic_keys = config::topic_keys().map(|(key, _)| key);
    let fixed = reasons.chain(topic_keys).chain(runbook::alerts());
    let keys = config::keys().into_iter().map(|key| key.path());
    let names: Vec<String> = fixed.map(str::to_owned).chain(keys).collect();
    config::nearest(name, names.iter().map(String::as_str)).map(str::to_owned)
}

fn explain(name: &str) -> Option<String> {
    let upper = name.to_ascii_uppercase().replace('-', "_");
    if let Some(reason) = Reason::parse(&upper) {
        let retry = if reason.is_retriable() {
            "yes: the same call may succeed later"
        } else {
            "no: the same call will fail again"
        };
        return Some(format!(
            "{reason}\n  {}\n  {}\n\n  gRPC code    {:?}\n  retriable    {retry}\n",
            reason.meaning(),
            reason.advice(),
            reason.code(),
        ));
    }
    if let Some((name, description, next)) = LOCAL_REASONS.iter().find(|(name, ..)| *name == upper)
    {
        return Some(format!(
            "{name}\n  {description}.\n  {next}\n\n  given by     the timberline command, not a broker\n"
        ));
    }
    config::explain(name)
        .or_else(|| topic_key(name))
        .or_else(|| crate::kafka_settings::explain(name))
        .or_else(|| runbook::page(name).map(str::to_owned))
}

/// Describes a topic configuration key and the broker key that provides its default, if any.
fn topic_key(name: &str) -> Option<String> {
    let (name, description) = config::topic_keys().find(|(key, _)| *key == name)?;
    let prefix = format!("Default for {name}");
    let keys = config::keys().into_iter();
    let default = keys
        .filter(|key| key.documentation.starts_with(&prefix))
        .map(|key| {
            format!(
                "  default      the broker's {}, {} unless configured\n",
                key.path(),
                key.default
            )
        });
    Some(format!(
        "{name}\n  {description}\n\n  set it with  timberline topic config TOPIC --set {name}=VALUE\n{}",
        default.collect::<String>()
    ))
}

fn list_all() -> String {
    let mut rows: Vec<_> = Reason::ALL
        .iter()
        .map(|reason| vec![reason.as_str().to_owned(), reason.advice().to_owned()])
        .collect();
    let local = |(name, description, _): &(&str, &str, &str)| {
        vec![(*name).to_owned(), format!("{description}.")]
    };
    rows.extend(LOCAL_REASONS.iter().map(local));
    let mut text = columns(&["REASON", "WHAT TO DO"], &[], rows);
    let keys = config::keys().into_iter();
    let rows = keys
        .map(|key| vec![key.path(), key.default.clone(), key.documentation])
        .collect();
    let _ = write!(
        text,
        "\n{}",
        columns(&["KEY", "DEFAULT", "WHAT IT DOES"], &[], rows)
    );
    let rows = config::topic_keys();
    let rows = rows.map(|(key, description)| vec![key.to_owned(), description.to_owned()]);
    let _ = write!(
        text,
        "\n{}",
        columns(&["TOPIC'S KEY", "WHAT IT DOES"], &[], rows.collect())
    );
    let alerts: Vec<_> = runbook::alerts().collect();
    let _ = writeln!(text, "\nALERTS\n{}", alerts.join(", "));
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_reason_and_key_is_explained() {
        for reason in Reason::ALL {
            let text = explain(reason.as_str()).unwrap();
            assert!(text.contains(reason.meaning()) && text.contains(reason.advice()));
        }
        for (name, ..) in LOCAL_REASONS {
            assert!(explain(name).is_some(), "{name}");
        }
        for key in config::keys() {
            assert!(explain(&key.path()).is_some(), "{}", key.path());
        }
        assert!(
            explain("retention.ms")
                .unwrap()
                .contains("log.retention_time")
        );
        for (key, description) in config::topic_keys() {
            assert!(explain(key).unwrap().contains(description), "{key}");
        }
        assert!(explain("not-leader").unwrap().starts_with("NOT_LEADER"));
        assert!(explain("NoController").unwrap().contains("## Resolution"));
        assert!(explain("nonsense").is_none());
        assert!(list_all().contains("retention.ms"));
    }

    #[test]
    fn similar_names_are_suggested() {
        for (name, meant) in [
            ("NOLEADER", "NO_LEADER"),
            ("UNREACHABEL", "UNREACHABLE"),
            ("retention.mss", "retention.ms"),
            ("log.segment_byte", "log.segment_bytes"),
            ("Leaderles", "Leaderless"),
        ] {
            assert_eq!(similar_name(name).as_deref(), Some(meant));
        }
    }
}
