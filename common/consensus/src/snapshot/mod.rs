//! The IO-free logic of snapshot transfers: admission, chunking and resuming.
//!
//! The sender's [`SendQueue`] has one job for each snapshot that Raft requests, in request order. A
//! job whose receiver is busy, or whose connection broke, waits without losing its queue position.
//! It reads chunks from an [`OutgoingSnapshot`]. The receiver's [`ReceiveRegistry`] tracks which
//! transfers are running, which are partly on disk, and the order of those that wait. A
//! [`ChunkWriter`] verifies the chunks of one transfer and writes them to its *staged file*, which
//! the engine later ingests. Both sides limit their rate with a `ByteLimiter`.
//!
//! Each transfer has a globally unique id. All its attempts send the same chunks, read from the
//! same engine snapshot. A restarted sender or a new leader starts a new transfer.
//!
//! Deliberately absent: priorities (placement limits the replica moves that it schedules), and
//! transfers with several senders.

mod chunking;
mod incoming;
mod options;
mod outgoing;
mod receiving;
mod responses;
mod sending;
mod staging;

use quorate_proto::{NodeId, PeerId, RegionId};

pub use options::SnapshotOptions;
pub use outgoing::{OutgoingSnapshot, SnapshotSource};
pub use receiving::{
    Admission, CallOutcome, ReceiveOutcome, ReceiveRegistry, TransferPosition, TransferRequest,
};
pub use responses::{DeliveryOutcome, busy, result, resume_at};
pub use sending::{SendQueue, SendTask, SendTicket};
pub use staging::{ChunkOutcome, ChunkWriter};

/// The progress of a running or queued snapshot transfer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SnapshotProgress {
    /// The group.
    pub group: RegionId,
    /// The receiving peer.
    pub peer: PeerId,
    /// The remote node: the receiver if `sending`, otherwise the sender.
    pub node: NodeId,
    /// True if this node is the sender.
    pub sending: bool,
    /// False while the transfer is queued or waiting to resume.
    pub running: bool,
    /// Bytes sent, or staged by the receiver.
    pub bytes: u64,
    /// Estimated total size, never less than `bytes`. 0 if not known yet.
    pub total_bytes: u64,
    /// A value that changes whenever the queue advances: a transfer ahead makes progress, or the
    /// receiver responds that it is busy.
    pub queue_progress: u64,
}

/// Folds a chunk's checksum into the digest of all chunks.
fn fold_digest(digest: u32, crc: u32) -> u32 {
    let mut pair = [0; 8];
    pair[..4].copy_from_slice(&digest.to_le_bytes());
    pair[4..].copy_from_slice(&crc.to_le_bytes());
    crc32fast::hash(&pair)
}
