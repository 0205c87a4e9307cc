//! A no-op replacement for `spans`.

use timberline_config::BrokerConfig;
use timberline_record::Batch;

use crate::partition::Outcome;

pub struct Tracing;

/// When a batch arrived.
pub struct Arrived;

/// A batch's trace.
#[derive(Default)]
pub struct BatchTrace(());

impl Tracing {
    pub fn new(_: &BrokerConfig) -> Tracing {
        Tracing
    }

    #[inline]
    pub fn arrived(&self) -> Arrived {
        Arrived
    }

    #[inline]
    pub fn begin(&self, _: Arrived, _: &str, _: i32, _: &Batch) -> BatchTrace {
        BatchTrace(())
    }
}

impl BatchTrace {
    #[inline]
    pub(crate) fn taken(&mut self) {}

    #[inline]
    pub fn appended(&mut self) {}

    #[inline]
    pub(crate) fn acknowledged(self, _: &Outcome) {}
}
