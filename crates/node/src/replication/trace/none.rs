//! A no-op replacement for `spans`.

use timberline_record::Batch;

use crate::base::config::BrokerConfig;
use crate::replication::partition::Outcome;

pub(crate) struct Tracing;

/// When a batch arrived.
pub(crate) struct Arrived;

/// A batch's trace.
#[derive(Default)]
pub(crate) struct BatchTrace(());

impl Tracing {
    pub(crate) fn new(_: &BrokerConfig) -> Tracing {
        Tracing
    }

    #[inline]
    pub(crate) fn arrived(&self) -> Arrived {
        Arrived
    }

    #[inline]
    pub(crate) fn begin(&self, _: Arrived, _: &str, _: i32, _: &Batch) -> BatchTrace {
        BatchTrace(())
    }
}

impl BatchTrace {
    #[inline]
    pub(crate) fn taken(&mut self) {}

    #[inline]
    pub(crate) fn appended(&mut self) {}

    #[inline]
    pub(crate) fn acknowledged(self, _: &Outcome) {}
}
