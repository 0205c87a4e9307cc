//! The gRPC listener: services, health, reflection, and HTTP/2's settings.

use std::sync::Arc;
use std::time::Duration;

use timberline_proto::v1::access_service_server::AccessServiceServer;
use timberline_proto::v1::admin_service_server::AdminServiceServer;
use timberline_proto::v1::backup_service_server::BackupServiceServer;
use timberline_proto::v1::consumer_service_server::ConsumerServiceServer;
use timberline_proto::v1::copy_service_server::CopyServiceServer;
use timberline_proto::v1::delay_service_server::DelayServiceServer;
use timberline_proto::v1::group_service_server::GroupServiceServer;
use timberline_proto::v1::metadata_service_server::MetadataServiceServer;
use timberline_proto::v1::producer_service_server::ProducerServiceServer;
use timberline_proto::v1::queue_service_server::QueueServiceServer;
use timberline_proto::v1::registry_service_server::RegistryServiceServer;
use timberline_proto::v1::standby_service_server::StandbyServiceServer;
use timberline_proto::v1::tier_service_server::TierServiceServer;
use timberline_proto::v1::transaction_service_server::TransactionServiceServer;
use tokio::task::JoinHandle;
use tonic::codec::CompressionEncoding;
use tonic::service::Routes;
use tonic::transport::Server;

use super::zero_copy::ZeroCopy;
use super::{Health, Services, identify, library_errors};
use timberline_service::{Error, Listener, Node, Phase};

/// HTTP/2 frame size, chosen to fit a batch (RFC 9113 allows up to 16 MiB).
const FRAME_BYTES: u32 = 1 << 20;
/// Allowance for a message's fields other than the batch.
const MESSAGE_OVERHEAD_BYTES: usize = 64 << 10;
/// Maximum size of a request's headers.
const HEADER_BYTES_MAX: u32 = 16 << 10;
/// Idle time after which a peer is pinged. A peer that does not respond is disconnected.
const KEEPALIVE: Duration = Duration::from_secs(30);
/// Timeout for a ping response. It is long because the response may be queued after megabytes of
/// data on a slow link.
const KEEPALIVE_TIMEOUT: Duration = Duration::from_mins(2);

/// Serves until the broker drains and the last stream has ended.
///
/// # Errors
/// [`Error::System`] if reflection cannot be set up.
pub(crate) fn serve(
    node: &Arc<Node>,
    listener: Listener,
) -> Result<(Health, JoinHandle<()>), Error> {
    let limits = &node.config().limits;
    let services = Services::new(Arc::clone(node));
    let receive = limits.message_bytes_max.as_usize() + MESSAGE_OVERHEAD_BYTES;
    let (reporter, health_service) = tonic_health::server::health_reporter();
    let reflection = |error: tonic_reflection::server::Error| Error::System {
        what: "gRPC reflection",
        why: error.to_string(),
    };
    let descriptors = || {
        tonic_reflection::server::Builder::configure()
            .register_encoded_file_descriptor_set(timberline_proto::DESCRIPTORS)
            .register_encoded_file_descriptor_set(timberline_proto::ERROR_DESCRIPTORS)
            .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
    };
    // The generated servers have these methods, but share no trait.
    macro_rules! server {
        ($server:ident) => {
            $server::new(services.clone())
                .max_decoding_message_size(receive)
                .accept_compressed(CompressionEncoding::Gzip)
                .accept_compressed(CompressionEncoding::Deflate)
        };
    }
    let routes = Routes::new(ZeroCopy::new(
        &services,
        server!(ProducerServiceServer),
        receive,
    ))
    .add_service(ZeroCopy::new(
        &services,
        server!(ConsumerServiceServer),
        receive,
    ))
    .add_service(server!(MetadataServiceServer))
    .add_service(server!(GroupServiceServer))
    .add_service(server!(TransactionServiceServer))
    .add_service(server!(QueueServiceServer))
    .add_service(server!(CopyServiceServer))
    .add_service(server!(StandbyServiceServer))
    .add_service(server!(BackupServiceServer))
    .add_service(server!(RegistryServiceServer))
    .add_service(server!(DelayServiceServer))
    .add_service(server!(TierServiceServer))
    .add_service(server!(AccessServiceServer))
    .add_service(server!(AdminServiceServer))
    .add_service(health_service)
    .add_service(descriptors().build_v1().map_err(reflection)?)
    .add_service(descriptors().build_v1alpha().map_err(reflection)?)
    .into_axum_router()
    .layer(axum::middleware::from_fn_with_state(
        Arc::clone(node),
        identify::authenticate,
    ))
    .layer(axum::middleware::from_fn(library_errors::translate));
    let router = Server::builder()
        .initial_stream_window_size(limits.stream_window.0 as u32)
        .initial_connection_window_size(limits.connection_window.0 as u32)
        .max_concurrent_streams(limits.connection_streams_max)
        .max_frame_size(FRAME_BYTES)
        .http2_max_header_list_size(HEADER_BYTES_MAX)
        .http2_keepalive_interval(Some(KEEPALIVE))
        .http2_keepalive_timeout(Some(KEEPALIVE_TIMEOUT))
        .add_routes(routes.into());
    let incoming = futures::stream::unfold(listener, |listener| async move {
        let connection = listener.next().await;
        Some((Ok::<_, std::io::Error>(connection), listener))
    });
    let draining = node.lifecycle().reached(Phase::Draining);
    let task = node.lifecycle().spawn("grpc-listener", |task| async move {
        task.works();
        task.report(
            router
                .serve_with_incoming_shutdown(incoming, draining)
                .await
                .err(),
        );
    });
    Ok((Health::new(node, reporter), task))
}
