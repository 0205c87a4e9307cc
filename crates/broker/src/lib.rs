//! The server: a [`Broker`] is a cluster node together with its network listeners.
//!
//! - `broker`: startup and shutdown. `waiting`: responses during startup.
//! - `grpc`, `kafka`: the client APIs. `busy`: request time accounting for quotas.
//! - `http`: probes, metrics and diagnostics. `console`: the web UI. `login`: HTTP authentication.
//! - `registry`: the schema registry's REST API.
//! - `canary`: a built-in client that measures latency and availability.
//! - `host`: resource limits. `certificate`: the broker's TLS certificate.
//! - `unused_keys`: warnings about settings that have no effect.
//!
//! This crate translates between wire protocols and a `Session` of `timberline_service`, and owns
//! protocol-specific policy such as retries. The session authorizes, routes and executes requests.
//!
//! The crate is internal: it exports only what the `timberline` binary and the tests need, and its
//! interface can change in any release.
#![forbid(unsafe_code)]
#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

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
mod refusals;
mod registry;
mod rest;
mod unused_keys;
mod waiting;

pub use broker::{Broker, RunningBroker};
pub use timberline_service::{
    BrokerConfig, Error, LogTail, config, metrics_reference, unclean_recovery, version,
};
