//! Routes the result of a pending request back to its stream or call.
//!
//! A [`RequestToken`] travels with a command or read through the Raft worker, which also applies
//! the command, and is completed exactly once. A token that is dropped first, because its group was
//! destroyed or the process is stopping, completes itself with `WaitOutcome::Lost`. Results for a
//! batched stream are queued in its [`Inbox`]. That queue needs no limit of its own: it has at most
//! one entry per in-flight request, and those are limited.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Waker;

use futures::task::AtomicWaker;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::oneshot;

use quorate_consensus::api::{RaftRefusal, Reply};
use quorate_consensus::shell::clock;

use super::budget::{RequestPermit, ResponseQuota};
use super::outbox::StreamedResponse;
use super::timeline::{Stage, Timeline};
use crate::core::execution::result::RequestResult;
use crate::core::request::ReadRequest;
use crate::core::request::write_queue::{Ending, Ticket};
use crate::core::{AppliedRequest, ApplyListener, ApplyResponse, RegionError, WriteOutput};

/// The outcome of a request's wait.
#[derive(Debug)]
pub(crate) enum WaitOutcome {
    /// The write is applied.
    Done,
    /// The read can proceed: the read index is applied, or whatever else blocked the read is done.
    ReadReady(Box<ReadRequest>),
    /// The request's complete result, produced by another thread or task.
    Completed(Box<RequestResult>),
    /// The response is large. Its size is known, and its data is read again while it is sent.
    Streamed(Box<StreamedResponse>),
    /// Raft rejected the request, or does not know its outcome.
    Refused(RaftRefusal),
    /// The applier rejected the command; nothing was written.
    RegionError(Box<RegionError>),
    /// No result will arrive, so a write may or may not be applied: the request timed out, its
    /// token was dropped, or the applier could not determine its outcome.
    Lost,
}

impl WaitOutcome {
    /// Returns the outcome for a resent copy of the same write.
    fn for_copy(&self) -> Self {
        match self {
            Self::Done => Self::Done,
            Self::Completed(result) => Self::Completed(result.clone()),
            Self::Refused(refusal) => Self::Refused(refusal.clone()),
            Self::RegionError(error) => Self::RegionError(error.clone()),
            Self::ReadReady(_) | Self::Streamed(_) | Self::Lost => Self::Lost,
        }
    }
}

/// The outcome of a wait, and the time that the request has spent in each stage so far.
pub(crate) type Completion = (WaitOutcome, Timeline);

slotmap::new_key_type! {
    /// Identifies a request in its stream's slot table.
    pub(crate) struct SlotId;
}

/// The results that a batched stream has not processed yet.
#[derive(Debug, Default)]
pub(crate) struct Inbox {
    queue: Mutex<VecDeque<(SlotId, Completion)>>,
    waker: AtomicWaker,
    is_closed: AtomicBool,
    /// The requests that the client has cancelled. Some may have completed since.
    pub(crate) cancelled: Mutex<BTreeSet<SlotId>>,
}

impl Inbox {
    /// Queues a result. Returns true if the queue was empty, in which case the stream must be
    /// woken.
    fn push(&self, slot: SlotId, completion: Completion) -> bool {
        let mut queue = self.queue.lock();
        queue.push_back((slot, completion));
        queue.len() == 1
    }

    /// Records that the stream has ended, so that its waiting writes are dropped.
    pub(crate) fn close(&self) {
        self.is_closed.store(true, Ordering::Relaxed);
    }

    /// Wakes the stream.
    pub(crate) fn wake(&self) {
        self.waker.wake();
    }

    /// Swaps the queued results into `empty`, and registers `waker` for the next result.
    pub(crate) fn take(&self, empty: &mut VecDeque<(SlotId, Completion)>, waker: &Waker) {
        self.waker.register(waker);
        std::mem::swap(&mut *self.queue.lock(), empty);
    }
}

#[derive(Debug)]
enum ReplyTarget {
    Stream(Arc<Inbox>, SlotId),
    Call(oneshot::Sender<Completion>),
}

/// The completion handle of one request. Completed exactly once.
#[derive(Debug)]
pub(crate) struct RequestToken {
    target: Option<ReplyTarget>,
    read: Option<Box<ReadRequest>>,
    quota: Option<ResponseQuota>,
    permit: RequestPermit,
    pub(crate) timeline: Timeline,
    /// Set while the request is a write that counts against the write queue's window.
    pub(crate) ticket: Option<Ticket>,
}

impl RequestToken {
    /// Creates a token for a request on a batched stream.
    pub(crate) fn for_stream(
        inbox: &Arc<Inbox>,
        slot: SlotId,
        permit: RequestPermit,
        timeline: Timeline,
    ) -> Self {
        let target = Some(ReplyTarget::Stream(Arc::clone(inbox), slot));
        Self { target, read: None, quota: None, permit, timeline, ticket: None }
    }

    /// Creates a token for a standalone request, and the receiver of its outcome.
    pub(crate) fn for_call(
        permit: RequestPermit,
        timeline: Timeline,
    ) -> (Self, oneshot::Receiver<Completion>) {
        let (sender, receiver) = oneshot::channel();
        (
            Self {
                target: Some(ReplyTarget::Call(sender)),
                read: None,
                quota: None,
                permit,
                timeline,
                ticket: None,
            },
            receiver,
        )
    }

    /// Attaches a read, which resumes once its read index or its command is applied.
    pub(crate) fn with_read(mut self, read: Box<ReadRequest>) -> Self {
        self.read = Some(read);
        self
    }

