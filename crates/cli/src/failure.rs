//! Command errors and their exit codes.

use std::io::{self, Write};
use std::process::ExitCode;

use timberline_client::{Error as ClientError, ErrorCause, Reason, TransportCause};
use timberline_workload::Error as WorkloadError;

/// Exit code: the command failed.
pub(crate) const FAILED: u8 = 1;
/// Exit code: the command line is invalid.
pub(crate) const USAGE: u8 = 2;
/// Exit code: the check ran and found a problem.
pub(crate) const UNHEALTHY: u8 = 3;
/// Exit code: the command timed out.
pub(crate) const TIMED_OUT: u8 = 4;

/// Exit code: the broker was removed from its cluster, so restarting it will not help.
pub(crate) const REMOVED: u8 = timberline_workload::REMOVED_EXIT_CODE;

/// Advice for a listener that requires TLS.
pub(crate) const USE_TLS: &str = "Specify the brokers' CA with --tls-ca FILE (TIMBERLINE_TLS_CA), or trust the system CAs with --tls.";

/// Client-side error reasons that `explain` lists in addition to the broker's ([`Reason`]).
pub(crate) const LOCAL_REASONS: &[(&str, &str, &str)] = &[
    (
        UNREACHABLE,
        "no broker responds at the address",
        "Start a broker with `timberline server`, or specify another address with --bootstrap HOST:PORT (TIMBERLINE_BOOTSTRAP).",
    ),
    (
        WRONG_PORT,
        "the address serves a different protocol than the command needs",
        "By default, --bootstrap takes port 7071 (gRPC), --http takes 7073, and the mirror's --from takes 9092 (Kafka).",
    ),
    (
        TLS_REFUSED,
        "the TLS handshake between client and broker failed",
        "Check that --tls-ca (TIMBERLINE_TLS_CA), --tls-certificate and the --bootstrap host match the brokers' TLS configuration, and renew any expired certificates; see docs/operating/security.md.",
    ),
    (
        NO_ANSWER,
        "no response before the timeout; the change may or may not have been applied",
        "See `timberline cluster info`; then try again, or increase --request-timeout.",
    ),
    (
        BAD_INPUT,
        "the input cannot be parsed into records",
        "Correct the input at the line given in the error message.",
    ),
    (
        OUTCOME_UNKNOWN,
        "records may or may not have been written",
        "Read the end of the partition: `timberline consume TOPIC --tail 10 --until-end`.",
    ),
    (
        DATA_DIR_IN_USE,
        "another process has the data directory open",
        "Stop that process, or choose another --data-dir.",
    ),
    (
        DATA_DIR_DAMAGED,
        "the data directory cannot be opened because an essential file is damaged",
        "In a cluster, move the directory aside and start the broker with an empty --data-dir to restore it from its peers. `timberline verify log --data-dir DIR` shows the contents of the damaged directory; nothing was changed.",
    ),
    (
        DATA_DIR_UNUSABLE,
        "the data directory cannot be created, read or written",
        "Correct the file system error shown in the message, or choose another --data-dir.",
    ),
    (
        CONFIG_INVALID,
        "the broker configuration contains an invalid key or value",
        "See `timberline explain SECTION.KEY`, or docs/reference/configuration.md.",
    ),
    (
        ADDRESS_IN_USE,
        "the address is already in use",
        "Stop the process using that port, or choose another with --grpc-listen, --kafka-listen, --peer-listen or --http-listen.",
    ),
    (
        ADDRESS_UNUSABLE,
        "the address does not belong to this host, or the broker lacks permission to bind it",
        "Set --grpc-listen, --http-listen, --kafka-listen and --peer-listen to an address that `ip address` shows, such as [::1]:7071 on a host without IPv4.",
    ),
    (
        NOT_BUILT,
        "this feature is not available in this binary",
        "`timberline --help` lists the available commands.",
    ),
];

pub(crate) const UNREACHABLE: &str = "UNREACHABLE";
pub(crate) const WRONG_PORT: &str = "WRONG_PORT";
pub(crate) const TLS_REFUSED: &str = "TLS_REFUSED";
pub(crate) const NO_ANSWER: &str = "NO_ANSWER";
pub(crate) const BAD_INPUT: &str = "BAD_INPUT";
pub(crate) const OUTCOME_UNKNOWN: &str = "OUTCOME_UNKNOWN";
pub(crate) const DATA_DIR_IN_USE: &str = "DATA_DIR_IN_USE";
pub(crate) const DATA_DIR_DAMAGED: &str = "DATA_DIR_DAMAGED";
pub(crate) const DATA_DIR_UNUSABLE: &str = "DATA_DIR_UNUSABLE";
pub(crate) const CONFIG_INVALID: &str = "CONFIG_INVALID";
pub(crate) const ADDRESS_IN_USE: &str = "ADDRESS_IN_USE";
pub(crate) const ADDRESS_UNUSABLE: &str = "ADDRESS_UNUSABLE";
pub(crate) const NOT_BUILT: &str = "NOT_BUILT";

