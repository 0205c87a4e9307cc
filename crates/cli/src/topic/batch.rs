//! Runs a command for several topics, and combines the results.

use std::io::{Write, stderr};

use serde_json::{Value, json};
use timberline_client::Admin;

use crate::confirm::confirm_for;
use crate::failure::Failure;
use crate::output::{Format, print, printable};
use crate::values::count;

/// The result for one topic.
pub(super) struct Report {
    value: Value,
    text: String,
    /// If the result does not name its topic, the field that holds it in a list of topics.
    field: Option<&'static str>,
    /// A failure of some partitions.
    pub(super) failure: Option<Failure>,
}

impl Report {
    pub(super) fn new(value: Value, text: String) -> Report {
        Report {
            value,
            text,
            field: None,
            failure: None,
        }
    }

    pub(super) fn nested_in(self, field: &'static str) -> Report {
        Report {
            field: Some(field),
            ..self
        }
    }
}

/// A failure for one topic does not stop the others. Unless `is_single`, the output is a list.
pub(super) async fn for_each(
    names: &[String],
    is_single: bool,
    output: Format,
    run: impl AsyncFn(&str) -> Result<Report, Failure>,
) -> Result<(), Failure> {
    if let (true, [name]) = (is_single, names) {
        let report = run(name).await?;
        print(output, &report.value, || report.text)?;
        return report.failure.map_or(Ok(()), Err);
    }
    let (mut values, mut failures, mut printed) = (Vec::new(), Vec::new(), Ok(()));
    for name in names {
        let report = run(name).await.unwrap_or_else(|failure| {
            let value = json!({"name": name, "error": failure.cause()});
            Report {
                failure: Some(failure),
                ..Report::new(value, String::new())
            }
        });
        let (value, text) = match report.field {
            Some(field) => (
                json!({"name": name, field: report.value}),
                format!("{name}\n{}", report.text),
            ),
            None => (report.value, report.text),
        };
        if output.is_table() {
            // A closed output must not leave the remaining topics unchanged.
            let separator = if text.lines().count() > 1 { "\n" } else { "" };
            printed = printed.and(print(output, &value, || text + separator));
        }
        values.push(value);
        failures.extend(report.failure.map(|failure| failure.while_doing(name)));
    }
    printed = printed.and(print(output, &values.into(), String::new));
    let last = failures.pop();
    for failure in failures {
        let _ = failure.report();
    }
    last.map_or(printed, Err)
}

/// Asks for the name of one topic, or lists several and asks for their number.
pub(super) async fn confirm_all(
    admin: &Admin,
    target: &str,
    names: &[String],
    action: &str,
) -> Result<(), Failure> {
    match names {
        [] => Ok(()),
        [name] => confirm_for(admin, target, names, ("topic's name", name), action).await,
        _ => {
            let _ = writeln!(
                stderr(),
                "{}: {}",
                count(names.len(), "topic"),
                printable(&names.join(", "))
            );
            confirm_for(
                admin,
                target,
                names,
                ("number of topics", &names.len().to_string()),
                action,
            )
            .await
        }
    }
}
