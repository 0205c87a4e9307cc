//! Obtains the producer ID and bumps its epoch.

use std::time::Duration;

use timberline_proto::error::Reason;
use timberline_proto::v1;

use super::Driver;
use crate::error::{Error, Result};
use crate::producer::core::Epoch;
use crate::producer::shared::Command;

/// The highest epoch that the record format supports.
const MAX_EPOCH: i16 = i16::MAX;

impl Driver {
    pub(super) fn init_producer(&mut self, bump: Option<Epoch>, pause: Duration) {
        // The request is retried indefinitely; waiting batches fail at their own deadlines.
        let bump = bump.filter(|epoch| epoch.epoch < MAX_EPOCH);
        let client = self.client.clone();
        let reply = self.command_sender.clone();
        tokio::spawn(async move {
            tokio::time::sleep(pause).await;
            let request = v1::InitProducerRequest {
                producer_id: bump.map(|epoch| epoch.producer_id),
                producer_epoch: bump.map(|epoch| i32::from(epoch.epoch)),
            };
            let response = client
                .quick_call("InitProducer", |connection| async move {
                    connection.producer().init_producer(request).await
                })
                .await;
            let epoch = response.and_then(|response| read_epoch(&response, bump));
            let _ = reply.send(Command::Initialized(bump, epoch)).await;
        });
    }

    pub(super) fn on_init_failure(&mut self, bump: Option<Epoch>, error: &Error) {
        tracing::warn!(%error, "could not obtain a producer epoch");
        let about_id = matches!(
            error.reason(),
            Some(Reason::ProducerFenced | Reason::UnknownProducer | Reason::OutOfOrderSequence)
        );
        // An earlier attempt whose response was lost may have bumped the epoch. Request a new ID
        // instead.
        let new_id = bump.is_some() && about_id;
        if error.is_retriable() || new_id {
            let pause = self.init_backoff.next_delay();
            return self.init_producer(bump.filter(|_| !new_id), pause);
        }
        self.core
            .epoch_rejected(false, Some(error), &mut self.actions);
        self.act();
    }
}

/// Validates the producer ID and epoch that the broker granted.
fn read_epoch(response: &v1::InitProducerResponse, bump: Option<Epoch>) -> Result<Epoch> {
    let epoch = i16::try_from(response.producer_epoch)
        .ok()
        .filter(|&epoch| epoch >= 0);
    let granted = epoch
        .filter(|_| response.producer_id >= 0)
        .map(|epoch| Epoch {
            producer_id: response.producer_id,
            epoch,
        });
    granted
        .filter(|&granted| Some(granted) != bump)
        .ok_or_else(|| Error::Protocol {
            message: format!(
                "InitProducer granted id {} and epoch {}, which is out of range or not new",
                response.producer_id, response.producer_epoch
            ),
        })
}
