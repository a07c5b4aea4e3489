//! A request on its way through the log, and the way back of its answer.
//!
//! A [`RequestToken`] travels with the command (or the read) through the raft worker and comes back
//! from there, or from the apply thread, exactly once; one that is dropped unanswered, because its
//! group went away or the process stops, answers for itself. Answers to a batched stream meet in
//! its [`Inbox`], a queue without a bound of its own: there is one place per request that the
//! stream has under way, and those are bounded.

use std::collections::VecDeque;
use std::sync::Arc;
use std::task::Waker;

use futures::task::AtomicWaker;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::oneshot;

use quorate_consensus::multi_raft::{RaftRefusal, Reply};

use crate::budget::{AnswerPlaces, RequestPermit};
use crate::core::serving::{self, ReadRequest};
use crate::core::{AppliedRequest, ApplyAnswer, ApplyListener, RegionError, WriteOutput};
use crate::outbox::StreamedResponse;

/// What became of a request that had to wait.
#[derive(Debug)]
pub(crate) enum WaitOutcome {
    /// The write is applied.
    Done,
    /// The state machine has reached the read index, or nothing is in the way any more: read now.
    Ready(Box<ReadRequest>),
    /// Its answer, made outside of the network thread.
    Read(Box<serving::RequestResult>),
    /// Its answer is measured, and is read again while it is sent.
    Streamed(Box<StreamedResponse>),
    /// Raft did not take it, or cannot say.
    Refused(RaftRefusal),
    /// The region had changed when the command was applied; nothing was written.
    Rejected(Box<RegionError>),
    /// Nobody can say whether the write will be applied.
    Undetermined,
    /// Nobody answered before the deadline, or the process stops.
    Lost,
}

/// The place of a request in the stream that it came from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct StreamPlace {
    /// Which slot.
    pub(crate) slot: u32,
    /// Which use of the slot; an answer to an earlier one comes too late.
    pub(crate) generation: u32,
}

/// The answers that a batched stream has not sent yet.
#[derive(Debug, Default)]
pub(crate) struct Inbox {
    queue: Mutex<VecDeque<(StreamPlace, WaitOutcome)>>,
    waker: AtomicWaker,
}

impl Inbox {
    /// Adds one. True where the queue was empty, so that the stream has to be woken.
    fn push(&self, place: StreamPlace, answer: WaitOutcome) -> bool {
        let mut queue = self.queue.lock();
        queue.push_back((place, answer));
        queue.len() == 1
    }

    /// Wakes the stream.
    pub(crate) fn wake(&self) {
        self.waker.wake();
    }

    /// Exchanges what has come in for `empty`. The stream is woken by the next answer after this.
    pub(crate) fn take(&self, empty: &mut VecDeque<(StreamPlace, WaitOutcome)>, waker: &Waker) {
        self.waker.register(waker);
        std::mem::swap(&mut *self.queue.lock(), empty);
    }
}

#[derive(Debug)]
enum ReplyTarget {
    Stream(Arc<Inbox>, StreamPlace),
    Call(oneshot::Sender<WaitOutcome>),
}

/// Names one request; answered once.
#[derive(Debug)]
pub(crate) struct RequestToken {
    target: Option<ReplyTarget>,
    read: Option<Box<ReadRequest>>,
    lines: Option<AnswerPlaces>,
    permit: RequestPermit,
}

impl RequestToken {
    /// A request of a batched stream.
    pub(crate) fn for_stream(
        inbox: &Arc<Inbox>,
        place: StreamPlace,
        permit: RequestPermit,
    ) -> Self {
        let target = Some(ReplyTarget::Stream(Arc::clone(inbox), place));
        Self { target, read: None, lines: None, permit }
    }

    /// A request of its own.
    pub(crate) fn for_call(permit: RequestPermit) -> (Self, oneshot::Receiver<WaitOutcome>) {
        let (sender, receiver) = oneshot::channel();
        (
            Self { target: Some(ReplyTarget::Call(sender)), read: None, lines: None, permit },
            receiver,
        )
    }

