//! Tracks incoming snapshots: admission, the chunks *staged* (written to a temporary file) so far,
//! and expiry of abandoned transfers.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use quorate_proto::wire::peer::{Envelope, SnapshotAnswer, SnapshotHeader, StagedTransfer};
use quorate_proto::{NodeId, PeerId, RegionId};

use super::incoming::{IncomingTransfer, TransferState};
use super::{SnapshotProgress, result};
use crate::group::staged_file;
use crate::time::Instant;

/// The shortest and the longest delay after which a rejected sender should retry.
const MIN_RETRY_AFTER: Duration = Duration::from_millis(20);
const MAX_RETRY_AFTER: Duration = Duration::from_millis(500);
/// The longest delay applies from this many bytes ahead in the queue.
const LONG_QUEUE_BYTES: f64 = (16 << 20) as f64;
/// A rejected sender that has not retried for this long no longer blocks the queue.
pub(super) const WAITER_TIMEOUT: Duration = Duration::from_millis(2_500);
/// Maximum number of tracked transfers. Further senders get no queue position.
const CAPACITY: usize = 4_096;

/// The progress of a transfer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct TransferPosition {
    /// The chunk to send next; all before it are staged.
    pub next_chunk: u64,
    /// Number of records in the staged chunks.
    pub records: u64,
    /// Size of the staged chunks in bytes.
    pub bytes: u64,
    /// Digest of the staged chunks.
    pub digest: u32,
}

/// A sender's request to start or resume a transfer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TransferRequest {
    /// The transfer id.
    pub id: String,
    /// The group.
    pub group: RegionId,
    /// The local peer that receives the snapshot.
    pub to: PeerId,
    /// The sender's node.
    pub from: NodeId,
    /// Estimated size in bytes.
    pub total_bytes: u64,
}

/// The admission decision for a transfer request.
#[derive(Debug, PartialEq, Eq)]
pub enum Admission {
    /// Start or resume the transfer. The transfers in `superseded` are for the same peer and are
    /// now obsolete: stop them and remove their staged data.
    Resume {
        /// The position to resume at.
        from: TransferPosition,
        /// Ids of the superseded transfers.
        superseded: Vec<String>,
    },
    /// An earlier RPC of the same transfer is still open, although its sender abandoned it. Stop
    /// it, then request admission again.
    TakeOver,
    /// No slot is free. The sender should retry after this delay.
    Busy(Duration),
    /// The transfer is already complete, and only the response was lost.
    Finished,
}

/// Tracks the incoming transfers of a process and assigns receive slots in FIFO order.
#[derive(Debug)]
pub struct ReceiveRegistry {
    slots: usize,
    /// How long an interrupted transfer can be resumed, and a finished one is remembered.
    retention: Duration,
    last_queue_position: u64,
    transfers: BTreeMap<String, IncomingTransfer>,
}

/// How the receiving of an RPC's chunks ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReceiveOutcome {
    /// The staged file is complete and durable.
    Finished,
    /// The RPC was interrupted or a chunk was damaged. The data so far is durable.
    Interrupted(String),
    /// The transfer failed permanently.
    Failed(String),
}

/// The actions to take after an RPC has ended.
#[derive(Debug, PartialEq)]
pub struct CallOutcome {
    /// The final response, or the error with which to abort the RPC so that the sender can resume.
    pub response: Result<SnapshotAnswer, String>,
    /// Whether to keep the staged data. If false, it must be removed.
    pub keep_staged: bool,
}

/// Estimates when a slot will be free, from the size of the transfers `ahead`. If they make no
/// progress, the delay grows with the time since they did.
fn retry_after(ahead: &[&IncomingTransfer], now: Instant) -> Duration {
    let bytes = ahead.iter().map(|it| it.request.total_bytes.max(it.staged.bytes) as f64);
    let by_size = MAX_RETRY_AFTER.mul_f64((bytes.sum::<f64>() / LONG_QUEUE_BYTES).min(1.0));
    let running = ahead.iter().filter(|it| it.is_running());
    let stalled_for = running.map(|it| now.since(it.last_activity)).min().unwrap_or_default();
    by_size.max(stalled_for / 2).clamp(MIN_RETRY_AFTER, MAX_RETRY_AFTER)
}

