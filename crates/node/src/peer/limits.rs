//! The bounds of the transport (INV-12), and its times.

use std::time::Duration;

use timberline_storage::PAYLOAD_LEN_MAX;

/// Payload of one batch on the wire, about; a larger envelope goes alone.
pub(super) const BATCH_BYTES: usize = 1 << 20;
/// Messages of one batch.
pub(super) const BATCH_MESSAGES: usize = 4096;
/// Frames of one batch, over all its messages.
pub(super) const BATCH_FRAMES: usize = 65_536;
/// Leaderships of one batch.
pub(super) const BATCH_LEADERSHIPS: usize = 8192;
/// Payload of one envelope: the largest frame behind others that alone would have fitted. Larger ones are dropped.
pub(super) const ENVELOPE_BYTES_MAX: usize = PAYLOAD_LEN_MAX + BATCH_BYTES;
/// Largest message received on a stream: a batch nearly full, the largest envelope, and what encoding adds.
pub(super) const MESSAGE_BYTES_MAX: usize = ENVELOPE_BYTES_MAX + BATCH_BYTES + (4 << 20);
/// Largest answer on a stream.
pub(super) const ANSWER_BYTES_MAX: usize = 64 << 10;
/// Largest message of a call beside the streams, either way.
pub(super) const CALL_BYTES_MAX: usize = 4 << 20;

/// What a queued envelope costs beside its payload.
pub(super) const ENVELOPE_OVERHEAD_BYTES: usize = 128;
/// The queue of the prompt lane to one broker.
pub(super) const PROMPT_QUEUE_ITEMS: usize = 65_536;
/// See [`PROMPT_QUEUE_ITEMS`].
pub(super) const PROMPT_QUEUE_BYTES: usize = 16 << 20;
/// Leaderships that wait for one broker: those of all its partitions, and again.
pub(super) const GOSSIP_QUEUE_ITEMS: usize = 200_000;
/// Payload of one batch of entries, about: what waits behind it waits until it is through.
pub(super) const BULK_BATCH_BYTES: usize = 256 << 10;
/// Entries of one shard that wait for the connection to one broker: what that takes in [`ROOM_TIME`], but no less than this. One
/// message may overrun.
pub(super) const ROOM_BYTES_MIN: usize = 64 << 10;
/// See [`ROOM_BYTES_MIN`]; no more than this.
pub(super) const ROOM_BYTES_MAX: usize = 4 << 20;
/// Long enough for a shard to bring more.
pub(super) const ROOM_TIME: Duration = Duration::from_millis(20);

/// Entries in the prompt queue to a broker: little enough for beats behind them.
pub(super) const BESIDE_BYTES: usize = 64 << 10;

/// HTTP/2 frames as large as batches.
pub(super) const FRAME_BYTES: u32 = 1 << 20;
/// Bytes of a stream on their way and not yet taken.
pub(super) const STREAM_WINDOW_BYTES: u32 = 8 << 20;
/// Bytes of a connection on their way and not yet taken.
pub(super) const CONNECTION_WINDOW_BYTES: u32 = 16 << 20;
/// Bytes of a prompt stream that wait for the socket: few, so that what waits is batched.
pub(super) const PROMPT_SEND_BYTES: usize = 256 << 10;
/// Bytes of a bulk stream that wait for the socket.
pub(super) const BULK_SEND_BYTES: usize = 64 << 10;
/// Bytes of a bulk connection that the system holds and has not sent yet. What is on its way does not count: the distance bounds
/// nothing.
pub(super) const BULK_UNSENT_BYTES: u32 = 128 << 10;
/// Headers of one request, or of one answer with its error details.
pub(super) const HEADER_BYTES_MAX: u32 = 16 << 10;
/// Connections of the peer listener at a time: two of each broker, and calls.
pub(crate) const PEER_CONNECTIONS_MAX: usize = 1024;
/// Streams of one connection: a lane for each shard there can be, and calls.
pub(super) const CONNECTION_STREAMS_MAX: u32 = 320;
/// Streams whose hello is being read, of all connections; more wait.
pub(super) const HANDSHAKES_MAX: usize = 64;
/// Longest text in a hello.
pub(super) const TEXT_BYTES_MAX: usize = 255;
/// Shards that a sender can have.
pub(super) const SHARDS_MAX: u16 = 256;

/// How long a connection may take to be made.
pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a hello may take to come, or to be answered.
pub(super) const HELLO_TIMEOUT: Duration = Duration::from_secs(2);
/// A prompt connection that was silent for so long is asked whether it lives.
pub(super) const PROMPT_KEEPALIVE: Duration = Duration::from_secs(1);
/// How long it may take to answer.
pub(super) const PROMPT_KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(2);
/// As [`PROMPT_KEEPALIVE`] for other connections, and for all at the listening side.
pub(super) const BULK_KEEPALIVE: Duration = Duration::from_secs(5);
/// As [`PROMPT_KEEPALIVE_TIMEOUT`]: pings and their answers queue behind megabytes of entries, and a slow link is no dead one.
/// Whether the broker lives is told by the prompt connection, which takes this one along when it ends.
pub(super) const BULK_KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(60);
/// What was sent on a bulk connection and is not acknowledged for so long does not arrive.
pub(super) const BULK_SILENCE_MAX: Duration = Duration::from_secs(5);
/// Bytes of data in a small packet: with its headers it fits wherever IPv6 does.
pub(super) const SMALL_PACKET_BYTES: u32 = 1200;
/// First pause before dialing again.
pub(super) const BACKOFF_MIN: Duration = Duration::from_millis(20);
/// Longest pause before dialing again.
pub(super) const BACKOFF_MAX: Duration = Duration::from_secs(1);
/// A connection that stood for so long was sound: after it, dialing starts without a pause.
pub(super) const SOUND_AFTER: Duration = Duration::from_secs(1);
/// How long an answer to `Status` may take.
pub(super) const STATUS_TIMEOUT: Duration = Duration::from_secs(2);
/// How long an answer to `Join` may take: it waits for a commit.
pub(super) const JOIN_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a piece of a segment may take, the sender's throttle included.
pub(super) const SEGMENT_TIMEOUT: Duration = Duration::from_secs(30);
