//! OTLP spans for batches, in the trace named by the first record's `traceparent`.
//!
//! ```text
//!  produce   from the batch's arrival to its response
//!    append  on its shard: sequence check and append to the leader's log
//!    commit  until the batch is durable on a majority of the replicas
//! ```
//!
//! The time before `append` is validation and queueing in the shard's inbox. Batches with a
//! `traceparent` follow its sampling flag; a fraction of the others is sampled. Followers and reads
//! have no spans.
//!
//! Requires the `otlp` feature. Without it, these types are zero-sized no-ops. With it but without
//! an endpoint, a batch costs one comparison. The binary sets the tracer provider.

#[cfg(not(feature = "otlp"))]
mod none;
#[cfg(feature = "otlp")]
mod spans;

#[cfg(not(feature = "otlp"))]
pub(crate) use none::BatchTrace;
#[cfg(not(feature = "otlp"))]
pub use none::{Arrived, Tracing};
#[cfg(feature = "otlp")]
pub(crate) use spans::BatchTrace;
#[cfg(feature = "otlp")]
pub use spans::{Arrived, Tracing};