impl TransferPosition {
    /// Returns the position stored with a staged file's checkpoint.
    pub fn of(staged: &StagedTransfer) -> Self {
        Self {
            next_chunk: staged.next_sequence,
            records: staged.records,
            bytes: staged.bytes,
            digest: staged.digest,
        }
    }
}

impl TransferRequest {
    /// Parses an RPC's header into the request and the Raft message for the group.
    ///
    /// # Errors
    /// Fails if the header is invalid. The error text is returned to the sender.
    pub fn of(from: NodeId, header: SnapshotHeader) -> Result<(Self, Envelope), String> {
        let message = header.message.ok_or("the snapshot header has no Raft message")?;
        let request = Self {
            id: staged_file(&message).ok_or("the snapshot has an invalid id")?,
            group: RegionId(message.group),
            to: PeerId(message.to_peer),
            from,
            total_bytes: header.total_bytes,
        };
        Ok((request, message))
    }

    /// Returns the record to store with a checkpoint, so that the transfer can resume at `position`
    /// after a restart.
    pub fn checkpoint_record(&self, position: TransferPosition) -> StagedTransfer {
        StagedTransfer {
            group: self.group.0,
            to_peer: self.to.0,
            from_node: self.from.0,
            next_sequence: position.next_chunk,
            records: position.records,
            bytes: position.bytes,
            digest: position.digest,
            total_bytes: self.total_bytes,
        }
    }
}

impl ReceiveRegistry {
    /// Allows `slots` concurrent transfers. An interrupted one can be resumed for `retention`.
    pub fn new(slots: usize, retention: Duration) -> Self {
        Self { slots, retention, last_queue_position: 0, transfers: BTreeMap::new() }
    }

    /// Sets the maximum number of concurrent transfers. Running ones continue.
    pub fn set_slots(&mut self, slots: usize) {
        self.slots = slots;
    }

    /// Restores the unfinished transfers of earlier runs from their checkpoint records. Returns the
    /// ids of those that cannot be resumed, which the caller must remove.
    pub fn restore_all(&mut self, found: Vec<(String, Bytes)>, now: Instant) -> Vec<String> {
        let mut unreadable = Vec::new();
        for (id, note) in found {
            match StagedTransfer::decode(note) {
                Ok(staged) => self.restore(id, &staged, now),
                Err(_) => unreadable.push(id),
            }
        }
        unreadable
    }

    /// Restores an unfinished transfer that was found at startup.
    pub fn restore(&mut self, id: String, staged: &StagedTransfer, now: Instant) {
        self.last_queue_position += 1;
        let request = TransferRequest {
            id: id.clone(),
            group: RegionId(staged.group),
            to: PeerId(staged.to_peer),
            from: NodeId(staged.from_node),
            total_bytes: staged.total_bytes,
        };
        let transfer = IncomingTransfer {
            request,
            queue_position: self.last_queue_position,
            state: TransferState::Waiting { last_request: None },
            staged: TransferPosition::of(staged),
            last_activity: now,
        };
        self.transfers.insert(id, transfer);
    }

