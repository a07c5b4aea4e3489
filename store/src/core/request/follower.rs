//! Transactional reads on followers and learners.
//!
//! A read index is not enough for them. A one-phase or async commit may have a timestamp below the
//! read's and not be in the log yet. A later commit may also choose a lower timestamp, unless the
//! read's timestamp has been recorded. Only the leader knows the commits in flight and records read
//! timestamps. So the replica takes three steps:
//!
//! 1. It sends the leader a *read barrier*: a scan of the same keys at the same timestamp, with a
//!    limit of 0. Like any read, it records the timestamp and waits for memory locks. On return,
//!    every commit at or below the timestamp is in the committed log, as a version or as a lock.
//! 2. It asks for a read index, which therefore covers those entries.
//! 3. It reads its own engine.

use bytes::Bytes;
use quorate_consensus::time::Instant;
use quorate_proto::Peer;
use quorate_proto::limits::MAX_KEY_BYTES;
use quorate_proto::wire::kvrpcpb::{ScanRequest, ScanResponse, TxnContext};

use super::read::ReadOp;
use super::{ReadRequest, ReadStep};
use crate::core::execution::read::{ReadPath, TxnRead};
use crate::core::execution::result::RequestFailure;
use crate::core::format::region_error::RegionError;

/// Whether a follower or learner may serve a transactional read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FollowerRead {
    /// The client did not request a replica read.
    Forbidden,
    /// The replica may serve the read after a read barrier.
    Allowed,
    /// The leader has responded to the barrier.
    BarrierPassed,
}

impl ReadRequest {
    /// Returns the next step of a transactional read on a follower, until it has its read index.
    pub(super) fn follower_step(&self, reads: &ReadPath, now: Instant) -> Option<ReadStep> {
        let ReadOp::Transactional(read) = &self.op else { return None };
        match self.follower {
            _ if self.read_index_applied => None,
            FollowerRead::Forbidden => None,
            FollowerRead::BarrierPassed => Some(ReadStep::ReadIndex(self.region())),
            FollowerRead::Allowed => {
                // Skip uninitialized replicas, which also return `NotLeader` with a leader.
                reads.admit_at_index(&self.context).ok()?;
                let Err(RegionError::NotLeader { leader: Some(leader), .. }) =
                    reads.admit(&self.context, now)
                else {
                    return None;
                };
                let barrier = self.barrier(read, leader, reads.cluster_id());
                Some(ReadStep::SendBarrier(leader.store, Box::new(barrier)))
            }
        }
    }

    /// Handles the response to the barrier of [`ReadStep::SendBarrier`]; `None` if none arrived.
    ///
    /// # Errors
    /// Fails if the leader rejected the barrier or did not respond. The error is the read's result.
    pub fn on_barrier_response(
        &mut self,
        response: Option<&ScanResponse>,
    ) -> Result<(), RequestFailure> {
        match response {
            Some(ScanResponse { region_error: None, error: None, .. }) => {
                self.follower = FollowerRead::BarrierPassed;
                Ok(())
            }
            // The leader rejected the read itself, for example because its timestamp is too old.
            Some(ScanResponse { region_error: None, error: Some(error), .. }) => {
                Err(RequestFailure::Invalid(error.abort.clone()))
            }
            Some(_) | None => Err(RegionError::ReadNotReady(self.region()).into()),
        }
    }

    fn barrier(&self, read: &TxnRead, leader: Peer, cluster_id: u64) -> ScanRequest {
        let ((start_key, end_key), reverse) = match read {
            TxnRead::Get(_, key) => (key_span(std::slice::from_ref(key)), false),
            TxnRead::BatchGet(_, keys) => (key_span(keys), false),
            TxnRead::Scan(_, request) => {
                ((request.start_key.clone(), request.end_key.clone()), request.reverse)
            }
        };
        let context = TxnContext {
            region_id: self.context.region_id,
            region_epoch: self.context.region_epoch,
            peer: Some(leader.into()),
            api_version: self.context.api_version,
            cluster_id,
            ..TxnContext::default()
        };
        let (context, version) = (Some(context), read.read_ts().0);
        ScanRequest { context, start_key, end_key, reverse, version, ..ScanRequest::default() }
    }
}

/// Returns the bounds of a scan that covers `keys`.
fn key_span(keys: &[Bytes]) -> (Bytes, Bytes) {
    let last = keys.iter().max().filter(|key| key.len() <= MAX_KEY_BYTES);
    let end = last.map(|key| [key, &[0][..]].concat()).unwrap_or_default();
    (keys.iter().min().cloned().unwrap_or_default(), end.into())
}
