//! Does not compile if a released exhaustive type gains or loses a field or a variant, which would
//! break users' struct literals and patterns. Add new exhaustive types, but never change a pattern.

#![allow(unused_variables, reason = "only the patterns matter")]

use timberline_broker::{config, last_resort};

const _: fn(config::AccessMode) =
    |(config::AccessMode::Off | config::AccessMode::Log | config::AccessMode::Enforce)| {};
const _: fn(config::AccessSection) = |config::AccessSection {
                                          mode,
                                          super_users,
                                          open_metrics,
                                          open_groups,
                                          metrics_users,
                                          token_keys_file,
                                          token_issuer,
                                          token_audience,
                                          audit_file,
                                      }| {};
const _: fn(config::BrokerConfig) = |config::BrokerConfig {
                                         broker,
                                         tls,
                                         access,
                                         storage,
                                         cluster,
                                         listen,
                                         limits,
                                         log,
                                         compaction,
                                         tier,
                                         backup,
                                         groups,
                                         transactions,
                                         metrics,
                                         kafka,
                                         canary,
                                         console,
                                         logging,
                                         telemetry,
                                         shutdown,
                                     }| {};
const _: fn(config::BrokerSection) = |config::BrokerSection { id, rack, shards }| {};
const _: fn(config::ByteSize) = |config::ByteSize(_)| {};
const _: fn(config::CanarySection) = |config::CanarySection {
                                          enabled,
                                          interval,
                                          kafka,
                                          timeout,
                                      }| {};
const _: fn(config::ClusterSection) = |config::ClusterSection {
                                           seeds,
                                           election_timeout,
                                           heartbeat_interval,
                                           replacement_after,
                                           transfer_rate,
                                           founding_level,
                                       }| {};
const _: fn(config::ConsoleSection) = |config::ConsoleSection {
                                           enabled,
                                           write,
                                           hosts,
                                           streams_max,
                                       }| {};
const _: fn(config::GroupsSection) = |config::GroupsSection {
                                          session_timeout,
                                          rebalance_timeout,
                                          max_poll_interval,
                                          offsets_retention,
                                          members_max,
                                          groups_max,
                                      }| {};
const _: fn(config::Key) = |config::Key {
                                section,
                                name,
                                kind,
                                default,
                                range,
                                documentation,
                            }| {};
const _: fn(config::LimitsSection) = |config::LimitsSection {
                                          message_bytes_max,
                                          decompressed_bytes_max,
                                          stream_in_flight_bytes,
                                          stream_in_flight_batches,
                                          partition_in_flight_bytes,
                                          broker_in_flight_bytes,
                                          fetch_message_bytes,
                                          fetch_assignments_max,
                                          topic_partitions_max,
                                          partitions_max,
                                          connection_streams_max,
                                          stream_window,
                                          connection_window,
                                      }| {};
const _: fn(config::ListenSection) = |config::ListenSection {
                                          grpc,
                                          grpc_advertise,
                                          peer,
                                          peer_advertise,
                                          http,
                                          http_advertise,
                                          kafka,
                                          kafka_advertise,
                                          kafka_external,
                                          kafka_external_advertise,
                                          insecure,
                                          connections_max,
                                          kafka_connections_max,
                                          http_connections_max,
                                          address_connections_max,
                                          handshake_timeout,
                                      }| {};
const _: fn(config::LogFormat) = |(config::LogFormat::Human | config::LogFormat::Json)| {};
const _: fn(config::LogSection) = |config::LogSection {
                                       retention_time,
                                       retention_bytes,
                                       segment_bytes,
                                       segment_time,
                                       max_message_bytes,
                                       producer_expiry,
                                       housekeeping_interval,
                                       metadata_image_commands,
                                   }| {};
const _: fn(config::LoggingSection) = |config::LoggingSection { filter, format }| {};
const _: fn(config::MetricsSection) = |config::MetricsSection {
                                           groups_max,
                                           group_partitions_max,
                                           group_interval,
                                       }| {};
const _: fn(config::Overrides) = |config::Overrides {
                                      data_dir,
                                      broker_id,
                                      rack,
                                      grpc_listen,
                                      grpc_advertise,
                                      peer_listen,
                                      peer_advertise,
                                      seeds,
                                      kafka_listen,
                                      kafka_advertise,
                                      http_listen,
                                      http_advertise,
                                      set,
                                  }| {};
const _: fn(config::ShutdownSection) = |config::ShutdownSection { drain_timeout }| {};
const _: fn(config::StorageSection) = |config::StorageSection {
                                           data_dir,
                                           journal_bytes,
                                           direct_sync_bytes,
                                           checkpoint_bytes,
                                           open_files_max,
                                           sync_interval,
                                           sync_threads,
                                           follower_cache_bytes,
                                           pool_bytes,
                                       }| {};
const _: fn(config::TlsSection) = |config::TlsSection {
                                       certificate_file,
                                       key_file,
                                       ca_file,
                                       client_certificates,
                                       grpc,
                                       kafka,
                                       http,
                                       peer,
                                   }| {};
const _: fn(config::TlsUse) = |(config::TlsUse::Off
                               | config::TlsUse::Optional
                               | config::TlsUse::Preferred
                               | config::TlsUse::Required)| {};
const _: fn(config::HostNames) = |config::HostNames(_)| {};
const _: fn(config::HostPorts) = |config::HostPorts(_)| {};
const _: fn(config::Span) = |config::Span(_)| {};
const _: fn(config::UserNames) = |config::UserNames(_)| {};
const _: fn(config::Maybe<()>) = |config::Maybe(_)| {};
const _: fn(last_resort::KnownBroker) = |last_resort::KnownBroker {
                                             id,
                                             rack,
                                             grpc,
                                             votes,
                                             given_up,
                                         }| {};
const _: fn(last_resort::MetadataReplica) = |last_resort::MetadataReplica {
                                                 cluster_id,
                                                 broker_id,
                                                 directory,
                                                 generation,
                                                 last_index,
                                                 last_term,
                                                 term,
                                                 commit_index,
                                                 chain,
                                                 unproven,
                                                 brokers,
                                                 topics,
                                                 partitions,
                                             }| {};
const _: fn(last_resort::Recovered) = |last_resort::Recovered {
                                           before,
                                           generation,
                                           term,
                                           lost,
                                           others,
                                           partitions_without_majority,
                                           partitions_gone,
                                       }| {};

/// A custom disk's map needs only the methods that `a030aec7` required.
#[test]
fn a_custom_map_is_resident_by_default() {
    use timberline_storage::disk::{MapAdvice, MappedFile};

    #[derive(Debug)]
    struct Zeros;
    impl MappedFile for Zeros {
        fn bytes(self: std::sync::Arc<Self>, _: u64, len: usize) -> bytes::Bytes {
            vec![0; len].into()
        }
        fn len(&self) -> u64 {
            1
        }
        fn advise(&self, _: u64, _: usize, _: MapAdvice) {}
    }
    assert!(Zeros.is_resident(0, 1));
}
