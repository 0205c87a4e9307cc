//! Sends acknowledgements to the brokers that delivered the records, in batches.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use timberline_proto::error::{ApiError, Reason};
use timberline_proto::v1::{self, AcknowledgeType};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::shared::{Acknowledged, Pending, Shared};
use crate::backoff::Backoff;
use crate::connection::Connection;
use crate::error::{Error, Result};

/// Maximum number of acknowledgements per call, and of concurrent calls.
const BATCH_MAX: usize = 1_000;
const CALLS_MAX: usize = 32;
/// Timeout of the first attempt. The broker itself waits three seconds for the commit.
const FIRST_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) struct Acknowledger {
    shared: Arc<Shared>,
    queued: mpsc::UnboundedReceiver<Pending>,
    calls: JoinSet<()>,
}

impl Acknowledger {
    pub(super) fn new(
        shared: &Arc<Shared>,
        queued: mpsc::UnboundedReceiver<Pending>,
    ) -> Acknowledger {
        Acknowledger {
            shared: Arc::clone(shared),
            queued,
            calls: JoinSet::new(),
        }
    }

    /// Starts the next calls, or reaps one. Cancel-safe.
    pub(super) async fn step(&mut self) {
        let mut batch = Vec::new();
        tokio::select! {
            _ = self.queued.recv_many(&mut batch, BATCH_MAX), if self.calls.len() < CALLS_MAX => {}
            Some(_) = self.calls.join_next() => {}
        }
        let mut by_broker = HashMap::<_, Vec<Pending>>::new();
        for pending in batch {
            by_broker
                .entry(self.shared.route(&pending.address))
                .or_default()
                .push(pending);
        }
        for (address, batch) in by_broker {
            self.calls
                .spawn(send(Arc::clone(&self.shared), address, batch));
        }
    }

    /// Completes everything that is queued.
    pub(super) async fn flush(&mut self) {
        while !self.queued.is_empty() || !self.calls.is_empty() {
            self.step().await;
        }
    }
}

/// Whether an error of a repeated acknowledgement shows that its aim is reached, probably by an
/// earlier attempt.
fn is_done(acknowledgement: &v1::Acknowledgement, error: &Error) -> bool {
    use AcknowledgeType::{Release, Renew, Return};
    match (error.reason(), acknowledgement.r#type()) {
        (_, Renew) => false,
        (Some(Reason::AlreadyFinished), _) | (Some(Reason::LockLost), Release | Return) => true,
        _ => false,
    }
}

/// Tries the given broker, and then any broker.
async fn send(shared: Arc<Shared>, address: Arc<str>, mut batch: Vec<Pending>) {
    let (client, options) = (&shared.client, shared.client.options());
    let deadline = Instant::now() + options.request_timeout;
    let mut backoff = Backoff::new(options.retry_backoff, options.retry_backoff_max);
    let mut is_repeated = false;
    while !batch.is_empty() {
        let request = v1::AcknowledgeRequest {
            group_id: shared.options.group.clone(),
            acknowledgements: batch
                .iter()
                .map(|pending| pending.acknowledgement.clone())
                .collect(),
        };
        let call = |connection: Connection| {
            let request = request.clone();
            async move { connection.queue().acknowledge(request).await }
        };
        let response = match is_repeated {
            false => {
                client
                    .call_broker_within(FIRST_TIMEOUT, &address, call)
                    .await
            }
            true => client.call("Acknowledge", call).await,
        };
        match &response {
            // After a password change, only the connections that have logged in still work.
            Err(error) if error.is_access_denied() && !is_repeated => {
                is_repeated = true;
                continue;
            }
            Err(error) if error.is_access_denied() => shared.fail(error.clone()),
            _ => {}
        }
        let may_repeat = Instant::now() < deadline;
        for (index, pending) in std::mem::take(&mut batch).into_iter().enumerate() {
            match result_at(&response, index) {
                Err(error) if error.is_retriable() && may_repeat => batch.push(pending),
                Err(error) if is_repeated && is_done(&pending.acknowledgement, &error) => {
                    drop(pending.done.send(Ok(Acknowledged::Presumed(error))))
                }
                result => drop(pending.done.send(result.map(Acknowledged::Confirmed))),
            }
        }
        if std::mem::replace(&mut is_repeated, true) && !batch.is_empty() {
            tokio::time::sleep(backoff.next_delay()).await;
        }
    }
}

fn result_at(response: &Result<v1::AcknowledgeResponse>, index: usize) -> Result<Option<bool>> {
    let result = response.as_ref().map_err(Error::clone)?.results.get(index);
    let result = result.ok_or_else(|| Error::Protocol {
        message: "Acknowledge returned too few results".to_owned(),
    })?;
    result
        .error
        .as_ref()
        .map_or(Ok(result.is_dropped), |error| {
            Err(ApiError::from_item(error).into())
        })
}