    /// Decides whether to admit a transfer. After [`Admission::Resume`], it holds a slot until it
    /// is interrupted or ends.
    pub fn admit(&mut self, request: TransferRequest, now: Instant) -> Admission {
        let known = self.transfers.get(&request.id);
        match known.map(|transfer| transfer.state) {
            // Two calls must never write to one file.
            Some(TransferState::Running | TransferState::Superseded) => {
                return Admission::TakeOver;
            }
            Some(TransferState::Finished) => return Admission::Finished,
            Some(TransferState::Waiting { .. }) | None => {}
        }
        let is_for_same_peer = |other: &IncomingTransfer| {
            other.request.group == request.group
                && other.request.to == request.to
                && !matches!(other.state, TransferState::Finished | TransferState::Superseded)
        };
        // Earlier transfers to the same peer are obsolete, and this one inherits their slot and
        // queue position. (A rejected sender retries with a newer snapshot.)
        let queue_position = self
            .transfers
            .values()
            .filter(|other| is_for_same_peer(other))
            .map(|other| other.queue_position)
            .min();
        let queue_position = queue_position.unwrap_or(self.last_queue_position + 1);
        let held =
            self.transfers.values().filter(|other| other.is_running() && !is_for_same_peer(other));
        let ahead =
            self.transfers.values().filter(|other| other.is_queued_ahead_of(queue_position, now));
        let ahead: Vec<&IncomingTransfer> = held.chain(ahead).collect();
        if ahead.len() >= self.slots {
            let wait = retry_after(&ahead, now);
            self.enqueue(request, queue_position, now);
            return Admission::Busy(wait);
        }
        let superseded: Vec<String> = self
            .transfers
            .values()
            .filter(|other| is_for_same_peer(other) && other.request.id != request.id)
            .map(|other| other.request.id.clone())
            .collect();
        self.transfers.retain(|id, other| {
            let is_superseded = superseded.contains(id);
            let is_running = other.is_running();
            if is_superseded && is_running {
                other.state = TransferState::Superseded;
            }
            !is_superseded || is_running
        });
        self.last_queue_position = self.last_queue_position.max(queue_position);
        let id = request.id.clone();
        let from =
            self.transfers.get(&id).map_or(TransferPosition::default(), |known| known.staged);
        let transfer = IncomingTransfer {
            request,
            queue_position,
            state: TransferState::Running,
            staged: from,
            last_activity: now,
        };
        self.transfers.insert(id, transfer);
        Admission::Resume { from, superseded }
    }

    fn enqueue(&mut self, request: TransferRequest, queue_position: u64, now: Instant) {
        let state = TransferState::Waiting { last_request: Some(now) };
        // Queue each peer once. Staged or running transfers stay until they are superseded.
        self.transfers.retain(|id, other| {
            *id == request.id
                || other.request.group != request.group
                || other.request.to != request.to
                || other.staged.next_chunk > 0
                || !matches!(other.state, TransferState::Waiting { .. })
        });
        if let Some(known) = self.transfers.get_mut(&request.id) {
            known.state = state;
            known.last_activity = now;
        } else if self.transfers.len() < CAPACITY {
            self.last_queue_position = self.last_queue_position.max(queue_position);
            let staged = TransferPosition::default();
            let transfer =
                IncomingTransfer { request, queue_position, state, staged, last_activity: now };
            self.transfers.insert(transfer.request.id.clone(), transfer);
        }
    }

    /// Records that more chunks were staged.
    pub fn record_progress(&mut self, id: &str, staged: TransferPosition, now: Instant) {
        if let Some(transfer) = self.transfers.get_mut(id) {
            transfer.staged = staged;
            transfer.last_activity = now;
        }
    }

    /// Handles the end of an RPC, with data up to `durable` on disk. If the snapshot is complete,
    /// calls `deliver`, which passes its message to the group and returns whether that succeeded.
    pub fn on_call_ended(
        &mut self,
        id: &str,
        ended: ReceiveOutcome,
        durable: TransferPosition,
        now: Instant,
        deliver: impl FnOnce() -> bool,
    ) -> CallOutcome {
        let outcome = match ended {
            ReceiveOutcome::Interrupted(reason) => {
                return CallOutcome {
                    response: Err(reason),
                    keep_staged: self.record_interruption(id, durable, now),
                };
            }
            ReceiveOutcome::Finished if !self.is_active(id) => {
                Err("superseded by another transfer".to_owned())
            }
            ReceiveOutcome::Finished if deliver() => Ok(()),
            ReceiveOutcome::Finished => Err("Raft worker queue is full".to_owned()),
            ReceiveOutcome::Failed(reason) => Err(reason),
        };
        let keep = outcome.is_ok();
        if keep {
            self.mark_delivered(id, now);
        } else {
            self.transfers.remove(id);
        }
        CallOutcome { response: Ok(result(outcome)), keep_staged: keep }
    }

