//! Why a copy ends.

use timberline_kafka::Code;

/// Why the copy can't go on.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// No broker of the other cluster answers.
    #[error("no broker responds at {address}: {cause}")]
    Unreachable {
        /// Where one was looked for.
        address: String,
        /// What the system said.
        cause: String,
    },
    /// The other cluster refuses.
    #[error("the source cluster rejected {what}: {}", .code.map_or_else(|| "an unknown error".to_owned(), |code| format!("{code:?}")))]
    Refused {
        /// The question.
        what: &'static str,
        /// Its answer.
        code: Option<Code>,
    },
    /// The other cluster does not let this user in.
    #[error("authentication with the source cluster failed: {0}")]
    Login(String),
    /// What came is no answer.
    #[error("{address} sent an invalid response: {cause}")]
    Unreadable {
        /// Who.
        address: String,
        /// Why.
        cause: String,
    },
    /// The cluster here refuses.
    #[error(transparent)]
    Here(#[from] timberline_client::Error),
    /// A broker of the other cluster is too old or too new.
    #[error("{address} supports no compatible version of {call}; Kafka 2.1 or later is required")]
    NotSpoken {
        /// Who.
        address: String,
        /// The call.
        call: &'static str,
    },
    /// All that can be copied is, and this can't.
    #[error("{}", listed(.0))]
    Incomplete(Vec<String>),
    /// Both are one.
    #[error("the source and the target are the same cluster")]
    Itself,
    /// A named topic is not there.
    #[error("the source cluster has no topic {topic}")]
    NoTopic {
        /// The topic.
        topic: String,
    },
}

/// Troubles that an error names; the others were told before.
const NAMED_MAX: usize = 10;

fn listed(troubles: &[String]) -> String {
    let mut named = troubles[..troubles.len().min(NAMED_MAX)].join("; ");
    if troubles.len() > NAMED_MAX {
        named += &format!("; and {} more", troubles.len() - NAMED_MAX);
    }
    named
}

/// What the cluster here said, without advice for whoever asked.
pub(crate) fn told(error: &timberline_client::Error) -> String {
    match error {
        timberline_client::Error::Api(error) => error.message.clone(),
        other => other.to_string(),
    }
}

impl Error {
    pub(crate) fn refused(what: &'static str, code: i16) -> Error {
        Error::Refused {
            what,
            code: Code::ALL.iter().copied().find(|one| one.number() == code),
        }
    }

    /// What happened, without advice for whoever asked.
    pub(crate) fn cause(&self) -> String {
        match self {
            Error::Here(error) => told(error),
            other => other.to_string(),
        }
    }

    /// Whether it may go on if it is tried again.
    pub(crate) fn passes(&self) -> bool {
        match self {
            Error::Unreachable { .. } | Error::Refused { .. } => true,
            Error::Here(error) => error.is_retriable(),
            _ => false,
        }
    }
}
