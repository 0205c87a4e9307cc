//! Keeps delay topics from the clients that match their patterns against the list of all topics
//! (ADR 0072). A request that names a delay topic always finds it.

use timberline_kafka::messages::metadata::MetadataResponseTopic;

use super::Client;

const MIRROR_CLIENT_ID: &str = "timberline-mirror";
/// The libraries whose patterns skip internal topics. Most admin tools are built on them.
const SKIPPING_INTERNAL: [&str; 2] = ["apache-kafka-java", "kgo"];
/// kafka-go's writer looks its topics up in the full list. It reports no name, but no library that
/// matches internal topics combines version 0 of ApiVersions with this version of Metadata.
const KAFKA_GO_METADATA_VERSION: i16 = 8;

/// What a connection's ApiVersions request reveals about its library.
pub(super) enum Library {
    SkipsInternalTopics,
    UsesFirstApiVersions,
    Other,
}

impl Library {
    pub(super) fn of(api_versions_version: i16, software: &str) -> Library {
        match api_versions_version {
            0 => Library::UsesFirstApiVersions,
            _ if SKIPPING_INTERNAL.contains(&software) => Library::SkipsInternalTopics,
            _ => Library::Other,
        }
    }
}

/// Marks the delay topics as internal, or removes them if that may not suffice.
pub(super) fn hide_delay_topics(
    client: &Client,
    topics: &mut Vec<MetadataResponseTopic>,
    version: i16,
) {
    let hidden = client.session.delay_topics();
    if hidden.is_empty() || client.name() == MIRROR_CLIENT_ID {
        return;
    }
    let is_listed = match client.library.get() {
        Some(Library::SkipsInternalTopics) => true,
        Some(Library::UsesFirstApiVersions) => version >= KAFKA_GO_METADATA_VERSION,
        Some(Library::Other) | None => false,
    };
    topics.retain_mut(|topic| {
        let is_hidden = hidden.contains(&topic.topic_id);
        topic.is_internal |= is_hidden;
        is_listed || !is_hidden
    });
}
