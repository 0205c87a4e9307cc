//! A complete broker inside a test's process, with its own threads, ports and temporary directory.
//!
//! ```no_run
//! use timberline_client::NewTopic;
//! use timberline_testing::TestBroker;
//!
//! async fn test() -> Result<(), Box<dyn std::error::Error>> {
//!     let broker = TestBroker::start().await?;
//!     let client = broker.client().await?;
//!     client.admin().create_topic(NewTopic::new("orders", 3)).await?;
//!     Ok(())
//! }
//! ```
#![forbid(unsafe_code)]

use std::io::{Error, Result};
use std::net::SocketAddr;
use std::thread::JoinHandle;

use timberline_broker::config::{Overrides, ephemeral_settings, load};
use timberline_broker::{Broker, BrokerConfig};
use timberline_client::{Client, ClientOptions};
use tokio::sync::oneshot;

#[derive(Debug)]
struct Addresses {
    grpc: SocketAddr,
    kafka: Option<SocketAddr>,
    registry: Option<SocketAddr>,
}

/// A running broker. Dropping it stops the broker and deletes its data.
#[derive(Debug)]
pub struct TestBroker {
    addresses: Addresses,
    /// The broker runs until this is dropped.
    stop: Option<oneshot::Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl TestBroker {
    /// Starts a broker, and returns when it is ready.
    ///
    /// # Errors
    /// The broker cannot create its files or listen on the loopback interface.
    pub async fn start() -> Result<TestBroker> {
        TestBroker::start_with(&[]).await
    }

    /// Like [`start`](Self::start), with configuration keys such as `("groups.session_timeout", "1s")`.
    ///
    /// # Errors
    /// Also an unknown key or an invalid value.
    pub async fn start_with(settings: &[(&str, &str)]) -> Result<TestBroker> {
        let directory = tempfile::Builder::new()
            .prefix("timberline-test-")
            .tempdir()?;
        let owned = |(key, value): (&str, &str)| (key.to_owned(), value.to_owned());
        let overrides = Overrides {
            data_dir: Some(directory.path().join("data")),
            set: ephemeral_settings()
                .map(owned)
                .chain(settings.iter().copied().map(owned))
                .collect(),
            ..Overrides::default()
        };
        let config = load(None, [], &overrides).map_err(Error::other)?;
        let ((ready, started), (stop, stopped)) = (oneshot::channel(), oneshot::channel());
        // The test's runtime may have one thread, or a paused clock.
        let thread = std::thread::Builder::new()
            .stack_size(STACK_BYTES)
            .spawn(move || {
                let mut builder = tokio::runtime::Builder::new_multi_thread();
                match builder
                    .worker_threads(2)
                    .thread_stack_size(STACK_BYTES)
                    .enable_all()
                    .build()
                {
                    Ok(runtime) => runtime.block_on(serve(config, ready, stopped)),
                    Err(error) => drop(ready.send(Err(error))),
                }
                drop(directory);
            })?;
        Ok(TestBroker {
            addresses: started.await.map_err(Error::other)??,
            stop: Some(stop),
            thread: Some(thread),
        })
    }

    /// The options of a client for this broker.
    pub fn options(&self) -> ClientOptions {
        ClientOptions::default().bootstrap([self.bootstrap()])
    }

    /// Connects a client with the default options.
    ///
    /// # Errors
    /// Those of [`Client::connect`].
    pub async fn client(&self) -> timberline_client::Result<Client> {
        Client::connect(self.options()).await
    }

    /// The address for `ClientOptions::bootstrap` and `TIMBERLINE_BOOTSTRAP`.
    pub fn bootstrap(&self) -> String {
        self.addresses.grpc.to_string()
    }

    /// The value for `bootstrap.servers`, unless the settings turn that listener off.
    pub fn kafka(&self) -> Option<String> {
        self.addresses.kafka.map(|address| address.to_string())
    }

    /// The URL of the schema registry's REST API, unless the settings turn that listener off.
    pub fn registry_url(&self) -> Option<String> {
        self.addresses
            .registry
            .map(|address| format!("http://{address}"))
    }
}

/// Unoptimized code has large stack frames.
const STACK_BYTES: usize = 8 << 20;

async fn serve(
    config: BrokerConfig,
    ready: oneshot::Sender<Result<Addresses>>,
    stopped: oneshot::Receiver<()>,
) {
    let broker = match Broker::start(config).await {
        Ok(broker) => broker,
        Err(error) => return drop(ready.send(Err(Error::other(error)))),
    };
    let _ = ready.send(Ok(Addresses {
        grpc: broker.grpc_addr(),
        kafka: broker.kafka_addr(),
        registry: broker.registry_addr(),
    }));
    let _ = stopped.await;
    // The data is deleted next, so a failure does not matter.
    let _ = broker.shutdown().await;
}

impl Drop for TestBroker {
    fn drop(&mut self) {
        drop(self.stop.take());
        let _ = self.thread.take().map(JoinHandle::join);
    }
}
