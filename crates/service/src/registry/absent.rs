//! The registry of a build without the `registry` feature. It rejects what it cannot check.

use std::sync::Arc;

use timberline_base::metrics::text::Text;
use timberline_base::tasks::Task;
use timberline_config::AvroEncoding;
use timberline_config::BrokerConfig;
use timberline_coordinators::coordinator::Host;
use timberline_proto::error::{ApiError, Reason};
use timberline_proto::{internal as pb, v1};
use timberline_record::{Batch, Record};
use timberline_replication::partition::{Partition, TopicHandle};

use super::Acls;

pub(crate) struct Registry;

pub(crate) enum Decoder {}

fn absent<T>() -> Result<T, ApiError> {
    Err(ApiError::new(
        Reason::NotSupported,
        "this broker was built without the schema registry",
    ))
}

pub(crate) fn is_change(_: &v1::CallRegistryRequest) -> bool {
    false
}

impl Registry {
    pub(crate) fn new(_: &Arc<Host>, _: &BrokerConfig) -> Arc<Registry> {
        Arc::new(Registry)
    }

    pub(crate) async fn run(self: Arc<Self>, task: Task) {
        task.waits();
        std::future::pending().await
    }

    pub(crate) async fn call(
        &self,
        _: &v1::CallRegistryRequest,
        _: Acls,
    ) -> Result<v1::CallRegistryResponse, ApiError> {
        absent()
    }

    pub(crate) async fn catch_up(&self) -> Result<(), ApiError> {
        absent()
    }

    pub(crate) async fn id_bound(&self) -> i32 {
        super::IDS_SKIPPED
    }

    pub(crate) async fn status(&self) -> Result<v1::RegistryStatus, ApiError> {
        absent()
    }

    pub(crate) async fn promotion_problem(&self, _: bool) -> Result<Option<String>, ApiError> {
        absent()
    }

    pub(crate) async fn validate_batch(
        &self,
        _: &TopicHandle,
        _: &Partition,
        _: &Batch,
    ) -> Result<(), ApiError> {
        absent()
    }

    pub(crate) async fn validate_records(
        &self,
        _: &TopicHandle,
        _: &[v1::ProduceRecord],
    ) -> Result<(), ApiError> {
        absent()
    }

    pub(crate) async fn decoder(&self, _: Acls) -> Option<Decoder> {
        None
    }

    pub(crate) async fn encoder(&self, _: i32, _: Acls) -> Result<Encoder, ApiError> {
        absent()
    }

    pub(crate) fn write_metrics(&self, _: &mut Text) {}
}

impl Decoder {
    pub(crate) fn decode(&self, _: &Record) -> [Option<pb::ConsoleDecoded>; 2] {
        match *self {}
    }
}

/// No schema exists in this build.
pub enum Encoder {}

impl Encoder {
    /// Says which of the schema's rules are not executed.
    pub fn warning(&self) -> Option<String> {
        None
    }

    /// Cannot be called.
    pub fn has_type(&self, _: &str) -> bool {
        match *self {}
    }

    /// # Errors
    /// None, because it cannot be called.
    pub fn encode(&self, _: &[u8], _: Option<AvroEncoding>) -> Result<Vec<u8>, String> {
        match *self {}
    }
}
