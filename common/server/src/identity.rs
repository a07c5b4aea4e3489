//! Rejects calls that are meant for another process (`docs/design/routing.md#identity`).
//!
//! Quorate's callers name their [`Recipient`]. Every gRPC client also sends the host name that it
//! dialed, which shows if a stale DNS record has led it here. In both cases the connection is
//! closed, because a gRPC client resolves a name again only when it reconnects.

use std::net::IpAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use quorate_proto::access::Requirement;
use quorate_proto::identity::{MISDIRECTED, Recipient};
use tonic::Status;
use tonic::codegen::http::Request;
use tonic::metadata::MetadataValue;

use crate::listen::Caller;

/// The time that the error has to reach the caller before its connection is closed.
const CLOSE_DELAY: Duration = Duration::from_millis(100);
/// Any member serves this call, so that a dead member's name may be pointed at a live one.
const DISCOVERY: &str = "/pdpb.PD/GetMembers";

/// The number of rejected calls. They are logged ever more rarely.
static REJECTED: AtomicU64 = AtomicU64::new(0);

/// Checks that a call is meant for `own`, which advertises `own_address`. `is_registered` tells
/// whether an address is that of another process of the cluster.
///
/// # Errors
/// `UNAVAILABLE` if the call is meant for another process.
pub fn check_recipient<B>(
    request: &Request<B>,
    own: Recipient,
    own_address: &str,
    is_registered: impl FnOnce(&str) -> bool,
) -> Result<(), Status> {
    let named = Recipient::of(request.headers()).filter(|named| !named.matches(own));
    let dialed = dialed_name(request).filter(|name| *name != own_address && is_registered(name));
    let Some(meant) = named.map(|it| it.to_string()).or(dialed.map(str::to_owned)) else {
        return Ok(());
    };
    let caller = Caller::of(request.extensions())?.clone();
    // Such a caller can only check the health, and must not learn who is here.
    if caller.permissions().check(Requirement::Authenticated).is_err() {
        return Ok(());
    }
    let count = REJECTED.fetch_add(1, Ordering::Relaxed) + 1;
    if count.is_power_of_two() {
        tracing::info!(%caller, recipient = meant, count, "rejected a call for another process");
    }
    tokio::spawn(async move {
        tokio::time::sleep(CLOSE_DELAY).await;
        caller.disconnect();
    });
    let mut status = Status::unavailable(format!(
        "the call is for {meant}, but has reached {own} at {own_address}"
    ));
    status.metadata_mut().insert(MISDIRECTED, MetadataValue::from_static("1"));
    Err(status)
}

/// Returns the `HOST:PORT` that the caller dialed, if it came from DNS. Other hosts prove nothing:
/// a forwarded local port may equal any process's address.
fn dialed_name<B>(request: &Request<B>) -> Option<&str> {
    let dialed = request.uri().authority().filter(|_| request.uri().path() != DISCOVERY)?;
    let host = dialed.host();
    let is_name = host != "localhost" && !host.starts_with('[') && host.parse::<IpAddr>().is_err();
    is_name.then_some(dialed.as_str())
}
