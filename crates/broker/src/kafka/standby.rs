//! Makes the clients of a standby cluster look up their bootstrap name again. Most do that only if no
//! broker that they know responds.

use bytes::Bytes;
use timberline_kafka::messages::{
    api_versions, find_coordinator, metadata, sasl_authenticate, sasl_handshake,
};
use timberline_kafka::{Code, Head, frame};

use super::Client;
use super::listing::{Library, read_api_versions};
use super::response::{Outcome, Pending};

/// A standby serves the clients whose IDs begin with this.
const STANDBY_READER: &str = "standby-reader";
/// The version of Metadata that has `REBOOTSTRAP_REQUIRED`.
const REBOOTSTRAP_VERSION: i16 = 13;

impl Client {
    pub(super) fn may_read_standby(&self) -> bool {
        self.name().starts_with(STANDBY_READER) || self.name() == crate::canary::KAFKA_CLIENT_ID
    }

    /// Resolves when an open connection must end, because another cluster has become the primary.
    pub(super) async fn must_move(&self) {
        let was_standby = self.session.check_not_standby().is_err();
        self.session.becomes_standby().await;
        if was_standby || self.may_read_standby() {
            std::future::pending().await
        }
    }
}

/// Responds to a request in place of its handler, or closes the connection.
///
/// Java's client can take half a minute to give up by itself, so from version 4 it may get as far as a
/// Metadata response that tells it to. The same error in an ApiVersions response can crash it.
pub(super) fn send_away(
    client: &Client,
    head: &Head,
    message: &Bytes,
) -> Result<Option<Pending>, &'static str> {
    let may_proceed = if head.key == api_versions::API.key {
        // A client repeats a request that is too new, which then has its name.
        read_api_versions(head, message).is_none_or(|request| {
            let major = request
                .client_software_version
                .split('.')
                .next()
                .and_then(|text| text.parse().ok());
            matches!(
                Library::of(head.version, &request.client_software_name),
                Library::Java
            ) && major >= Some(4_u32)
        })
    } else if head.key == metadata::API.key && head.version == REBOOTSTRAP_VERSION {
        let response = metadata::Response {
            error_code: Code::RebootstrapRequired.number(),
            ..metadata::Response::default()
        };
        let pieces =
            frame::response::<metadata::Request>(&response, head.version, head.correlation_id);
        return Ok(Some(Pending::Response(Box::pin(async {
            Outcome::Send(pieces)
        }))));
    } else {
        let precedes_metadata = [
            sasl_handshake::API,
            sasl_authenticate::API,
            find_coordinator::API,
        ];
        matches!(client.library.get(), Some(Library::Java))
            && precedes_metadata.iter().any(|api| api.key == head.key)
    };
    may_proceed
        .then_some(None)
        .ok_or("another cluster is the primary")
}
