//! Obtains the producer ID and bumps its epoch.

use std::time::Duration;

use timberline_proto::error::Reason;
use timberline_proto::v1;

use super::{Command, Driver};
use crate::error::{Error, Result};
use crate::producer::core::Epoch;

/// The highest epoch that the record format supports.
const MAX_EPOCH: i16 = i16::MAX;

impl Driver {
    pub(super) fn init_producer(&mut self, bump: Option<Epoch>, pause: Duration) {
        // Retried indefinitely; waiting batches fail at their own deadlines.
        let bump = bump.filter(|epoch| epoch.epoch < MAX_EPOCH);
        let client = self.client.clone();
        let reply = self.to_self.clone();
        tokio::spawn(async move {
            tokio::time::sleep(pause).await;
            let request = v1::InitProducerRequest {
                producer_id: bump.map(|epoch| epoch.producer_id),
                producer_epoch: bump.map(|epoch| i32::from(epoch.epoch)),
            };
            let answer = client
                .call_soon("InitProducer", |connection| async move {
                    connection.producer().init_producer(request).await
                })
                .await;
            let epoch = answer.and_then(|answer| read_epoch(&answer, bump));
            let _ = reply.send(Command::Initialized(bump, epoch)).await;
        });
    }

    pub(super) fn on_not_initialized(&mut self, bump: Option<Epoch>, error: &Error) {
        tracing::warn!(%error, "could not obtain a producer epoch");
        let about_id = matches!(
            error.reason(),
            Some(Reason::ProducerFenced | Reason::UnknownProducer | Reason::OutOfOrderSequence)
        );
        // An earlier attempt whose response was lost may have bumped the epoch. Request a new ID
        // instead.
        let new_id = bump.is_some() && about_id;
        if error.is_retriable() || new_id {
            let pause = self.init_backoff.next_pause();
            return self.init_producer(bump.filter(|_| !new_id), pause);
        }
        self.core
            .epoch_refused(false, Some(error), &mut self.actions);
        self.act();
    }
}

/// Validates the producer ID and epoch that the broker granted.
fn read_epoch(answer: &v1::InitProducerResponse, bump: Option<Epoch>) -> Result<Epoch> {
    let epoch = i16::try_from(answer.producer_epoch)
        .ok()
        .filter(|&epoch| epoch >= 0);
    let granted = epoch
        .filter(|_| answer.producer_id >= 0)
        .map(|epoch| Epoch {
            producer_id: answer.producer_id,
            epoch,
        });
    granted
        .filter(|&granted| Some(granted) != bump)
        .ok_or_else(|| Error::Protocol {
            message: format!(
                "InitProducer granted id {} and epoch {}, which is out of range or not new",
                answer.producer_id, answer.producer_epoch
            ),
        })
}