    /// Attaches the connection's quota of response memory, which the response counts against.
    pub(crate) fn with_quota(mut self, quota: Option<&ResponseQuota>) -> Self {
        self.quota = quota.cloned();
        self
    }

    /// Returns true if the request was cancelled, or its stream or call has ended.
    pub(crate) fn is_abandoned(&self) -> bool {
        match &self.target {
            Some(ReplyTarget::Stream(inbox, slot)) => {
                inbox.is_closed.load(Ordering::Relaxed) || inbox.cancelled.lock().contains(slot)
            }
            Some(ReplyTarget::Call(sender)) => sender.is_closed(),
            None => true,
        }
    }

    /// Converts a write's output to an outcome. A failed compare-and-swap returns a value of any
    /// size for a small request. It changed nothing, so it can be rejected if response memory is
    /// short.
    fn write_outcome(&self, output: WriteOutput) -> WaitOutcome {
        let has_failed = matches!(output, WriteOutput::Compared { swapped: false, .. });
        let mut result = output.result();
        if has_failed && let Some(quota) = &self.quota {
            self.permit.budget().charge(&mut result, quota);
        }
        WaitOutcome::Completed(Box::new(result))
    }

    /// Completes the request and wakes its stream.
    pub(crate) fn complete(mut self, outcome: WaitOutcome) {
        self.timeline.enter(Stage::Resume, clock::now());
        if let Some(to_wake) = self.deliver(outcome) {
            to_wake.wake();
        }
    }

    /// Completes the request. Returns the inbox that the caller must wake, unless an earlier result
    /// is still queued, whose sender wakes it.
    pub(crate) fn complete_without_wake(mut self, outcome: WaitOutcome) -> Option<Arc<Inbox>> {
        self.deliver(outcome)
    }

    /// Completes the request with a reply from Raft: a read index or a rejection.
    pub(crate) fn reply(mut self, reply: Reply) {
        let outcome = match reply {
            Reply::ReadAt(_) => match self.read.take() {
                Some(mut read) => {
                    read.read_index_applied();
                    WaitOutcome::ReadReady(read)
                }
                // Only reads get a `ReadAt` reply.
                None => WaitOutcome::Lost,
            },
            Reply::Refused(refusal) => WaitOutcome::Refused(refusal),
        };
        self.complete(outcome);
    }

    fn deliver(&mut self, outcome: WaitOutcome) -> Option<Arc<Inbox>> {
        let target = self.target.take()?;
        if let Some(ticket) = self.ticket.take() {
            let disk_wait = self.timeline.spent(Stage::Fsync);
            let ending = Ending { disk_wait, is_done: matches!(outcome, WaitOutcome::Done) };
            for copy in self.permit.budget().writes.finish(ticket, ending, self.timeline.since()) {
                copy.complete(outcome.for_copy());
            }
        }
        let completion = (outcome, self.timeline);
        match target {
            ReplyTarget::Stream(inbox, slot) => inbox.push(slot, completion).then_some(inbox),
            ReplyTarget::Call(sender) => {
                // The caller may have disconnected or timed out.
                let _ = sender.send(completion);
                None
            }
        }
    }
}

impl Drop for RequestToken {
    fn drop(&mut self) {
        if let Some(to_wake) = self.deliver(WaitOutcome::Lost) {
            to_wake.wake();
        }
    }
}

/// Completes a batch of applied requests on the Raft worker, then wakes each stream once.
#[derive(Debug, Default, Clone)]
pub(crate) struct ApplyNotifier {
    /// A reused buffer of the streams to wake. Empty between calls.
    to_wake: Vec<Arc<Inbox>>,
    /// The runtime in which the tasks of unary calls and transactions wait.
    network_runtime: Option<Handle>,
}

impl ApplyNotifier {
    pub(crate) fn new(network: Handle) -> Self {
        Self { to_wake: Vec::new(), network_runtime: Some(network) }
    }
}

impl ApplyListener<RequestToken> for ApplyNotifier {
    fn on_applied(&mut self, results: &mut Vec<AppliedRequest<RequestToken>>) {
        let (mut calls, now) = (Vec::new(), clock::now());
        for AppliedRequest { mut token, response } in results.drain(..) {
            token.timeline.enter(Stage::Resume, now);
            let outcome = match response {
                ApplyResponse::Done => {
                    token.read.take().map_or(WaitOutcome::Done, WaitOutcome::ReadReady)
                }
                ApplyResponse::Output(output) => token.write_outcome(*output),
                ApplyResponse::Refused(error) => WaitOutcome::RegionError(Box::new(error)),
                ApplyResponse::Undetermined => WaitOutcome::Lost,
            };
            match token.target {
                Some(ReplyTarget::Call(_)) => calls.push((token, outcome)),
                Some(ReplyTarget::Stream(..)) | None => {
                    self.to_wake.extend(token.complete_without_wake(outcome))
                }
            }
        }
        // Complete several calls in one task on the network runtime. Waking their tasks from this
        // thread would cost a system call each, and prevent batching of responses.
        let network = self.network_runtime.as_ref().filter(|_| calls.len() > 1);
        let complete =
            move || calls.into_iter().for_each(|(token, outcome)| token.complete(outcome));
        match network {
            Some(network) => drop(network.spawn(async move { complete() })),
            None => complete(),
        }
        for inbox in self.to_wake.drain(..) {
            inbox.wake();
        }
    }
}
