//! Sends requests to leaders and coordinators, and repeats them through elections and restarts.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use timberline_kafka::messages::find_coordinator;
use timberline_kafka::messages::metadata::{self, MetadataResponseTopic as Topic};
use timberline_kafka::{Code, Request};
use tokio::time::{Instant, sleep};

use super::cluster::{self, Cluster, check};
use super::{Bootstrap, TIMEOUT};
use crate::failure::Failure;

const RETRY_DELAY: Duration = Duration::from_millis(100);
const RETRIABLE: [Code; 12] = [
    Code::UnknownTopicOrPartition,
    Code::LeaderNotAvailable,
    Code::NotLeaderOrFollower,
    Code::RequestTimedOut,
    Code::BrokerNotAvailable,
    Code::CoordinatorLoadInProgress,
    Code::CoordinatorNotAvailable,
    Code::NotCoordinator,
    Code::NotEnoughReplicas,
    Code::KafkaStorageError,
    Code::OffsetNotAvailable,
    Code::UnstableOffsetCommit,
];

/// A topic's name and a partition's number.
pub(super) type Partition = (String, i32);

#[derive(Clone, Copy)]
pub(super) enum Route<'a> {
    Any,
    Broker(i32),
    Leader(&'a Partition),
    Coordinator(&'a str),
}

pub(super) struct Router {
    bootstrap: String,
    /// By address. A connection is absent while in use, so that a cancelled request closes it.
    connections: HashMap<String, Cluster>,
    pub(super) addresses: BTreeMap<i32, String>,
    pub(super) topics: BTreeMap<String, Topic>,
}

pub(super) fn is_retriable(code: i16) -> bool {
    RETRIABLE.iter().any(|known| known.number() == code)
}

/// The first error among the codes of a response.
pub(super) fn first_error(codes: impl IntoIterator<Item = i16>) -> i16 {
    codes.into_iter().find(|code| *code != 0).unwrap_or(0)
}

impl Router {
    pub(super) async fn connect(bootstrap: &Bootstrap) -> Result<Router, Failure> {
        let mut router = Router {
            bootstrap: bootstrap.bootstrap_server.clone(),
            connections: HashMap::from([(
                bootstrap.bootstrap_server.clone(),
                bootstrap.connect().await?,
            )]),
            addresses: BTreeMap::new(),
            topics: BTreeMap::new(),
        };
        router.refresh().await?;
        Ok(router)
    }

    async fn exchange<R: Request>(
        &mut self,
        address: String,
        request: &R,
        version: i16,
    ) -> Result<R::Response, Failure> {
        let mut connection = match self.connections.remove(&address) {
            Some(connection) => connection,
            None => Cluster::connect(&address, 1, Duration::from_secs(2)).await?,
        };
        let response = connection.request(request, version).await?;
        self.connections.insert(address, connection);
        Ok(response)
    }

    /// Like [`Router::exchange`], with the other brokers as a fallback for the bootstrap servers.
    async fn ask_any<R: Request>(
        &mut self,
        request: &R,
        version: i16,
    ) -> Result<R::Response, Failure> {
        let response = self
            .exchange(self.bootstrap.clone(), request, version)
            .await;
        if response.is_err() && self.addresses.len() > 1 {
            self.bootstrap = Vec::from_iter(self.addresses.values().cloned()).join(",");
        }
        response
    }

    pub(super) async fn refresh(&mut self) -> Result<(), Failure> {
        let request = metadata::Request {
            topics: None,
            ..Default::default()
        };
        let found = self.ask_any(&request, 12).await?;
        self.addresses = found
            .brokers
            .iter()
            .map(|broker| (broker.node_id, cluster::address(&broker.host, broker.port)))
            .collect();
        self.topics = found
            .topics
            .into_iter()
            .filter_map(|topic| Some((topic.name.clone()?, topic)))
            .collect();
        Ok(())
    }

    /// Waits for a topic, which the brokers may create automatically.
    pub(super) async fn await_topic(&mut self, name: &str) -> Result<(), Failure> {
        let request = metadata::Request {
            topics: Some(vec![metadata::MetadataRequestTopic {
                name: Some(name.to_owned()),
                ..Default::default()
            }]),
            allow_auto_topic_creation: true,
            ..Default::default()
        };
        let code_of = |found: &metadata::Response| {
            first_error(found.topics.iter().map(|topic| topic.error_code))
        };
        let found = self.call(Route::Any, &request, 12, code_of).await;
        found.map_err(|failure| failure.while_doing(&format!("topic {name}")))?;
        self.refresh().await
    }

    pub(super) fn partitions(&self, topic: &str) -> Vec<Partition> {
        let count = self
            .topics
            .get(topic)
            .map_or(0, |known| known.partitions.len() as i32);
        (0..count)
            .map(|number| (topic.to_owned(), number))
            .collect()
    }

    /// -1 if there is none.
    pub(super) fn leader(&self, (topic, number): &Partition) -> i32 {
        let mut partitions = self
            .topics
            .get(topic)
            .into_iter()
            .flat_map(|topic| &topic.partitions);
        partitions
            .find(|partition| partition.partition_index == *number)
            .map_or(-1, |partition| partition.leader_id)
    }

    /// Makes one attempt.
    pub(super) async fn send<R: Request>(
        &mut self,
        route: Route<'_>,
        request: &R,
        version: i16,
    ) -> Result<R::Response, Failure> {
        let broker = match route {
            // A single broker often advertises an address that is valid only outside its container.
            _ if self.addresses.len() == 1 => return self.ask_any(request, version).await,
            Route::Any => return self.ask_any(request, version).await,
            Route::Broker(id) => id,
            Route::Leader(partition) => self.leader(partition),
            Route::Coordinator(group) => {
                let request = find_coordinator::Request {
                    key: group.to_owned(),
                    ..Default::default()
                };
                self.ask_any(&request, 3).await?.node_id
            }
        };
        let address = self
            .addresses
            .get(&broker)
            .ok_or_else(|| Failure::failed("the leader or coordinator is unavailable"))?;
        self.exchange(address.clone(), request, version).await
    }

    /// Repeats a request until `code_of` finds no retriable error in its response.
    pub(super) async fn retry<R: Request>(
        &mut self,
        route: Route<'_>,
        request: &R,
        version: i16,
        code_of: impl Fn(&R::Response) -> i16,
    ) -> Result<R::Response, Failure> {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let result = self.send(route, request, version).await;
            if result
                .as_ref()
                .is_ok_and(|response| !is_retriable(code_of(response)))
                || Instant::now() >= deadline
            {
                return result;
            }
            self.recover().await;
        }
    }

    /// Like [`Router::retry`], but fails for any other error too.
    pub(super) async fn call<R: Request>(
        &mut self,
        route: Route<'_>,
        request: &R,
        version: i16,
        code_of: impl Fn(&R::Response) -> i16,
    ) -> Result<R::Response, Failure> {
        let response = self.retry(route, request, version, &code_of).await?;
        check(code_of(&response), None).map(|()| response)
    }

    /// Prepares the next attempt, which reports the error if this fails too.
    pub(super) async fn recover(&mut self) {
        sleep(RETRY_DELAY).await;
        let _ = self.refresh().await;
    }
}