    /// The same request, which reads once it has its index, or its command is applied.
    pub(crate) fn with_read(mut self, read: Box<ReadRequest>) -> Self {
        self.read = Some(read);
        self
    }

    /// The same request, whose answer takes room of that connection.
    pub(crate) fn with_lines(mut self, lines: Option<&AnswerPlaces>) -> Self {
        self.lines = lines.cloned();
        self
    }

    /// A swap that fails answers a small request with a value of any size. It has changed nothing, so it can
    /// be refused for want of room.
    fn output(&self, output: WriteOutput) -> WaitOutcome {
        let has_failed = matches!(output, WriteOutput::Compared { swapped: false, .. });
        let mut answer = output.result();
        if has_failed && let Some(lines) = &self.lines {
            self.permit.budget().charge(&mut answer, lines);
        }
        WaitOutcome::Read(Box::new(answer))
    }

    /// The answer, now.
    pub(crate) fn answer(mut self, answer: WaitOutcome) {
        if let Some(to_wake) = self.deliver(answer) {
            to_wake.wake();
        }
    }

    /// The answer, with the waking left to the caller: nothing where the stream is awake already.
    pub(crate) fn answer_quietly(mut self, answer: WaitOutcome) -> Option<Arc<Inbox>> {
        self.deliver(answer)
    }

    /// What raft says of a request that did not end in an applied entry.
    pub(crate) fn reply(mut self, reply: Reply) {
        let answer = match reply {
            Reply::ReadAt(_) => match self.read.take() {
                Some(mut read) => {
                    read.indexed();
                    WaitOutcome::Ready(read)
                }
                // Only reads are sent to be answered this way.
                None => WaitOutcome::Lost,
            },
            Reply::Refused(refusal) => WaitOutcome::Refused(refusal),
        };
        self.answer(answer);
    }

    fn deliver(&mut self, answer: WaitOutcome) -> Option<Arc<Inbox>> {
        match self.target.take()? {
            ReplyTarget::Stream(answers, place) => answers.push(place, answer).then_some(answers),
            ReplyTarget::Call(sender) => {
                // The caller has gone: nobody is interested any more.
                let _ = sender.send(answer);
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

/// Hears the apply thread: answers a batch of requests, then wakes each stream once.
#[derive(Debug, Default)]
pub(crate) struct ApplyNotifier {
    /// Empty between calls.
    to_wake: Vec<Arc<Inbox>>,
    /// Where the tasks of calls and transactions wait.
    network: Option<Handle>,
}

impl ApplyNotifier {
    pub(crate) fn new(network: Handle) -> Self {
        Self { to_wake: Vec::new(), network: Some(network) }
    }
}

impl ApplyListener<RequestToken> for ApplyNotifier {
    fn answer(&mut self, answers: &mut Vec<AppliedRequest<RequestToken>>) {
        let mut calls = Vec::new();
        for AppliedRequest { mut token, answer } in answers.drain(..) {
            let verdict = match answer {
                ApplyAnswer::Done => {
                    token.read.take().map_or(WaitOutcome::Done, WaitOutcome::Ready)
                }
                ApplyAnswer::Output(output) => token.output(*output),
                ApplyAnswer::Refused(error) => WaitOutcome::Rejected(Box::new(error)),
                ApplyAnswer::Undetermined => WaitOutcome::Undetermined,
            };
            match token.target {
                Some(ReplyTarget::Call(_)) => calls.push((token, verdict)),
                Some(ReplyTarget::Stream(..)) | None => {
                    self.to_wake.extend(token.answer_quietly(verdict))
                }
            }
        }
        // Woken from here, each task would cost a system call, and its answer would leave alone.
        let network = self.network.as_ref().filter(|_| calls.len() > 1);
        let answer = move || calls.into_iter().for_each(|(token, verdict)| token.answer(verdict));
        match network {
            Some(network) => drop(network.spawn(async move { answer() })),
            None => answer(),
        }
        for inbox in self.to_wake.drain(..) {
            inbox.wake();
        }
    }
}
