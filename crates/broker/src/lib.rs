//! The server: a [`Broker`] is a node of the cluster with the listeners that clients, people, probes and scrapes reach.
//!
//! - `broker`: start and stop. `grpc`: the API for clients. `kafka`: the same in Kafka's protocol. `http`: probes, metrics and what helps to find a fault. `console`: pages for
//!   people. `login`: who a request of HTTP is from. `canary`: a client of its own, that measures what clients feel. `busy`: how long
//!   requests keep a thread busy. `waiting`: what is said before there is a cluster. `host`: its limits. `certificate`: the broker's own.
//!
//! It translates between protocols and a `Session` of `timberline_node`, and decides nothing: who may do what, what an answer is and which
//! broker gives it is said there. What else a program needs that runs or inspects a broker is given on: [`config`], [`last_resort`].
#![forbid(unsafe_code)]

mod broker;
mod busy;
mod canary;
mod certificate;
mod console;
mod grpc;
mod host;
mod http;
mod kafka;
mod login;
mod waiting;

pub use broker::{Broker, RunningBroker};
pub use config::BrokerConfig;
pub use timberline_node::{Error, LogTail, config, last_resort, metrics_reference};
