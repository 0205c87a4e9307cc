//! Waits for long operations, and shows their progress.
//!
//! **Invariant.** A wait returns `Ok` only after the cluster has reported the goal. Every `--wait`
//! goes through [`Wait`], which reports the progress and the obstacle whenever they change.

use std::io::{self, Write};
use std::time::{Duration, Instant};

use clap::Args;
use serde_json::json;
use timberline_client::v1::{Operation, OperationState};
use timberline_client::{Admin, Error};
use timberline_json as json;

use crate::failure::{Failure, cause_of};
use crate::output::{Format, key_values, print, printable};
use crate::values::{parse_duration, show_duration};

/// A shorter wait reports nothing.
const REPORT_DELAY: Duration = Duration::from_secs(1);
/// Minimum interval between reports.
const REPORT_INTERVAL: Duration = Duration::from_secs(3);
/// The interval between polls grows from the first value to the second.
const POLL_INTERVALS: (Duration, Duration) =
    (Duration::from_millis(20), Duration::from_millis(500));

/// Options for waiting until an operation finishes.
#[derive(Debug, Args)]
pub(crate) struct WaitArgs {
    /// Wait until the operation finishes.
    #[arg(long)]
    wait: bool,
    /// Maximum time to wait (exit code 4 on timeout).
    #[arg(long, default_value = "1h", value_parser = parse_duration, value_name = "TIME")]
    wait_timeout: Duration,
}

/// A wait in progress.
pub(crate) struct Wait {
    begun: Instant,
    timeout: Duration,
    reported: String,
    report_at: Instant,
}

impl Wait {
    pub(crate) fn new(timeout: Duration) -> Wait {
        Wait {
            begun: Instant::now(),
            timeout,
            reported: String::new(),
            report_at: Instant::now() + REPORT_DELAY,
        }
    }

    /// Reports a changed state on standard error, and sleeps until the next poll. Fails at the timeout.
    pub(crate) async fn pause(&mut self, state: String) -> Result<(), Failure> {
        let waited = self.begun.elapsed();
        if waited > self.timeout {
            let timeout = show_duration(self.timeout);
            let cause = format!("the operation is still running after {timeout}: {state}");
            return Err(Failure::timed_out(cause)
                .next("Check its progress with `timberline broker operations`."));
        }
        if state != self.reported && Instant::now() >= self.report_at {
            // Ignore a closed standard error.
            let _ = writeln!(io::stderr(), "waiting: {}", printable(&state));
            (self.reported, self.report_at) = (state, Instant::now() + REPORT_INTERVAL);
        }
        tokio::time::sleep((waited / 10).clamp(POLL_INTERVALS.0, POLL_INTERVALS.1)).await;
        Ok(())
    }

    /// Sends a request until it succeeds or fails permanently. Operations outlast a change of the controller.
    pub(crate) async fn poll<T>(
        &mut self,
        request: impl AsyncFn() -> Result<T, Error>,
    ) -> Result<T, Failure> {
        loop {
            match request().await {
                Err(error)
                    if error.is_retriable() && self.pause(cause_of(&error)).await.is_ok() => {}
                result => return Ok(result?),
            }
        }
    }
}

impl WaitArgs {
    /// `None` without `--wait`.
    pub(crate) fn begin(&self) -> Option<Wait> {
        self.wait.then(|| Wait::new(self.wait_timeout))
    }

    /// Returns the operation's final state, or its current state without `--wait`.
    pub(crate) async fn wait(
        &self,
        admin: &Admin,
        mut operation: Operation,
    ) -> Result<Operation, Failure> {
        let Some(mut wait) = self.begin() else {
            return Ok(operation);
        };
        while operation.state() == OperationState::Running {
            wait.pause(progress(&operation)).await?;
            operation = wait
                .poll(async || admin.operation(&operation.operation_id).await)
                .await?;
        }
        Ok(operation)
    }
}

pub(crate) fn progress(operation: &Operation) -> String {
    let steps = format!("{} of {} done", operation.done, operation.total);
    match operation.message.as_str() {
        "" => steps,
        message => format!("{steps}; {message}"),
    }
}

/// Fails unless the operation is running or done.
pub(crate) fn check_outcome(operation: &Operation) -> Result<(), Failure> {
    if matches!(
        operation.state(),
        OperationState::Running | OperationState::Done
    ) {
        return Ok(());
    }
    let cause = format!(
        "the operation has ended as {}: {}",
        operation.state().as_str(),
        operation.message
    );
    Err(Failure::failed(cause.trim_end_matches([':', ' '])))
}

pub(crate) fn text(operation: &Operation) -> String {
    key_values(&[
        ("operation", operation.operation_id.clone()),
        ("kind", operation.kind().as_str().to_owned()),
        ("state", operation.state().as_str().to_owned()),
        ("done", format!("{} of {}", operation.done, operation.total)),
        ("message", operation.message.clone()),
    ])
}

/// Prints an operation, after waiting for it if requested. `None` indicates a dry run.
pub(crate) async fn show_operation(
    admin: &Admin,
    begun: Option<Operation>,
    waiting: &WaitArgs,
    output: Format,
) -> Result<(), Failure> {
    let Some(begun) = begun else {
        return print(output, &json!({"operation": null}), || {
            "validation succeeded; nothing was changed\n".to_owned()
        });
    };
    let operation = waiting.wait(admin, begun).await?;
    print(output, &json::of(&operation), || text(&operation))?;
    check_outcome(&operation)
}
