//! A broker's part of the schema registry.
//!
//! **Invariant.** That a schema does not exist is reported only after catching up with a leader that
//! a majority has confirmed since the request arrived.

mod api;
mod decode;
mod encode;
mod follow;
mod monitor;
mod setup;
mod validate;
mod view;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64};

use timberline_base::api_errors::task_ended;
use timberline_base::log_limiter::LogLimiter;
use timberline_config::BrokerConfig;
use timberline_coordinators::coordinator::Host;
use timberline_proto::error::ApiError;
use timberline_registry::{Access, Error, Right, Summary};
use timberline_replication::partition::TopicHandle;
use timberline_runtime::sync::Mutex;
use timberline_state::access::AclOperation;
use timberline_state::topic::schemas::RegistryRole;
use tokio::sync::{RwLock, Semaphore};
use tokio::time::Instant;
use uuid::Uuid;

pub(crate) use self::api::is_change;
pub(crate) use self::decode::Decoder;
pub use self::encode::Encoder;
use self::setup::Setup;
use self::view::View;
use super::Acls;

/// Requests of the API that are computed at a time.
const API_WORKERS: usize = 2;

pub(crate) struct Registry {
    host: Arc<Host>,
    /// With a listener, the first change creates the topic.
    has_listener: bool,
    /// What the metadata says, and its revision.
    setup: Mutex<Option<(u64, Setup)>>,
    /// Set from a failure to catch up until the next success.
    is_unavailable: AtomicBool,
    view: Arc<RwLock<View>>,
    /// Held while catching up. The start of the last confirmed read.
    following: tokio::sync::Mutex<Option<Instant>>,
    /// Held from planning a change until its commit.
    writing: tokio::sync::Mutex<()>,
    api_workers: Arc<Semaphore>,
    validation_workers: Arc<Semaphore>,
    undecided: Mutex<validate::Undecided>,
    /// `None` while this broker cannot follow the topic.
    summary: Mutex<Option<Summary>>,
    rejected_batches: AtomicU64,
    /// By topic.
    rejection_log: LogLimiter<Uuid>,
}

impl Registry {
    pub(crate) fn new(host: &Arc<Host>, config: &BrokerConfig) -> Arc<Registry> {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        Arc::new(Registry {
            host: Arc::clone(host),
            has_listener: config.kafka.registry_listen.0.is_some(),
            setup: Mutex::default(),
            is_unavailable: AtomicBool::new(false),
            view: Arc::default(),
            following: Default::default(),
            writing: Default::default(),
            api_workers: Arc::new(Semaphore::new(API_WORKERS)),
            validation_workers: Arc::new(Semaphore::new(cores)),
            undecided: Mutex::default(),
            summary: Mutex::default(),
            rejected_batches: AtomicU64::new(0),
            rejection_log: LogLimiter::default(),
        })
    }

    fn setup(&self) -> Setup {
        let metadata = &self.host.replicas.metadata;
        let (revision, known) = (*metadata.revisions().borrow(), self.setup.lock().clone());
        if let Some((_, setup)) = known.filter(|(at, _)| *at == revision) {
            return setup;
        }
        let setup = Setup::of(&metadata.table(), self.has_listener);
        *self.setup.lock() = Some((revision, setup.clone()));
        setup
    }

    fn topic_id(&self) -> Option<Uuid> {
        self.setup().topic
    }

    fn topic(&self) -> Option<Arc<TopicHandle>> {
        self.host.replicas.directory.by_id(self.topic_id()?)
    }

    fn role(&self) -> RegistryRole {
        self.topic().map_or(RegistryRole::Unspecified, |topic| {
            topic.config.load().schemas.role
        })
    }

    /// Runs `work` outside the network threads, on one of a bounded number of workers.
    async fn compute<T: Send + 'static>(
        &self,
        workers: &Arc<Semaphore>,
        work: impl FnOnce(&View) -> T + Send + 'static,
    ) -> Result<T, ApiError> {
        let permit = Arc::clone(workers).acquire_owned().await;
        let view = Arc::clone(&self.view).read_owned().await;
        view.check_complete(self.topic_id())?;
        let done = timberline_runtime::spawn_blocking(move || {
            let _permit = permit;
            work(&view)
        });
        done.await.map_err(|_| task_ended())
    }
}

/// The registry's rights in terms of ACLs.
#[derive(Clone)]
struct Rights(Acls);

impl Rights {
    fn operation<'a>(&self, right: Right<'a>) -> (AclOperation, Option<&'a str>) {
        match right {
            // Producers look up their schemas too.
            Right::Read(subject) if self.0.permits(AclOperation::Write, Some(subject)) => {
                (AclOperation::Write, Some(subject))
            }
            Right::Read(subject) => (AclOperation::Read, Some(subject)),
            Right::Write(subject) => (AclOperation::Write, Some(subject)),
            Right::Delete(subject) => (AclOperation::Delete, Some(subject)),
            Right::Configure(subject) => (AclOperation::AlterConfigs, Some(subject)),
            Right::Administer => (AclOperation::Alter, None),
        }
    }
}

impl Access for Rights {
    fn may(&self, right: Right<'_>) -> bool {
        let (operation, subject) = self.operation(right);
        !self.0.are_enforced() || self.0.permits(operation, subject)
    }

    fn require(&self, right: Right<'_>) -> Result<(), Error> {
        let (operation, subject) = self.operation(right);
        self.0
            .require(operation, subject)
            .map_err(|denial| Error::forbidden(denial.message))
    }
}
