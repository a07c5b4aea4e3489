//! HTTP/2 settings of the gRPC servers of stores and placement members.
//!
//! h2 reads everything that is in the socket before any of it is served. After a pause of the
//! process, ordinary traffic therefore arrives as one burst, which h2's default limits treat as an
//! attack.

use std::time::Duration;

use quorate_proto::limits::{SLOWEST_TRANSFER, STREAM_WINDOW_BYTES};
use tonic::transport::Server;

/// Receive window of a connection. It also sets h2's limit on unread small DATA frames, at one per
/// 512 bytes of window. That gives 65,536 frames, which is the number of `Tso` requests that TiKV's
/// Rust client pipelines.
const CONNECTION_WINDOW_BYTES: u32 = 32 << 20;
/// Maximum calls that a client may cancel before the server has accepted them. Exceeding it closes
/// the connection.
const MAX_CANCELLED_CALLS: usize = 16_384;
/// Time without requests after which a connection is pinged. A ping is all that an idle client
/// costs, so it is rare, but within the idle timeout of a minute that many proxies have.
const PING_INTERVAL: Duration = Duration::from_secs(45);

/// Returns a server builder that allows `max_streams` concurrent calls on each connection.
pub fn grpc_server(max_streams: u32) -> Server {
    Server::builder()
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_concurrent_streams(max_streams)
        .http2_max_pending_accept_reset_streams(Some(MAX_CANCELLED_CALLS))
        .http2_keepalive_interval(Some(PING_INTERVAL))
        // A ping may be queued behind a large response.
        .http2_keepalive_timeout(Some(SLOWEST_TRANSFER))
}
