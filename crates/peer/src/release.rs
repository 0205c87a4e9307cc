//! Refuses peers of releases from which there is no rolling upgrade.
//!
//! Protocol version 8 does not identify a release: 0.1.5 speaks it, and so do releases before it.
//! A peer that speaks nothing newer is therefore asked for its status, which names its release.

use std::collections::BTreeMap;
use std::sync::Arc;

use timberline_proto::error::ApiError;
use timberline_proto::internal as pb;
use timberline_runtime::sync::Mutex;
use tokio::sync::OnceCell;

use super::connection::{Connection, unreachable};
use super::hello::{Hello, RELEASE_MIN, too_old};
use super::limits::STATUS_TIMEOUT;
use super::{Peers, call};

/// The first protocol version that no release before [`RELEASE_MIN`] speaks.
const CONCLUSIVE_VERSION: u32 = 9;

/// The numbers of a version such as `0.1.5+feb8ca76`.
fn numbers(version: &str) -> Option<[u32; 3]> {
    let release = version.split('+').next()?;
    let numbers = release.split('.').map(|number| number.parse().ok());
    numbers.collect::<Option<Vec<_>>>()?.try_into().ok()
}

/// Checks the release that a broker reports.
///
/// # Errors
/// `UNSUPPORTED_VERSION` if the release is too old or unknown.
pub fn check_release(identity: &pb::PeerIdentity) -> Result<(), ApiError> {
    let broker = identity.broker_id;
    match numbers(&identity.version) {
        Some(release) if release >= RELEASE_MIN => Ok(()),
        Some(release) => {
            let release = release.map(|number| number.to_string()).join(".");
            Err(too_old(broker, &release))
        }
        None => Err(too_old(broker, "an older release")),
    }
}

/// Each admitted sender's latest boot ID, and whether its release has passed the check. A sender
/// opens a stream for each shard, and is asked only once.
#[derive(Default)]
pub(super) struct CheckedSenders(Mutex<BTreeMap<i32, (u64, Passed)>>);

type Passed = Arc<OnceCell<()>>;

impl CheckedSenders {
    fn of(&self, hello: &Hello) -> Passed {
        let mut senders = self.0.lock();
        let sender = senders.entry(hello.broker_id).or_default();
        if sender.0 != hello.boot_id {
            *sender = (hello.boot_id, Arc::default());
        }
        Arc::clone(&sender.1)
    }
}

impl Peers {
    /// Checks the release of a broker that has accepted a stream with this protocol version.
    ///
    /// # Errors
    /// `UNSUPPORTED_VERSION`, or the failure of the status request.
    pub(super) async fn check_receiver(
        &self,
        address: &str,
        connection: &Connection,
        version: u32,
    ) -> Result<(), ApiError> {
        if version >= CONCLUSIVE_VERSION {
            return Ok(());
        }
        check_release(&self.identity_at(address, Some(connection.clone())).await?)
    }

    /// Checks the release of an admitted broker that opens a stream with this protocol version.
    ///
    /// # Errors
    /// `UNSUPPORTED_VERSION`, or `PEER_UNREACHABLE` if the sender does not respond at its address.
    pub(super) async fn check_sender(&self, hello: &Hello, version: u32) -> Result<(), ApiError> {
        if version >= CONCLUSIVE_VERSION {
            return Ok(());
        }
        let ask = async || {
            let identity = self.identity_at(&hello.address, None).await?;
            if identity.directory_id != hello.directory.as_bytes()[..] {
                return Err(unreachable(&hello.address, "another broker responds there"));
            }
            check_release(&identity)
        };
        let checked = self.shared.checked_senders.of(hello);
        checked.get_or_try_init(ask).await.copied()
    }

    async fn identity_at(
        &self,
        address: &str,
        connection: Option<Connection>,
    ) -> Result<pb::PeerIdentity, ApiError> {
        let transport = (connection, self.tls());
        let status = call(address, STATUS_TIMEOUT, transport, async |mut client| {
            client.status(pb::StatusRequest::default()).await
        });
        let identity = status.await?.answerer;
        identity.ok_or_else(|| unreachable(address, "it reports no identity"))
    }
}

#[cfg(test)]
mod tests {
    use timberline_proto::error::Reason;

    use super::*;

    fn check(version: &str) -> Result<(), ApiError> {
        check_release(&pb::PeerIdentity {
            version: version.to_owned(),
            ..pb::PeerIdentity::default()
        })
    }

    #[test]
    fn only_a_release_that_is_known_to_be_new_enough_passes() {
        let own = timberline_base::version::current();
        for version in ["0.1.5", "0.1.5+feb8ca76.dirty", "0.1.10", "1.0.0", own] {
            assert!(check(version).is_ok(), "{version}");
        }
        for version in ["0.1.4+7daa50fe", "0.0.9", "", "0.2", "0.1.5.1", "new"] {
            let error = check(version).unwrap_err();
            assert_eq!(error.reason, Some(Reason::UnsupportedVersion), "{version}");
            assert!(error.message.contains("to 0.1.5 first, or stop all"));
        }
    }
}
