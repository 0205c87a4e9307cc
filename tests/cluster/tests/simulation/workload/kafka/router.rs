//! Finds leaders and coordinators, and keeps the connections to them until a request fails.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use timberline_kafka::Request;
use timberline_kafka::messages::{find_coordinator, metadata};
use timberline_test_cluster::kafka::Client;
use tokio::time::timeout;

use super::{COORDINATOR_ERRORS, LEADER_ERRORS, PORT, check};
use crate::workload::context::{Attempt, Context, ensure};

pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Clone, Copy, Debug)]
pub(super) enum Target<'a> {
    Any,
    Broker(i32),
    Leader(&'a str, i32),
    Group(&'a str),
    Transaction(&'a str),
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Route {
    pub(super) broker: i32,
    /// -1 unless the target is a leader.
    pub(super) leader_epoch: i32,
}

pub(super) struct Router<'a> {
    pub(super) context: &'a Context,
    /// Connections without a pending request, by broker.
    idle: BTreeMap<i32, Client>,
    routes: BTreeMap<String, Route>,
    /// The number of failed calls. Their requests may still arrive.
    pub(super) failures: u32,
}

impl<'a> Router<'a> {
    pub(super) fn new(context: &'a Context) -> Router<'a> {
        Router {
            context,
            idle: BTreeMap::new(),
            routes: BTreeMap::new(),
            failures: 0,
        }
    }

    pub(super) fn forget_routes(&mut self) {
        self.routes.clear();
    }

    pub(super) async fn take_connection(&mut self, broker: i32) -> Attempt<Client> {
        if let Some(connection) = self.idle.remove(&broker) {
            return Ok(connection);
        }
        let mut address: SocketAddr = self.context.addresses[broker as usize - 1].parse()?;
        address.set_port(PORT);
        Ok(timeout(REQUEST_TIMEOUT, Client::try_connect(address)).await??)
    }

    pub(super) fn return_connection(&mut self, broker: i32, connection: Client) {
        self.idle.insert(broker, connection);
    }

    async fn exchange<R: Request>(
        &mut self,
        broker: i32,
        request: &R,
        version: i16,
    ) -> Attempt<R::Response> {
        let mut connection = self.take_connection(broker).await?;
        connection.try_send(request, version).await?;
        let response = timeout(REQUEST_TIMEOUT, connection.try_receive::<R>()).await??;
        self.return_connection(broker, connection);
        Ok(response)
    }

    pub(super) async fn route(&mut self, target: Target<'_>) -> Attempt<Route> {
        let name = format!("{target:?}");
        if let Some(route) = self.routes.get(&name) {
            return Ok(*route);
        }
        let (any, mut leader_epoch) = (rand::random_range(self.context.brokers()), -1);
        let broker = match target {
            Target::Any => any,
            Target::Broker(broker) => broker,
            Target::Leader(topic, number) => {
                let request = metadata::Request {
                    topics: Some(vec![metadata::MetadataRequestTopic {
                        name: Some(topic.to_owned()),
                        ..Default::default()
                    }]),
                    allow_auto_topic_creation: false,
                    ..Default::default()
                };
                let topic = self.exchange(any, &request, 12).await?.topics.remove(0);
                check(topic.error_code, LEADER_ERRORS)?;
                let partition = &topic.partitions[number as usize];
                ensure(partition.leader_id > 0, partition)?;
                leader_epoch = partition.leader_epoch;
                partition.leader_id
            }
            Target::Group(key) | Target::Transaction(key) => {
                let request = find_coordinator::Request {
                    key_type: i8::from(matches!(target, Target::Transaction(_))),
                    coordinator_keys: vec![key.to_owned()],
                    ..Default::default()
                };
                let found = self
                    .exchange(any, &request, 4)
                    .await?
                    .coordinators
                    .remove(0);
                check(found.error_code, COORDINATOR_ERRORS)?;
                found.node_id
            }
        };
        Ok(*self.routes.entry(name).or_insert(Route {
            broker,
            leader_epoch,
        }))
    }

    /// Sends a request once. If that or `read` fails, the next call looks for its target again.
    pub(super) async fn call<R: Request, T>(
        &mut self,
        target: Target<'_>,
        request: &R,
        version: i16,
        read: impl FnOnce(R::Response) -> Attempt<T>,
    ) -> Attempt<T> {
        let broker = self.route(target).await?.broker;
        let result = self.exchange(broker, request, version).await.and_then(read);
        if result.is_err() {
            self.failures += 1;
            self.forget_routes();
        }
        result
    }
}
