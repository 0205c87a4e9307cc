//! A script's connection. Any broker serves the admin APIs, so one connection is enough.

use std::time::Duration;

use futures::future::select_ok;
use timberline_kafka::messages::describe_cluster;
use timberline_kafka::{Code, Request};
use timberline_mirror::{Error, KafkaConnection};
use tokio::time::{Instant, sleep, timeout_at};

use crate::failure::Failure;

const RETRY_DELAY: Duration = Duration::from_millis(200);

pub(super) struct Cluster {
    connection: KafkaConnection,
    pub(super) description: describe_cluster::Response,
}

pub(super) async fn open(address: &str) -> Result<KafkaConnection, Error> {
    KafkaConnection::open_as("timberline-script", address, None).await
}

pub(super) fn address(host: &str, port: i32) -> String {
    match host.contains(':') {
        true => format!("[{host}]:{port}"),
        false => format!("{host}:{port}"),
    }
}

/// Describes an error in a response.
pub(super) fn check(code: i16, message: Option<&str>) -> Result<(), Failure> {
    let name = Code::ALL.iter().find(|known| known.number() == code);
    match (code, message, name) {
        (0, ..) => Ok(()),
        (_, Some(message), _) => Err(Failure::failed(message)),
        (_, None, Some(name)) => Err(Failure::failed(format!("{name:?}"))),
        (_, None, None) => Err(Failure::failed(format!("error code {code}"))),
    }
}

impl Cluster {
    /// Waits until one of the addresses leads to a cluster with at least this many running brokers.
    pub(super) async fn connect(
        addresses: &str,
        brokers: usize,
        timeout: Duration,
    ) -> Result<Cluster, Failure> {
        let addresses = addresses.split(',').map(|address| {
            let address = address.trim();
            address.split_once("://").map_or(address, |(_, rest)| rest)
        });
        let addresses = Vec::from_iter(addresses.filter(|address| !address.is_empty()));
        let has_port = |address: &&str| {
            (address.rsplit_once(':')).is_some_and(|(_, port)| port.parse::<u16>().is_ok())
        };
        if addresses.is_empty() || !addresses.iter().all(has_port) {
            return Err(Failure::failed("each bootstrap server must be HOST:PORT"));
        }
        // Java resolves an empty host name to the loopback address.
        let addresses = Vec::from_iter(addresses.iter().map(
            |address| match address.starts_with(':') {
                true => format!("localhost{address}"),
                false => (*address).to_owned(),
            },
        ));
        let deadline = Instant::now() + timeout.max(Duration::from_secs(1));
        let mut failure = Failure::failed("no broker has responded in time");
        loop {
            let attempts = addresses.iter();
            let attempts = attempts.map(|address| Box::pin(Cluster::attempt(address, brokers)));
            match timeout_at(deadline, select_ok(attempts)).await {
                Ok(Ok((cluster, _))) => return Ok(cluster),
                Ok(Err(latest)) => failure = latest,
                Err(_) => return Err(failure),
            }
            sleep(RETRY_DELAY).await;
            if Instant::now() >= deadline {
                return Err(failure);
            }
        }
    }

    async fn attempt(address: &str, brokers: usize) -> Result<Cluster, Failure> {
        let mut cluster = Cluster {
            connection: (open(address).await)
                .map_err(|error| Failure::failed(error.to_string()))?,
            description: describe_cluster::Response::default(),
        };
        // Unlike Metadata, this fails while the broker waits for its cluster.
        let found = (cluster.request(&describe_cluster::Request::default(), 0)).await?;
        check(found.error_code, found.error_message.as_deref())?;
        let running = found.brokers.len();
        if running < brokers {
            let cause = format!("{running} of {brokers} brokers are running");
            return Err(Failure::failed(cause));
        }
        cluster.description = found;
        Ok(cluster)
    }

    pub(super) async fn request<R: Request>(
        &mut self,
        request: &R,
        version: i16,
    ) -> Result<R::Response, Failure> {
        let response = self.connection.request(request, version..=version).await;
        response.map_err(|error| match error {
            timberline_mirror::Error::Unreachable { address, cause } => Failure::failed(format!(
                "the request to {address} failed: {cause}. The broker may have stopped, or may not reach a majority of its cluster"
            )),
            error => Failure::failed(error.to_string()),
        })
    }
}
