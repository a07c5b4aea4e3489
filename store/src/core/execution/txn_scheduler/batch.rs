//! A batch of blind commits that share one evaluation and one Raft command.
//!
//! Every blind commit starts as a batch of one. Once it holds its latches, the blind commits that
//! are queued directly behind it *join* it: it takes over their latches, and they wait for their
//! results. Nothing waits for a batch to fill.

use std::sync::Arc;

use quorate_engine::WriteBatch;
use quorate_proto::Tso;
use quorate_proto::alignment::MAX_TIMESTAMPS;
use quorate_proto::wire::tikvpb::batch_commands_response::response::Cmd as ResponseCmd;

use super::scheduler::{LatchHandle, TxnScheduler};
use crate::core::execution::result::RequestFailure;
use crate::core::mvcc::wire::blind_commit_response;
use crate::core::mvcc::{BlindCommit, BlindPlan, BlindWrite};

/// Maximum commits in a batch.
const MAX_COMMITS: usize = 255;
/// Maximum bytes of a batch of several commits, far below the size limit of a log entry.
const MAX_BYTES: usize = 1 << 20;

/// A request's own blind commit, and those that have joined it.
#[derive(Clone, Debug)]
pub(in crate::core) struct BlindBatch {
    /// The request's own commit comes first.
    pub(super) commits: Vec<Arc<BlindCommit>>,
    /// The requests of the other commits.
    joined: Vec<LatchHandle>,
    /// Their responses, which are valid once the request's own is.
    responses: Vec<ResponseCmd>,
    has_yielded: bool,
}

impl BlindBatch {
    pub(in crate::core) fn new(commit: BlindCommit) -> Self {
        let commits = vec![Arc::new(commit)];
        Self { commits, joined: Vec::new(), responses: Vec::new(), has_yielded: false }
    }

    pub(super) fn own(&self) -> &Arc<BlindCommit> {
        &self.commits[0]
    }

    pub(super) fn writes(&self) -> impl Iterator<Item = &BlindWrite> {
        self.commits.iter().flat_map(|commit| &commit.writes)
    }

    /// Adds the commits that are queued behind `handle`, which holds its latches.
    ///
    /// If another kind of request waits too, the batch queues again behind it, once, and returns its
    /// new handle. That request already has its timestamp and would conflict with the batch, so a
    /// steady stream of blind commits would otherwise starve every lock request.
    pub(super) fn gather<W: Clone>(
        &mut self,
        scheduler: &mut TxnScheduler<W>,
        handle: LatchHandle,
        waker: &W,
        to_wake: &mut Vec<W>,
    ) -> Option<LatchHandle> {
        let mut bytes: usize = self.commits.iter().map(|commit| commit.bytes()).sum();
        let mut timestamps: u32 = self.commits.iter().map(|it| it.timestamp_count()).sum();
        scheduler.join_waiters(handle, |waiter, commit| {
            let fits = self.commits.len() < MAX_COMMITS
                && bytes + commit.bytes() <= MAX_BYTES
                && timestamps + commit.timestamp_count() <= MAX_TIMESTAMPS;
            if fits {
                bytes += commit.bytes();
                timestamps += commit.timestamp_count();
                self.commits.push(Arc::clone(commit));
                self.joined.push(waiter);
            }
            fits
        });
        if self.has_yielded {
            return None;
        }
        let queued = scheduler.yield_latches(handle, waker, to_wake);
        self.has_yielded = queued.is_some();
        queued
    }

    /// Completes the evaluation. Returns all writes, and the request's own response.
    pub(super) fn finish_at(&mut self, plan: BlindPlan, at: &[Tso]) -> (WriteBatch, ResponseCmd) {
        let effect = plan.finish_at(at);
        let respond = |outcome| ResponseCmd::Prewrite(Box::new(blind_commit_response(outcome)));
        let mut responses = effect.output.into_iter().map(respond);
        let own = responses.next().expect("a batch is never empty");
        self.responses = responses.collect();
        (effect.writes, own)
    }

    /// Gives the joined requests their responses, or `failure`, and removes them from the batch.
    pub(super) fn complete_joined<W: Clone>(
        &mut self,
        scheduler: &mut TxnScheduler<W>,
        failure: Option<&RequestFailure>,
        to_wake: &mut Vec<W>,
    ) {
        self.commits.truncate(1);
        let mut responses = self.responses.drain(..);
        for waiter in self.joined.drain(..) {
            let result = match failure {
                Some(failure) => Err(failure.clone()),
                None => Ok(responses.next().expect("each commit has a response").into()),
            };
            scheduler.complete_joined(waiter, result, to_wake);
        }
    }
}
