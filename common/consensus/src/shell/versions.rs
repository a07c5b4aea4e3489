//! Ensures that a peer gets only what it understands (`docs/design/routing.md#cluster-versions`).
//!
//! The cluster version does not prove that: a store that has not recorded a raised version can
//! restart on an older release. So every stream that carries entries or a snapshot has its own
//! [`Assurance`] about its receiver, and a message is encoded only when such a stream takes it.
//! In the other direction, a process accepts nothing from a peer that is too old, so the votes and
//! acknowledgements of that peer do not count.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::RwLock;
use quorate_proto::limits::KNOWN_VERSION;
use quorate_proto::version::{Feature, allows};
use quorate_proto::wire::peer::{Frame, Hello, SnapshotChunk};
use quorate_proto::{NodeId, legacy};
use rustc_hash::FxBuildHasher;
use tonic::Status;

use super::compression::Compressor;
use super::{AddressResolver, NodeCounters};
use crate::api::Plane;

/// The version of the peer protocol that every release accepts.
const PLAIN_PROTOCOL: u32 = 1;
/// The newest version of the peer protocol. Its receivers check `required_version`.
pub(super) const PROTOCOL: u32 = 2;

/// What a process has said about its release in a handshake.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Release {
    /// The newest cluster version that it supports.
    known_version: u32,
    accepts_protocol: bool,
}

impl Release {
    pub(super) fn of(hello: &Hello) -> Self {
        // Earlier releases report no version, so they get the newest one that they may support.
        let known_version = hello.known_version.max(Feature::NamedFields.since() - 1);
        Self { known_version, accepts_protocol: hello.newest_protocol >= PROTOCOL }
    }
}

/// The reason why the receiver of a stream understands its messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Assurance {
    /// The messages do not depend on the cluster version, or state it themselves.
    NotNeeded,
    /// The receiver ends the stream unless it supports the cluster version. A release that would
    /// not check this rejects the handshake.
    Checked,
    /// The receiver checks nothing, but has announced this `known_version` since its link last
    /// failed. That may be outdated, so nothing is compressed.
    Announced(u32),
}

/// The releases of the other processes.
pub(super) struct PeerVersions {
    cluster: Arc<dyn AddressResolver>,
    counters: Arc<NodeCounters>,
    releases: RwLock<HashMap<NodeId, Release, FxBuildHasher>>,
}

impl PeerVersions {
    pub(super) fn new(cluster: Arc<dyn AddressResolver>, counters: Arc<NodeCounters>) -> Self {
        Self { cluster, counters, releases: RwLock::default() }
    }

    /// Records that a process of this release is running as `node`.
    pub(super) fn observe(&self, node: NodeId, release: Release) {
        if self.release(node) != Some(release) {
            self.releases.write().insert(node, release);
        }
    }

    fn release(&self, node: NodeId) -> Option<Release> {
        self.releases.read().get(&node).copied()
    }

    /// Forgets the release of a node that may have restarted. Its next heartbeat restores it.
    pub(super) fn forget(&self, node: NodeId) {
        self.releases.write().remove(&node);
    }

    /// Returns the encoder for a new stream.
    pub(super) fn encoder(self: &Arc<Self>, to: NodeId, plane: Plane) -> Encoder {
        let version = self.cluster.cluster_version().filter(|_| plane != Plane::Control);
        let assurance = match (version, self.release(to)) {
            (None, _) => Assurance::NotNeeded,
            (Some(version), Some(Release { known_version, accepts_protocol: false }))
                if known_version >= version =>
            {
                Assurance::Announced(known_version)
            }
            (Some(_), _) => Assurance::Checked,
        };
        let compressor = Compressor::new(Arc::clone(&self.counters));
        Encoder { versions: Arc::clone(self), to, assurance, version: 0, compressor }
    }

    /// Checks that a sender's release supports the cluster version, and that this one supports the
    /// version which the sender requires. Records that version before anything of it is stored.
    pub(super) async fn admit(&self, sender: Release, required: u32) -> Result<(), Status> {
        if required > KNOWN_VERSION {
            return Err(Status::failed_precondition(format!(
                "the cluster has version {required}, and this process supports only \
                 {KNOWN_VERSION}; upgrade it"
            )));
        }
        let Some(version) = self.cluster.cluster_version() else { return Ok(()) };
        if sender.known_version < version {
            return Err(Status::failed_precondition(format!(
                "the caller's release is too old for cluster version {version}; upgrade it"
            )));
        }
        if required <= version {
            return Ok(());
        }
        let cluster = Arc::clone(&self.cluster);
        match tokio::task::spawn_blocking(move || cluster.require_version(required)).await {
            Ok(recorded) => recorded.map_err(|error| Status::unavailable(error.to_string())),
            Err(error) => Err(Status::unavailable(error.to_string())),
        }
    }
}

/// Encodes the messages of one stream for its receiver.
pub(super) struct Encoder {
    versions: Arc<PeerVersions>,
    to: NodeId,
    assurance: Assurance,
    /// The cluster version that the receiver was told to check.
    version: u32,
    compressor: Compressor,
}

impl Encoder {
    /// Returns the protocol version for the stream's handshake.
    pub(super) fn protocol(&self) -> u32 {
        if self.is_checked() { PROTOCOL } else { PLAIN_PROTOCOL }
    }

    /// Returns true if the stream does not rely on what its receiver has announced.
    pub(super) fn is_checked(&self) -> bool {
        self.assurance == Assurance::Checked
    }

    /// Returns the `required_version` for all that exists by now, which is 0 if the receiver need
    /// not be told. Returns `None` if the receiver is too old for it.
    pub(super) fn required_version(&mut self) -> Option<u32> {
        let version = || self.versions.cluster.cluster_version().unwrap_or(0);
        match self.assurance {
            Assurance::NotNeeded => Some(0),
            Assurance::Announced(known_version) => (known_version >= version()).then_some(0),
            Assurance::Checked => {
                let version = version();
                let is_new = std::mem::replace(&mut self.version, version) != version;
                Some(if is_new { version } else { 0 })
            }
        }
    }

    /// Encodes a frame. Returns `None` if the stream must end without it.
    pub(super) fn frame(&mut self, mut frame: Frame) -> Option<Frame> {
        frame.required_version = self.required_version()?;
        let release = self.versions.release(self.to);
        if release.is_none_or(|it| !allows(it.known_version, Feature::NamedFields)) {
            frame.envelopes.iter_mut().for_each(legacy::encode_envelope);
            frame.beat.iter_mut().for_each(legacy::encode_beat);
        }
        Some(if self.may_compress() { self.compressor.frame(frame) } else { frame })
    }

    /// Encodes a chunk of a snapshot whose header had [`Self::required_version`].
    pub(super) fn chunk(&mut self, chunk: SnapshotChunk) -> SnapshotChunk {
        if self.may_compress() { self.compressor.chunk(chunk) } else { chunk }
    }

    fn may_compress(&self) -> bool {
        allows(self.version, Feature::Compression)
    }
}

#[cfg(test)]
#[path = "versions_tests.rs"]
mod tests;
