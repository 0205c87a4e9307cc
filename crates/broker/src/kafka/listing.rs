//! Keeps delay topics and default dead-letter topics from the clients that match their patterns against
//! the list of all topics. A request that names such a topic always finds it.
//!
//! Marking them as internal does not suffice, because librdkafka and others ignore that flag.

use std::time::{Duration, Instant};

use bytes::Bytes;
use timberline_kafka::messages::api_versions;
use timberline_kafka::messages::metadata::{MetadataResponseTopic, Request};
use timberline_kafka::{Head, frame};
use timberline_runtime::sync::Mutex;

use super::Client;

const MIRROR_CLIENT_ID: &str = "timberline-mirror";
const SCRIPT_CLIENT_ID: &str = "timberline-script";
/// kafka-go's writer finds a topic only in the full list, and only if it is not internal. It reports no
/// name, but combines version 0 of ApiVersions with this version of Metadata.
const KAFKA_GO_METADATA_VERSION: i16 = 8;

/// How long kafka-python can remain unaware of a replica in its rack.
const REFRESH_INTERVAL: Duration = Duration::from_secs(10);

pub(super) fn read_api_versions(head: &Head, message: &Bytes) -> Option<api_versions::Request> {
    let is_api_versions = head.key == api_versions::API.key && (0..=4).contains(&head.version);
    is_api_versions
        .then(|| frame::read_request(message.clone(), head.version))?
        .ok()
}

/// What a connection's ApiVersions request reveals about its library.
pub(super) enum Library {
    Java,
    FranzGo,
    /// With the time at which it was last made to refresh its metadata.
    KafkaPython(Mutex<Option<Instant>>),
    UsesFirstApiVersions,
    Other,
}

impl Library {
    pub(super) fn of(api_versions_version: i16, software: &str) -> Library {
        match (api_versions_version, software) {
            (0, _) => Library::UsesFirstApiVersions,
            (_, "apache-kafka-java") => Library::Java,
            (_, "kgo") => Library::FranzGo,
            (_, "kafka-python") => Library::KafkaPython(Mutex::default()),
            _ => Library::Other,
        }
    }

    /// Whether this redirect to a follower should be an error instead. kafka-python ignores a
    /// follower that its metadata lacks, and then reads nothing until that is refreshed.
    pub(super) fn needs_refresh(&self) -> bool {
        let Library::KafkaPython(refreshed_at) = self else {
            return false;
        };
        let mut refreshed_at = refreshed_at.lock();
        let is_due = refreshed_at.is_none_or(|at| at.elapsed() >= REFRESH_INTERVAL);
        if is_due {
            *refreshed_at = Some(Instant::now());
        }
        is_due
    }
}

/// How a Metadata response shows hidden topics.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Listing {
    Ordinary,
    Internal,
    Omitted,
}

impl Listing {
    pub(super) fn of(client: &Client, request: &Request, version: i16, wants_all: bool) -> Listing {
        match (client.name(), client.library.get()) {
            (MIRROR_CLIENT_ID, _) => Listing::Ordinary,
            // These libraries' patterns skip internal topics, and most admin tools are built on them.
            // franz-go also matches its patterns against the topics to which it produces.
            (SCRIPT_CLIENT_ID, _) | (_, Some(Library::Java | Library::FranzGo)) => {
                Listing::Internal
            }
            (_, Some(Library::UsesFirstApiVersions))
                if version == KAFKA_GO_METADATA_VERSION && !request.allow_auto_topic_creation =>
            {
                Listing::Ordinary
            }
            _ if wants_all => Listing::Omitted,
            _ => Listing::Ordinary,
        }
    }

    pub(super) fn apply(self, client: &Client, topics: &mut Vec<MetadataResponseTopic>) {
        if self == Listing::Ordinary {
            return;
        }
        let hidden = client.session.hidden_topics();
        topics.retain_mut(|topic| {
            let is_hidden = hidden.contains(&topic.topic_id);
            topic.is_internal |= is_hidden;
            self == Listing::Internal || !is_hidden
        });
    }
}
