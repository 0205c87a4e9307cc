//! Limits (INV-12) and timeouts of the peer transport.

use std::time::Duration;

use timberline_storage::PAYLOAD_LEN_MAX;

/// Approximate payload size of a batch on the wire. A larger envelope is sent alone.
pub(super) const BATCH_BYTES: usize = 1 << 20;
/// Maximum messages per batch.
pub(super) const BATCH_MESSAGES: usize = 4096;
/// Maximum frames per batch, across all its messages.
pub(super) const BATCH_FRAMES: usize = 65_536;
/// Maximum leadership announcements per batch.
pub(super) const BATCH_LEADERSHIPS: usize = 8192;
/// Maximum payload of an envelope: a full batch plus the largest frame. Larger envelopes are
/// dropped.
pub(super) const ENVELOPE_BYTES_MAX: usize = PAYLOAD_LEN_MAX + BATCH_BYTES;
/// Maximum size of a received stream message: the sum of a nearly full batch, the largest envelope
/// and the encoding overhead.
pub(super) const MESSAGE_BYTES_MAX: usize = ENVELOPE_BYTES_MAX + BATCH_BYTES + (4 << 20);
/// Maximum response size on a stream.
pub(super) const RESPONSE_BYTES_MAX: usize = 64 << 10;
/// Maximum request size of a unary call, and maximum response size of a client's forwarded call.
pub const CALL_BYTES_MAX: usize = 4 << 20;

/// Overhead of a queued envelope in addition to its payload.
pub(super) const ENVELOPE_OVERHEAD_BYTES: usize = 128;
/// Capacity of the priority queue to one broker.
pub(super) const PRIORITY_QUEUE_ITEMS: usize = 65_536;
/// Capacity in bytes of the priority queue to one broker; see also [`PRIORITY_QUEUE_ITEMS`].
pub(super) const PRIORITY_QUEUE_BYTES: usize = 16 << 20;
/// Maximum queued leadership updates per broker: two for every partition.
pub(super) const GOSSIP_QUEUE_ITEMS: usize = 200_000;
/// Approximate payload of a batch of entries. Later entries wait until it is sent.
pub(super) const BULK_BATCH_BYTES: usize = 256 << 10;
/// Minimum capacity of a bulk send queue. Above this minimum, the capacity is the amount that the
/// connection sends in [`SEND_WINDOW_TIME`]. One message may exceed the capacity.
pub(super) const SEND_WINDOW_BYTES_MIN: usize = 64 << 10;
/// Upper bound of the send window; see [`SEND_WINDOW_BYTES_MIN`].
pub(super) const SEND_WINDOW_BYTES_MAX: usize = 4 << 20;
/// A bulk send queue holds enough data to send for this long, which gives a shard time to refill
/// the queue.
pub(super) const SEND_WINDOW_TIME: Duration = Duration::from_millis(20);

/// Maximum bytes of entries in the priority queue. The limit is low so that entries do not delay
/// heartbeats.
pub(super) const PRIORITY_ENTRY_BYTES: usize = 64 << 10;

/// HTTP/2 frame size, matching the batch size.
pub(super) const FRAME_BYTES: u32 = 1 << 20;
/// HTTP/2 flow-control window per stream.
pub(super) const STREAM_WINDOW_BYTES: u32 = 8 << 20;
/// HTTP/2 flow-control window per connection.
pub(super) const CONNECTION_WINDOW_BYTES: u32 = 16 << 20;
/// Send buffer of a priority stream. Kept small so that waiting messages are batched.
pub(super) const PRIORITY_SEND_BYTES: usize = 256 << 10;
/// Maximum bytes that a bulk stream buffers for the socket.
pub(super) const BULK_SEND_BYTES: usize = 64 << 10;
/// Unsent bytes that the kernel may hold for a bulk connection. Excludes bytes in flight, so
/// latency does not limit throughput.
pub(super) const BULK_UNSENT_BYTES: u32 = 128 << 10;
/// Maximum header size of a request, or of a response including its error details.
pub(super) const HEADER_BYTES_MAX: u32 = 16 << 10;
/// Maximum concurrent connections on the peer listener: two per broker, plus those for unary calls.
pub const PEER_CONNECTIONS_MAX: usize = 1024;
/// Maximum streams per connection: one per possible shard, plus unary calls.
pub(super) const CONNECTION_STREAMS_MAX: u32 = 320;
/// Maximum concurrent stream handshakes across all connections. Further streams wait.
pub(super) const HANDSHAKES_MAX: usize = 64;
/// Maximum length of a string in a hello message.
pub(super) const TEXT_BYTES_MAX: usize = 255;
/// Maximum number of shards per sender.
pub(super) const SHARDS_MAX: u16 = 256;

/// Timeout for establishing a connection.
pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout for receiving a hello or its response.
pub(super) const HELLO_TIMEOUT: Duration = Duration::from_secs(2);
/// Idle time after which a priority connection is pinged.
pub(super) const PRIORITY_KEEPALIVE: Duration = Duration::from_secs(1);
/// Timeout for the response to a keepalive ping on a priority connection.
pub(super) const PRIORITY_KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(2);
/// Like [`PRIORITY_KEEPALIVE`], for other outgoing connections.
pub(super) const BULK_KEEPALIVE: Duration = Duration::from_secs(5);
/// Like [`BULK_KEEPALIVE`], for incoming connections. It is longer, so that both ends do not ping
/// at the same rate.
pub(super) const INCOMING_KEEPALIVE: Duration = Duration::from_secs(20);
/// Like [`PRIORITY_KEEPALIVE_TIMEOUT`], but longer, because pings may be queued after megabytes of
/// entries. The priority connection detects dead peers and then closes the bulk connection too.
pub(super) const BULK_KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(60);
/// A bulk connection fails if sent data stays unacknowledged for this long.
pub(super) const BULK_ACK_TIMEOUT: Duration = Duration::from_secs(5);
/// Payload size of a small packet, which fits the minimum IPv6 MTU including headers.
pub(super) const SMALL_PACKET_BYTES: u32 = 1200;
/// Initial reconnect backoff.
pub(super) const BACKOFF_MIN: Duration = Duration::from_millis(20);
/// Maximum reconnect backoff.
pub(super) const BACKOFF_MAX: Duration = Duration::from_secs(1);
/// The backoff is reset after a connection has lasted this long.
pub(super) const STABLE_AFTER: Duration = Duration::from_secs(1);
/// Timeout for `Status`.
pub(super) const STATUS_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for `Join`, which waits for a commit.
pub(super) const JOIN_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for fetching a segment chunk, including throttling by the sender.
pub(super) const SEGMENT_TIMEOUT: Duration = Duration::from_secs(30);
