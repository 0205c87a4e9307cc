//! Makes the clients of a standby cluster look up their bootstrap name again. Most do that only if no
//! broker that they know responds.

use bytes::Bytes;
use timberline_kafka::messages::api_versions;
use timberline_kafka::{Code, Head, frame};

use super::Client;
use super::calls::{Features, read_api_versions, versions};
use super::listing::Library;
use super::response::{Outcome, Pending};

/// A standby serves the clients whose IDs begin with this.
const STANDBY_READER: &str = "standby-reader";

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

/// Closes the connection, except for Java's client, which can take half a minute to give up by itself.
pub(super) fn send_away(head: &Head, message: &Bytes) -> Result<Pending, &'static str> {
    let library =
        |request: api_versions::Request| Library::of(head.version, &request.client_software_name);
    let pieces = match read_api_versions(head, message).map(library) {
        Some(Library::Java) => {
            let response = api_versions::Response {
                error_code: Code::RebootstrapRequired.number(),
                ..api_versions::Response::default()
            };
            frame::response::<api_versions::Request>(&response, head.version, head.correlation_id)
        }
        // The client repeats a request that is too new, which then has its name.
        None if head.key == api_versions::API.key => versions(head, Features::default()),
        _ => return Err("another cluster is the primary"),
    };
    Ok(Pending::Response(Box::pin(async { Outcome::Send(pieces) })))
}