/// An error's cause in a few words, without advice.
pub(crate) fn cause_of(error: &ClientError) -> String {
    match error {
        ClientError::Transport {
            address, message, ..
        } => format!("cannot reach {address}: {message}"),
        ClientError::Api(error) => error.message.clone(),
        _ => error.to_string(),
    }
}

/// A command failure as reported to the user.
#[derive(Debug)]
pub(crate) struct Failure {
    code: u8,
    cause: String,
    reason: Option<&'static str>,
    next: Option<String>,
    /// Suppresses the report because standard output was closed.
    quiet: bool,
}

impl Failure {
    fn new(code: u8, cause: impl Into<String>) -> Failure {
        Failure {
            code,
            cause: cause.into(),
            reason: None,
            next: None,
            quiet: false,
        }
    }

    pub(crate) fn cause(&self) -> &str {
        &self.cause
    }

    pub(crate) fn failed(cause: impl Into<String>) -> Failure {
        Failure::new(FAILED, cause)
    }

    /// A signal ended a command that had a goal.
    pub(crate) fn interrupted(signal: &str) -> Failure {
        Failure::failed(format!("interrupted by {signal}"))
    }

    /// Whether the reader of standard output has closed it.
    pub(crate) fn is_closed_output(&self) -> bool {
        self.quiet
    }

    pub(crate) fn usage(cause: impl Into<String>) -> Failure {
        Failure::new(USAGE, cause)
    }

    pub(crate) fn unhealthy(cause: impl Into<String>) -> Failure {
        Failure::new(UNHEALTHY, cause)
    }

    pub(crate) fn timed_out(cause: impl Into<String>) -> Failure {
        Failure::new(TIMED_OUT, cause).reason(NO_ANSWER)
    }

    /// A broker can no longer be a member of its cluster.
    pub(crate) fn removed(cause: impl Into<String>) -> Failure {
        Failure::new(REMOVED, cause).next(
            "To use a removed or replaced broker again, start it with an empty directory. A broker whose release is too old keeps its directory, and needs an upgrade.",
        )
    }

    /// Sets the reason code. Also sets that reason's default advice, unless advice is already set.
    pub(crate) fn reason(mut self, reason: &'static str) -> Failure {
        self.reason = Some(reason);
        if self.next.is_none() {
            let local = LOCAL_REASONS.iter().find(|(name, ..)| *name == reason);
            self.next = local.map(|(.., next)| (*next).to_owned());
        }
        self
    }

    /// Sets the suggested next step.
    pub(crate) fn next(mut self, next: impl Into<String>) -> Failure {
        self.next = Some(next.into());
        self
    }

    /// Appends a further suggestion.
    pub(crate) fn also(mut self, more: &str) -> Failure {
        self.next = Some(match self.next {
            Some(next) => format!("{next} {more}"),
            None => more.to_owned(),
        });
        self
    }

    /// Prefixes the cause with the operation that failed.
    pub(crate) fn while_doing(mut self, description: &str) -> Failure {
        self.cause = format!("{description}: {}", self.cause);
        self
    }

    /// Prints the failure to standard error.
    pub(crate) fn report(&self) -> ExitCode {
        if self.quiet {
            return ExitCode::SUCCESS;
        }
        let mut text = format!("error: {}", self.cause.trim_end());
        if let Some(reason) = self.reason {
            text.push_str(&format!(" [{reason}]"));
        }
        if let Some(next) = &self.next {
            text.push_str(&format!("\n  next: {next}"));
        }
        // Only the message itself may break lines, not a name that it quotes.
        let arguments = std::env::args_os().filter_map(|argument| argument.into_string().ok());
        for argument in arguments.filter(|argument| argument.trim().contains('\n')) {
            let value = argument
                .split_once('=')
                .filter(|_| argument.starts_with("--"));
            let value = value.map_or(argument.as_str(), |(_, value)| value);
            text = text.replace(value, &crate::terminal::printable(value));
        }
        // Ignore a closed standard error.
        let _ = writeln!(io::stderr(), "{}", crate::terminal::printable_lines(&text));
        ExitCode::from(self.code)
    }

    #[cfg(test)]
    pub(crate) fn code(&self) -> u8 {
        self.code
    }
}

