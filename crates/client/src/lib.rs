// The client library for applications: producer, consumers and admin client.
//
// **Architecture invariants.** This crate depends only on `/proto` and the record batch format,
// not on broker internals. Administrative resources are the generated messages of `v1`. Every
// buffer is bounded by an option. Every async function documents its cancel safety: the effect of dropping its future
// before completion.
//
// These link definitions take precedence over the guide's own. Its links to other pages work only in
// the repository, so the style shows their paths instead.
#![doc = r#"
[client]: Client
[client-options]: ClientOptions
[producer]: Producer
[producer-record]: ProducerRecord
[group-options]: GroupOptions
[process-options]: ProcessOptions
[consumed-record]: ConsumedRecord
[group-consumer]: GroupConsumer
[consumer]: Consumer
[error]: Error

<style>
.docblock a:is([href^="../../docs/"], [href^="../worker/"], [href^="examples/"]) { pointer-events: none; color: inherit; }
.docblock a:is([href^="../../docs/"], [href^="../worker/"])::after { content: " (" attr(href) ")"; }
</style>

"#]
#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]
#![warn(missing_debug_implementations)]
#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

pub mod admin;
mod backoff;
mod builders;
mod client;
mod connection;
mod consumer;
mod error;
mod group;
mod ids;
mod keepalive;
mod login;
mod metadata;
#[cfg(feature = "prometheus")]
mod metrics;
mod options;
mod process;
mod producer;
mod queue;
mod rejection;
mod transaction;
#[cfg(any(feature = "avro", feature = "json", feature = "protobuf"))]
mod typed;
mod types;

#[doc(no_inline)]
pub use admin::*;
pub use client::Client;
pub use consumer::{
    BatchRecord, ConsumedRecord, Consumer, ConsumerObserver, Outage, Position, RecordBatch,
    TopicReader,
};
pub use error::{Error, HandlerError, Result, TransportCause};
pub use group::{
    AssignedPartition, Assignor, Committer, GroupConsumer, GroupOptions, ListenerFuture,
    MemberState, OffsetCommit, PendingCommit, RebalanceListener, Revocation, TopicPartition,
};
pub use login::Login;
pub use options::{ClientOptions, Codec, ConsumerOptions, Isolation, OffsetReset, ProducerOptions};
pub use process::{Order, ProcessOptions};
pub use producer::{
    BatchInfo, Delivery, Observer, Partitioner, Partitioning, Producer, ProducerObserver,
    ProducerRecord, RecordMetadata, TraceSource, TrySendError,
};
pub use queue::{QueueConsumer, QueueOptions, QueueRecord};
pub use timberline_proto::causes::Cause as ErrorCause;
pub use timberline_proto::error::{ApiError, Reason};
pub use timberline_proto::internal_topics::is_internal as is_internal_topic;
pub use timberline_proto::{TopicId, v1};
pub use timberline_record::{NoTraceParent, TraceParent};
pub use timberline_tls::{ClientTls, Error as TlsError};
pub use transaction::{Transaction, TransactionOptions, TransactionalProducer};
#[cfg(any(feature = "avro", feature = "protobuf"))]
pub use typed::Schema;
#[cfg(any(feature = "avro", feature = "json", feature = "protobuf"))]
pub use typed::{Format, TypedProducer};

/// Checks that the code in the project's README compiles.
#[cfg(doctest)]
#[doc = include_str!("../../../README.md")]
struct Readme;

/// Checks that the code in `docs/using/queues.md` compiles.
#[cfg(doctest)]
#[doc = include_str!("../../../docs/using/queues.md")]
struct QueuesPage;
