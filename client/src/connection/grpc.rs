//! The settings of gRPC connections, and the text of their errors.

use std::time::Duration;

use quorate_proto::{
    limits::STREAM_WINDOW_BYTES,
    tls::{self, with_causes},
};
use tonic::{Status, transport::Endpoint};

/// Returns an address without its URL scheme.
pub(crate) fn strip_scheme(address: &str) -> &str {
    let bare = address.strip_prefix("http://").or_else(|| address.strip_prefix("https://"));
    bare.unwrap_or(address).trim_end_matches('/')
}

/// Configures a connection with `TCP_NODELAY`, flow-control windows that fit large responses, and
/// pings while a call is open.
pub(crate) fn endpoint(
    address: &str,
    connect_timeout: Duration,
    keepalive: Duration,
) -> Result<Endpoint, tonic::transport::Error> {
    Ok(tls::endpoint(strip_scheme(address))?
        .user_agent(quorate_proto::USER_AGENT)?
        .connect_timeout(connect_timeout)
        .tcp_nodelay(true)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(16 * 1024 * 1024)
        .max_frame_size(256 * 1024)
        .http2_keep_alive_interval(keepalive)
        .keep_alive_timeout(keepalive)
        .keep_alive_while_idle(false))
}

/// Formats a gRPC status and its causes as one line.
pub(crate) fn status_message(status: &Status) -> String {
    let text = match status.message() {
        "" => status.code().to_string(),
        message => message.to_owned(),
    };
    with_causes(text, status)
}
