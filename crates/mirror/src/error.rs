//! The mirror's error type.

use timberline_kafka::Code;

/// An error that stops the mirror.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// No source broker responds.
    #[error("no broker responds at {address}: {cause}")]
    Unreachable {
        /// The address that was tried.
        address: String,
        /// The underlying error.
        cause: String,
    },
    /// The source cluster rejected a request.
    #[error("the source cluster rejected {what}: {}", .code.map_or_else(|| "an unknown error".to_owned(), |code| format!("{code:?}")))]
    Rejected {
        /// A description of the request.
        what: &'static str,
        /// The Kafka error code, if recognized.
        code: Option<Code>,
    },
    /// Authentication with the source cluster failed.
    #[error("authentication with the source cluster failed: {0}")]
    Authentication(String),
    /// A renewable token could not be obtained, or was rejected.
    #[error("authentication with the source cluster failed: {0}")]
    Token(String),
    /// A response could not be decoded.
    #[error("{address} sent an invalid response: {cause}")]
    InvalidResponse {
        /// The broker's address.
        address: String,
        /// The decoding error.
        cause: String,
    },
    /// A request to the target cluster failed.
    #[error(transparent)]
    Target(#[from] timberline_client::Error),
    /// A source broker supports no compatible version of an API.
    #[error("{address} supports no compatible version of {call}")]
    UnsupportedApi {
        /// The broker's address.
        address: String,
        /// The API name.
        call: &'static str,
    },
    /// The mirror finished, but the listed items could not be copied.
    #[error("{}", format_problems(.0))]
    Incomplete(Vec<String>),
    /// A partition could not be read to its end.
    #[error("{0}")]
    Unreadable(String),
    /// The source and the target are the same cluster.
    #[error("the source and the target are the same cluster")]
    SameCluster,
    /// All topics were requested, but the source may not show all of them.
    #[error(
        "the source's ACLs may hide topics from this user, and those would be omitted; allow it to describe all topics, or name the topics with --topic"
    )]
    HiddenTopics,
    /// A requested topic does not exist in the source.
    #[error("the source cluster has no topic {topic}")]
    NoTopic {
        /// The topic.
        topic: String,
    },
}

/// Maximum number of problems listed in an error. The remaining problems were reported earlier.
const LISTED_PROBLEMS_MAX: usize = 10;

fn format_problems(problems: &[String]) -> String {
    let mut named = problems[..problems.len().min(LISTED_PROBLEMS_MAX)].join("; ");
    if problems.len() > LISTED_PROBLEMS_MAX {
        named += &format!("; and {} more", problems.len() - LISTED_PROBLEMS_MAX);
    }
    named
}

/// Returns the target cluster's error message without the client's advice.
pub(crate) fn bare_message(error: &timberline_client::Error) -> String {
    match error {
        timberline_client::Error::Api(error) => error.message.clone(),
        other => other.to_string(),
    }
}

impl Error {
    pub(crate) fn rejected(what: &'static str, code: i16) -> Error {
        Error::Rejected {
            what,
            code: Code::ALL
                .iter()
                .copied()
                .find(|known| known.number() == code),
        }
    }

    /// Returns the error message without the client's advice.
    pub(crate) fn cause(&self) -> String {
        match self {
            Error::Target(error) => bare_message(error),
            other => other.to_string(),
        }
    }

    /// Whether the source's ACLs deny access to a topic.
    pub(crate) fn is_denial(&self) -> bool {
        matches!(
            self,
            Error::Rejected {
                code: Some(Code::TopicAuthorizationFailed),
                ..
            }
        )
    }

    /// Whether a retry may succeed.
    pub(crate) fn is_retriable(&self) -> bool {
        match self {
            Error::Unreachable { .. } | Error::Rejected { .. } | Error::Token(_) => true,
            Error::Target(error) => error.is_retriable(),
            _ => false,
        }
    }
}