impl From<ClientError> for Failure {
    fn from(error: ClientError) -> Failure {
        match &error {
            ClientError::Api(api) => {
                let code = match api.reason {
                    Some(Reason::Timeout) => TIMED_OUT,
                    _ => FAILED,
                };
                let mut failure = Failure::new(code, api.message.clone());
                let unnamed = api.reason == Some(Reason::InvalidArgument);
                if let Some(field) = api.field.as_ref().filter(|_| unnamed) {
                    failure.cause = format!("{} (field {field})", failure.cause);
                }
                if let Some(reason) = api.reason {
                    failure = failure.next(reason.advice()).reason(reason.as_str());
                }
                // The message has its own remedy.
                if api.reason == Some(Reason::NotSupported)
                    && api.has_cause(ErrorCause::RegistryDisabled)
                {
                    failure = failure.next("See docs/using/schema-registry.md.");
                }
                failure
            }
            ClientError::Transport {
                address,
                message,
                causes,
            } => {
                let failure = Failure::failed(format!("cannot reach {address}: {message}"));
                match causes.iter().min() {
                    Some(TransportCause::WrongListener) => failure.reason(WRONG_PORT),
                    Some(TransportCause::TlsRequired) => failure.next(USE_TLS).reason(TLS_REFUSED),
                    Some(TransportCause::TlsFailed) => failure.reason(TLS_REFUSED),
                    _ => failure.reason(UNREACHABLE),
                }
            }
            ClientError::Timeout {
                what: description,
                after,
            } => Failure::timed_out(format!("{description} got no response within {after:?}")),
            ClientError::DeliveryTimeout {
                outcome_unknown, ..
            } => {
                let failure = Failure::timed_out(error.to_string()).next(
                    "See `timberline cluster health` and `timberline partition list --unhealthy`; \
                     then try again, or increase --timeout.",
                );
                if *outcome_unknown {
                    failure.reason(OUTCOME_UNKNOWN)
                } else {
                    failure
                }
            }
            ClientError::OutcomeUnknown { .. } => {
                Failure::failed(error.to_string()).reason(OUTCOME_UNKNOWN)
            }
            ClientError::InvalidRecord { .. } => {
                Failure::failed(error.to_string()).reason(BAD_INPUT)
            }
            ClientError::InvalidOption { .. } => Failure::usage(error.to_string()),
            ClientError::OffsetOutOfRange {
                log_start,
                high_watermark,
                offset,
                topic,
                partition,
            } => Failure::failed(format!(
                "offset {offset} of {topic}/{partition} is out of range, there are offsets \
                 {log_start} to {high_watermark}"
            ))
            .next("Use --from beginning, --from end, or an offset within the range.")
            .reason(Reason::OffsetOutOfRange.as_str()),
            ClientError::DataDamaged { .. } | ClientError::CorruptBatch { .. } => {
                Failure::failed(error.to_string())
                    .next(
                        "Skip damaged records with `--skip-damaged`. `timberline verify tier` \
                         lists the damage in tiered storage, and `timberline verify log` that on \
                         a stopped broker's disk.",
                    )
                    .reason(Reason::DataDamaged.as_str())
            }
            _ => Failure::failed(error.to_string()),
        }
    }
}

impl From<WorkloadError> for Failure {
    fn from(error: WorkloadError) -> Failure {
        match error {
            WorkloadError::Client(error) => error.into(),
            WorkloadError::Invalid(description) => Failure::usage(description),
            WorkloadError::Starved { .. } => Failure::timed_out(error.to_string()).next(
                "Reduce --records, or produce more: `timberline bench produce TOPIC --records N`.",
            ),
            _ => Failure::failed(error.to_string()),
        }
    }
}

/// Converts errors from writing to standard output. A broken pipe ends the command silently.
impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Failure {
        let mut failure = Failure::failed(format!("writing to standard output: {error}"));
        failure.quiet = error.kind() == io::ErrorKind::BrokenPipe;
        failure
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exit_codes_follow_the_cause() {
        let timeout = ClientError::Timeout {
            what: "X".to_owned(),
            after: std::time::Duration::from_secs(1),
        };
        assert_eq!(Failure::from(timeout).code(), TIMED_OUT);
        let transport = ClientError::Transport {
            address: "a".to_owned(),
            message: "refused".to_owned(),
            causes: vec![TransportCause::Unreachable],
        };
        let failure = Failure::from(transport);
        assert_eq!(
            (failure.code(), failure.reason),
            (FAILED, Some(UNREACHABLE))
        );
        assert!(
            failure
                .next
                .is_some_and(|next| next.contains("timberline server"))
        );
        assert_eq!(
            Failure::from(WorkloadError::Invalid(String::new())).code(),
            USAGE
        );
    }
}
