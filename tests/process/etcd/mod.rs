//! etcd's API, on gateway processes.

mod abandoned;
mod admission;
mod bursts;
mod concurrency;
mod deployment;
mod epochs;
mod faults;
mod fine_revisions;
mod forks;
mod import;
mod kv;
pub(crate) mod large_revisions;
pub(crate) mod layout_1;
mod leases;
mod members;
mod proxies;
mod regions;
mod request_limits;
mod revisions;
mod serving;
pub(crate) mod session;
mod shared_keys;
mod shares;
pub(crate) mod sizes;
mod watches;

use quorate_test_support::TestProcess;
use tonic::transport::{Channel, Endpoint};

/// Returns a channel that connects on first use, and again after a restart.
fn channel(gateway: &TestProcess) -> Channel {
    channel_to(&gateway.address)
}

pub(crate) fn channel_to(address: &str) -> Channel {
    Endpoint::from_shared(format!("http://{address}")).unwrap().connect_lazy()
}
