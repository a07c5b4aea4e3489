//! Keeps releases that are too old out of Raft (`docs/design/routing.md#cluster-versions`).
//!
//! The cluster version alone does not do that: a process that has not recorded a raised version can
//! restart on an older release. So every stream states the version that it requires, which is at
//! least [`FLOOR_VERSION`], and its receiver ends it unless it supports that. In the other
//! direction, a process accepts nothing from a peer that is too old, so the votes and
//! acknowledgements of that peer do not count.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_proto::NodeId;
use quorate_proto::version::{FLOOR_RELEASE, FLOOR_VERSION, KNOWN_VERSION};
use quorate_server::build_info;
use tonic::Status;

use super::{AddressResolver, clock};
use crate::api::Plane;
use crate::time::Instant;

/// The version of the peer protocol. Releases that do not check `required_version` reject it.
///
/// Receivers also accept protocol 1, which 0.1.8 uses for control streams and within placement.
pub(super) const PROTOCOL: u32 = 2;
/// The time between two warnings about one refused peer, which retries several times a second.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// The process at the other end of an incoming stream.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sender {
    pub(super) node: NodeId,
    /// The newest cluster version that its release supports, or 0 if it reports none.
    pub(super) known_version: u32,
}

/// Checks the senders of incoming streams.
pub(super) struct VersionCheck {
    cluster: Arc<dyn AddressResolver>,
    /// When each recently refused peer was logged.
    warned_at: Mutex<BTreeMap<NodeId, Instant>>,
}

impl VersionCheck {
    pub(super) fn new(cluster: Arc<dyn AddressResolver>) -> Self {
        Self { cluster, warned_at: Mutex::default() }
    }

    /// Checks that a sender's release supports the floor and the cluster version.
    pub(super) fn check_sender(&self, sender: Sender) -> Result<(), Status> {
        let Sender { node, known_version } = sender;
        let version = self.cluster.cluster_version();
        let fault = if known_version < FLOOR_VERSION {
            format!("older than {FLOOR_RELEASE}, and cannot work with its upgraded peers")
        } else if known_version < version {
            format!("too old for cluster version {version}")
        } else {
            return Ok(());
        };
        let reason =
            format!("the release of {node} is {fault}; install {} on it", build_info::VERSION);
        // The operator who has just upgraded this process reads this log, not the peer's.
        if self.is_warning_due(node, clock::now()) {
            let address = self.cluster.address(node);
            tracing::warn!(%node, address, %reason, "refused a peer");
        }
        Err(Status::failed_precondition(reason))
    }

    /// Checks a sender, and that this release supports the version which the sender requires.
    /// Records that version before anything of it is stored.
    pub(super) async fn admit(&self, sender: Sender, required: u32) -> Result<(), Status> {
        if required > KNOWN_VERSION {
            return Err(Status::failed_precondition(format!(
                "the cluster has version {required}, and this process supports only \
                 {KNOWN_VERSION}; upgrade it"
            )));
        }
        self.check_sender(sender)?;
        if required <= self.cluster.cluster_version() {
            return Ok(());
        }
        let cluster = Arc::clone(&self.cluster);
        match tokio::task::spawn_blocking(move || cluster.require_version(required)).await {
            Ok(recorded) => recorded.map_err(|error| Status::unavailable(error.to_string())),
            Err(error) => Err(Status::unavailable(error.to_string())),
        }
    }

    fn is_warning_due(&self, node: NodeId, now: Instant) -> bool {
        let mut warned_at = self.warned_at.lock();
        warned_at.retain(|_, at| now.since(*at) < WARNING_INTERVAL);
        let is_due = !warned_at.contains_key(&node);
        if is_due {
            warned_at.insert(node, now);
        }
        is_due
    }
}

/// Returns the cluster version that a receiver must support for every message that exists by now.
pub(super) fn required_version(cluster: &dyn AddressResolver, plane: Plane) -> u32 {
    match plane {
        // These messages carry no data, and must not wait until the receiver has recorded a raise.
        Plane::Control => FLOOR_VERSION,
        Plane::Data | Plane::Bulk => cluster.cluster_version().max(FLOOR_VERSION),
    }
}

#[cfg(test)]
#[path = "versions_tests.rs"]
mod tests;