    /// Records an interruption at `staged`. Returns false if the staged data should be removed.
    fn record_interruption(&mut self, id: &str, staged: TransferPosition, now: Instant) -> bool {
        let Some(transfer) = self.transfers.get_mut(id) else { return false };
        if staged.next_chunk == 0 || transfer.state == TransferState::Superseded {
            self.transfers.remove(id);
            return false;
        }
        transfer.state = TransferState::Waiting { last_request: None };
        transfer.staged = staged;
        transfer.last_activity = now;
        true
    }

    /// Marks a transfer as delivered. It is remembered for a while, in case the response is lost.
    fn mark_delivered(&mut self, id: &str, now: Instant) {
        if let Some(transfer) = self.transfers.get_mut(id) {
            transfer.state = TransferState::Finished;
            transfer.last_activity = now;
        }
    }

    /// Forgets transfers that were not resumed in time. Returns the ids of their staged files.
    pub fn expire(&mut self, now: Instant) -> Vec<String> {
        let retention = self.retention;
        let mut expired = Vec::new();
        self.transfers.retain(|id, transfer| {
            let staged = transfer.staged.next_chunk > 0;
            let is_expired = match transfer.state {
                TransferState::Running | TransferState::Superseded => false,
                TransferState::Waiting { last_request: Some(last_request) } if !staged => {
                    now.since(last_request) >= WAITER_TIMEOUT
                }
                TransferState::Waiting { .. } | TransferState::Finished => {
                    now.since(transfer.last_activity) >= retention
                }
            };
            if is_expired && staged && transfer.state != TransferState::Finished {
                expired.push(id.clone());
            }
            !is_expired
        });
        expired
    }

    /// Returns true if the transfer still holds its slot and was not superseded.
    fn is_active(&self, id: &str) -> bool {
        self.transfers.get(id).is_some_and(IncomingTransfer::is_running)
    }

    /// Returns the number of transfers that hold a slot.
    pub fn running(&self) -> usize {
        self.transfers.values().filter(|transfer| transfer.is_running()).count()
    }

    /// Returns the transfers that are running or have staged chunks, in queue order.
    pub fn list(&self) -> Vec<SnapshotProgress> {
        let is_shown = |transfer: &&IncomingTransfer| match transfer.state {
            TransferState::Running => true,
            TransferState::Waiting { .. } => transfer.staged.next_chunk > 0,
            TransferState::Superseded | TransferState::Finished => false,
        };
        let mut all: Vec<&IncomingTransfer> = self.transfers.values().filter(is_shown).collect();
        all.sort_by_key(|transfer| transfer.queue_position);
        let to_progress = |transfer: &IncomingTransfer| SnapshotProgress {
            group: transfer.request.group,
            peer: transfer.request.to,
            node: transfer.request.from,
            sending: false,
            running: transfer.is_running(),
            bytes: transfer.staged.bytes,
            total_bytes: transfer.request.total_bytes.max(transfer.staged.bytes),
            queue_progress: 0,
        };
        all.into_iter().map(to_progress).collect()
    }

    /// Returns the free space needed for `total_bytes` plus the remainder of all running transfers.
    pub fn space_needed(&self, total_bytes: u64) -> u64 {
        let in_progress = self.list().into_iter().filter(|it| it.running);
        in_progress
            .map(|it| it.total_bytes.saturating_sub(it.bytes))
            .fold(total_bytes, u64::saturating_add)
    }
}

#[cfg(test)]
#[path = "receiving_tests.rs"]
mod tests;
