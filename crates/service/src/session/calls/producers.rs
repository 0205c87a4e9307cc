//! Allocates producer IDs and epochs.

use timberline_proto::error::ApiError;
use timberline_proto::v1::{InitProducerRequest, InitProducerResponse};

use crate::session::Session;

/// Allocates a producer ID, or bumps the epoch of an existing one.
pub(super) async fn init(
    session: &Session,
    request: InitProducerRequest,
) -> Result<InitProducerResponse, ApiError> {
    session.allow_producer()?;
    let metadata = &session.node.metadata;
    let (producer_id, producer_epoch) = match (request.producer_id, request.producer_epoch) {
        (None, None) => (metadata.next_producer_id().await?, 0),
        (Some(id), Some(epoch)) => metadata.raise_epoch(id, epoch).await?,
        _ => {
            return Err(ApiError::invalid(
                "producer_epoch",
                "set both producer_id and producer_epoch, or neither",
            ));
        }
    };
    Ok(InitProducerResponse {
        producer_id,
        producer_epoch,
    })
}
