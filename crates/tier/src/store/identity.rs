//! Tells the cluster's store from an empty mount point, a mistyped prefix or another bucket.
//!
//! The caller names objects that only the right location has: its *marker*, or before there is one,
//! some of the cluster's other objects.
//!
//! **Invariant.** Elsewhere, nothing is written, listed or deleted, and no object is reported as
//! missing (INV-16). Reads need no check, because their content is verified.

use std::future::ready;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::stream::{self, BoxStream};
use futures::{FutureExt, StreamExt, TryFutureExt, TryStreamExt};
use timberline_runtime::sync::Mutex;
use tokio::time::Instant;

use super::service::Service;
use super::{Listed, Store};
use crate::error::{Error, Result};
use crate::format::object_id;

/// Requests that follow a check within this time share it. [`Store::confirm`] does not.
const CHECK_AGE_MAX: Duration = Duration::from_secs(1);

/// How the cluster's store is recognized.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Proof {
    /// It cannot be recognized yet, for this reason.
    Unknown(String),
    /// It has no marker for this reason, and the cluster needs no object. Obsolete ones may be
    /// deleted, because that may make room for the marker.
    Unmarked(String),
    /// It has at least one of these objects; see also [`objects_up_to`]. If there are none, any
    /// location is accepted.
    AnyOf(Vec<String>),
}

/// The name of a marker. It has the store's ID, so that a late write cannot replace another marker.
pub fn marker_name(cluster: &str, store_id: &str) -> String {
    format!("{cluster}/stores/{store_id}")
}

const UP_TO: &str = "the objects up to ";

/// A name for [`Proof::AnyOf`] that matches a root and the older objects of its partition. A newer
/// object proves nothing, because its upload may have been in progress when a mount disappeared.
pub fn objects_up_to(root: &str) -> String {
    format!("{UP_TO}{root}")
}

struct Check {
    proof: Proof,
    began: Instant,
    result: Result<bool>,
}

/// A store that is used only while it is the cluster's.
pub struct Identified {
    service: Arc<Service>,
    url: String,
    proof: Mutex<Proof>,
    last_check: tokio::sync::Mutex<Option<Check>>,
    /// Objects of earlier verifications whose deletion has failed.
    pub(super) leftovers: Mutex<Vec<String>>,
}

impl Identified {
    /// Only reads succeed until [`Identified::expect`] is called.
    pub fn new(service: Arc<Service>, url: &str) -> Arc<Identified> {
        Arc::new(Identified {
            service,
            url: url.to_owned(),
            proof: Mutex::new(Proof::Unknown("the broker is starting".to_owned())),
            last_check: tokio::sync::Mutex::default(),
            leftovers: Mutex::default(),
        })
    }

    pub(super) fn service(&self) -> &Service {
        &self.service
    }

    /// Sets how the store is recognized from now on.
    pub fn expect(&self, proof: Proof) {
        *self.proof.lock() = proof;
    }

    /// How the store is recognized.
    pub fn proof(&self) -> Proof {
        self.proof.lock().clone()
    }

    /// Whether this location has an object, regardless of its identity.
    ///
    /// # Errors
    /// The store's error.
    pub async fn has(&self, name: &str) -> Result<bool> {
        if let Some(root) = name.strip_prefix(UP_TO) {
            let (directory, _) = root.rsplit_once('/').unwrap_or_default();
            let is_older =
                |name: &str| object_id(name).is_some_and(|id| Some(id) <= object_id(root));
            let listing = self.service.list(directory);
            return listing.try_any(|at| ready(is_older(&at.name))).await;
        }
        match self.service.get(name, Some(0..1)).await {
            Ok(mut chunks) => chunks.next().await.transpose().map(|_| true),
            Err(Error::BadObject(_)) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Whether this location has an object with exactly this content, regardless of its identity.
    ///
    /// # Errors
    /// The store's error.
    pub async fn has_content(&self, name: &str, content: &[u8]) -> Result<bool> {
        match self.service.get(name, Some(0..content.len() as u64)).await {
            Ok(chunks) => Ok(chunks.try_collect::<Vec<_>>().await?.concat() == content),
            Err(Error::BadObject(_)) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Whether this location has one of the objects, or none is named.
    ///
    /// # Errors
    /// The store's error.
    pub async fn has_any(&self, names: &[String]) -> Result<bool> {
        for name in names {
            if self.has(name).await? {
                return Ok(true);
            }
        }
        Ok(names.is_empty())
    }

    /// Writes a marker into this location, regardless of its identity.
    ///
    /// # Errors
    /// The store's error.
    pub async fn write_marker(&self, name: &str) -> Result<()> {
        let text = "This object identifies the store of a Timberline cluster. Do not delete it.\n";
        let content = stream::iter([Ok(Bytes::from(text))]);
        self.service.put(name, content.boxed()).await
    }

    async fn check_cleanup(&self) -> Result<()> {
        match self.proof() {
            Proof::Unmarked(_) => Ok(()),
            _ => self.check(CHECK_AGE_MAX).await,
        }
    }

    /// Requires a check that began at most `age_max` ago. Concurrent callers share one.
    async fn check(&self, age_max: Duration) -> Result<()> {
        let asked = Instant::now();
        let mut last = self.last_check.lock().await;
        let proof = self.proof();
        let names = match &proof {
            Proof::AnyOf(names) => names,
            Proof::Unknown(reason) | Proof::Unmarked(reason) => {
                return Err(Error::Unavailable(reason.clone()));
            }
        };
        let recent = last.as_ref();
        let result = match recent.filter(|at| at.proof == proof && at.began + age_max > asked) {
            Some(check) => check.result.clone(),
            None => {
                let (began, result) = (Instant::now(), self.has_any(names).await);
                let check = Check {
                    proof: proof.clone(),
                    began,
                    result,
                };
                last.insert(check).result.clone()
            }
        };
        match (result?, names.first()) {
            (false, Some(name)) => Err(Error::Unavailable(format!(
                "{} is not this cluster's store, because it lacks {name}. Check tier.url and the mount. If the store was lost, see `timberline explain TierUnavailable`",
                self.url
            ))),
            _ => Ok(()),
        }
    }
}

#[async_trait]
impl Store for Identified {
    async fn get(
        &self,
        name: &str,
        range: Option<Range<u64>>,
    ) -> Result<BoxStream<'static, Result<Bytes>>> {
        match self.service.get(name, range).await {
            Err(error @ Error::BadObject(_)) => self.confirm().await.and(Err(error)),
            response => response,
        }
    }

    async fn put(&self, name: &str, parts: BoxStream<'_, Result<Bytes>>) -> Result<()> {
        self.check(CHECK_AGE_MAX).await?;
        self.service.put(name, parts).await
    }

    fn list(&self, directory: &str) -> BoxStream<'_, Result<Listed>> {
        self.list_from(directory, "")
    }

    fn list_from(&self, directory: &str, start: &str) -> BoxStream<'_, Result<Listed>> {
        let (directory, start) = (directory.to_owned(), start.to_owned());
        let checked = self.check_cleanup().boxed();
        let listing = checked.map_ok(move |()| self.service.list_from(&directory, &start));
        listing.try_flatten_stream().boxed()
    }

    async fn directories(&self, directory: &str) -> Result<Vec<String>> {
        self.check_cleanup().await?;
        self.service.directories(directory).await
    }

    async fn delete(&self, names: Vec<String>) -> Result<()> {
        self.check_cleanup().await?;
        self.service.delete(names).await
    }

    async fn confirm(&self) -> Result<()> {
        self.check(Duration::ZERO).await
    }
}
