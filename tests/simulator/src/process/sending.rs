//! Sends snapshots from a simulated process, executing the tasks of `SendQueue`.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::time::Duration;

use quorate_consensus::api::SnapshotRequest;
use quorate_consensus::multi_raft::durable_entries;
use quorate_consensus::snapshot::{
    DeliveryOutcome, OutgoingSnapshot, SendQueue, SendTask, SendTicket,
};
use quorate_consensus::worker::WorkerMsg;
use quorate_engine::{Cf, Direction, EngineError};
use quorate_proto::rate_limit::ByteLimiter;
use quorate_proto::wire::peer::{SnapshotAnswer, SnapshotChunk};
use quorate_proto::{KeyRange, LogIndex, NodeId};

use super::Process;
use super::snapshot_stream::ReorderBuffer;
use crate::checks::{self, data_hash};
use crate::cx::SimContext;
use crate::event_queue::MS;
use crate::messages::{SimToken, SnapshotCall, SnapshotMessage, SnapshotPacket, SnapshotStep};
use crate::mutant::Mutant;
use crate::random::StreamId;
use crate::settings::SnapshotSettings;

/// The delay of reading a chunk.
const READ_DELAY: (u64, u64) = (0, 2 * MS);
/// With a byte limit this large, only the entry limit bounds a Raft log.
const LONG_LOG: u64 = 1 << 20;

/// The outgoing snapshot transfers of a process.
pub(crate) struct OutgoingSnapshots {
    pub(super) queue: SendQueue,
    limiter: ByteLimiter,
    /// The open streams.
    calls: BTreeMap<SnapshotCall, SnapshotSending>,
    /// Number of streams opened so far.
    streams_opened: u64,
    /// The time of the next queue poll.
    due: Option<u64>,
}

struct SnapshotSending {
    ticket: SendTicket,
    request: SnapshotRequest,
    snapshot: Box<OutgoingSnapshot>,
    reorder_buffer: ReorderBuffer,
    /// Number of messages sent so far.
    sent_messages: u64,
    /// The next chunk to read, or `None` until the receiver reports where to resume.
    next: Option<u64>,
}

impl OutgoingSnapshots {
    pub(super) fn new(settings: &SnapshotSettings, incarnation: u64) -> Self {
        Self {
            queue: SendQueue::new(
                settings.sending,
                Duration::from_nanos(settings.resume),
                incarnation,
            ),
            limiter: ByteLimiter::new(settings.rate),
            calls: BTreeMap::new(),
            streams_opened: 0,
            due: None,
        }
    }

    pub(super) fn reorder_buffer(&mut self, call: SnapshotCall) -> Option<&mut ReorderBuffer> {
        self.calls.get_mut(&call).map(|outgoing| &mut outgoing.reorder_buffer)
    }

    /// Returns the open streams to `node`.
    pub(crate) fn calls_to(&self, node: NodeId) -> impl Iterator<Item = SnapshotCall> {
        let to_node = self.calls.iter().filter(move |(_, outgoing)| outgoing.request.node == node);
        to_node.map(|(call, _)| *call)
    }
}

impl Process {
    /// Schedules a queue poll after `wait`, unless one is due sooner.
    pub(super) fn schedule_dispatch(&mut self, wait: u64, cx: &mut SimContext) {
        let at = cx.now() + wait;
        let due = &mut self.running().sending.due;
        if due.is_none_or(|due| at < due) {
            *due = Some(at);
            self.schedule_step(Duration::ZERO, wait, SnapshotStep::Dispatch, cx);
        }
    }

    /// Executes all due tasks of the queue.
    pub(super) fn poll_send_queue(&mut self, cx: &mut SimContext) -> Result<(), EngineError> {
        let now = self.local_time(cx);
        self.running().sending.due = None;
        while let Some(task) = self.running().sending.queue.next(now) {
            match task {
                SendTask::TakeSnapshot(ticket, request) => {
                    self.post(
                        self.worker_of(request.group),
                        WorkerMsg::Snapshot(ticket, request),
                        cx,
                    );
                }
                SendTask::Call(ticket, request, snapshot) => {
                    self.open_stream(ticket, request, snapshot, cx)?
                }
                SendTask::Stop(ticket) => self.stop(ticket, cx),
                SendTask::Report(request, delivered, wait) => {
                    self.schedule_step(wait, 0, SnapshotStep::ReportStatus(request, delivered), cx);
                }
            }
        }
        if let Some(time) = self.running().sending.queue.next_time() {
            let wait = self.clock.to_virtual(time.since(now).as_nanos() as u64);
            self.schedule_dispatch(wait.max(MS), cx);
        }
        Ok(())
    }

    fn open_stream(
        &mut self,
        ticket: SendTicket,
        request: SnapshotRequest,
        mut snapshot: Box<OutgoingSnapshot>,
        cx: &mut SimContext,
    ) -> Result<(), EngineError> {
        let id = snapshot.name();
        let (from, run_number, to) = (self.id, self.run_number, request.node);
        cx.note(format_args!("{from}→{to} snapshot {id}"));
        if cx.checks.snapshot(&id).is_none() {
            let source = &mut snapshot.source;
            let (group, index) = (request.group, source.index.0);
            let range = KeyRange { start: source.start.clone(), end: source.end.clone() };
            if let Some(hash) = checks::ignore_damage(data_hash(&*source.reader, &range))? {
                cx.checks
                    .snapshot_taken(&id, checks::SnapshotContent { group, index, range, hash });
            }
            if cx.has_mutant(Mutant::SnapshotOmitsLastKey) {
                let (start, end) = (source.start.clone(), source.end.clone());
                let visit = &mut |last: &[u8], _: &[u8]| {
                    source.end = last.to_vec().into();
                    ControlFlow::Break(())
                };
                source.reader.scan(Cf::Data, &start, &end, Direction::Reverse, visit)?;
            }
        } else if cx.has_mutant(Mutant::ResumeFromNewerSnapshot)
            && let Some(newer) = self.with_role(cx, |role, _| role.snapshot(request.group))?
        {
            snapshot.source.reader = newer.reader;
        }
        let header = snapshot.header(None);
        let sending = &mut self.running().sending;
        sending.streams_opened += 1;
        let call = SnapshotCall { from, run_number, number: sending.streams_opened };
        let outgoing = SnapshotSending {
            ticket,
            request,
            snapshot,
            reorder_buffer: ReorderBuffer::default(),
            sent_messages: 0,
            next: None,
        };
        sending.calls.insert(call, outgoing);
        self.send_on_stream(call, SnapshotMessage::Open(Box::new(header)), cx);
        Ok(())
    }

    fn send_on_stream(
        &mut self,
        call: SnapshotCall,
        message: SnapshotMessage,
        cx: &mut SimContext,
    ) {
        let from = self.id;
        let Some(outgoing) = self.running().sending.calls.get_mut(&call) else { return };
        let number = outgoing.sent_messages;
        outgoing.sent_messages += 1;
        cx.send_snapshot_packet(
            from,
            outgoing.request.node,
            SnapshotPacket { call, number, message },
        );
    }

    /// Handles a response from the receiver.
    pub(super) fn on_snapshot_response(
        &mut self,
        call: SnapshotCall,
        response: SnapshotAnswer,
        cx: &mut SimContext,
    ) -> Result<(), EngineError> {
        let (node, now) = (self.id, self.local_time(cx));
        let sending = &mut self.running().sending;
        let Some(outgoing) = sending.calls.get_mut(&call) else { return Ok(()) };
        let resume_point = match outgoing.next {
            None => outgoing.snapshot.resume_position(response),
            Some(_) => Err(DeliveryOutcome::of(response)),
        };
        let (next, sent) = match resume_point {
            Ok(resume_point) => resume_point,
            Err(outcome) => {
                self.on_send_ended(call, outcome, cx);
                return Ok(());
            }
        };
        outgoing.next = Some(next);
        sending.queue.record_progress(outgoing.ticket, (sent, 0), now);
        if next > 0 {
            cx.checks.transfers.resumed += 1;
            let id = outgoing.snapshot.name();
            cx.note(format_args!("{node} resumes {id} at chunk {next}"));
        }
        self.read_next(call, cx)
    }

    /// Reads the next chunk and schedules it for when the rate limit allows.
    fn read_next(&mut self, call: SnapshotCall, cx: &mut SimContext) -> Result<(), EngineError> {
        let now = self.local_time(cx);
        let sending = &mut self.running().sending;
        let Some(outgoing) = sending.calls.get_mut(&call) else { return Ok(()) };
        let Some(sequence) = outgoing.next else { return Ok(()) };
        let mut read = None;
        let chunk_bytes = cx.settings.snapshots.chunk_bytes;
        let result = outgoing.snapshot.read(sequence, chunk_bytes, &mut |chunk, _| {
            read = Some(chunk);
            false
        });
        if checks::ignore_damage(result)?.is_none() {
            cx.break_stream(call, &[outgoing.request.node]);
            self.on_send_ended(
                call,
                DeliveryOutcome::Refused("the data is damaged".to_owned()),
                cx,
            );
            return Ok(());
        }
        let Some(chunk) = read else { return Ok(()) };
        outgoing.next = Some(sequence + 1);
        let wait = sending.limiter.take(chunk.data.len() as u64, now);
        let duration = cx.random_in(StreamId::Transfers(self.id), READ_DELAY);
        self.schedule_step(wait, duration, SnapshotStep::SendChunk(call, Box::new(chunk)), cx);
        Ok(())
    }

    /// Sends a chunk, possibly corrupting it or breaking the connection.
    pub(super) fn send_chunk(
        &mut self,
        call: SnapshotCall,
        mut chunk: SnapshotChunk,
        cx: &mut SimContext,
    ) -> Result<(), EngineError> {
        let (random_stream, now) = (StreamId::Transfers(self.id), self.local_time(cx));
        let sending = &mut self.running().sending;
        let Some(outgoing) = sending.calls.get(&call) else { return Ok(()) };
        sending.queue.record_progress(outgoing.ticket, (chunk.sequence, 0), now);
        self.check_log(call, cx)?;
        let last = chunk.last;
        let damage = if cx.net.faulty { cx.settings.snapshots.damage } else { 0.0 };
        if !chunk.data.is_empty() && cx.random_bool(random_stream, damage) {
            cx.checks.transfers.damaged += 1;
            let mut data = chunk.data.to_vec();
            let at = cx.random_index(random_stream, data.len());
            data[at] ^= 1;
            chunk.data = data.into();
        }
        let breaks = cx.net.faulty && cx.random_bool(random_stream, cx.settings.snapshots.breaks);
        if breaks && let Some(outgoing) = self.running().sending.calls.get(&call) {
            cx.break_stream(call, &[call.from, outgoing.request.node]);
        }
        self.send_on_stream(call, SnapshotMessage::Chunk(Box::new(chunk)), cx);
        if last { Ok(()) } else { self.read_next(call, cx) }
    }

    /// Checks that the log after an in-flight snapshot's index is not truncated, unless that suffix
    /// alone exceeds the log limit.
    fn check_log(&mut self, call: SnapshotCall, cx: &mut SimContext) -> Result<(), EngineError> {
        let options = &cx.settings.raft;
        let Some(outgoing) = self.running().sending.calls.get(&call) else { return Ok(()) };
        let (request, index) = (outgoing.request.clone(), outgoing.snapshot.source.index);
        let worker = self.worker_of(request.group);
        let wanted = self.running().threads[worker].worker().multi_raft().wants_snapshot(&request);
        let view = self.running().role.view(request.group).filter(|_| wanted);
        let applied = view.map_or(index, |view| view.applied());
        let behind = applied.0.saturating_sub(index.0);
        let may_truncate = behind > options.max_log_entries || options.max_log_bytes < LONG_LOG;
        if behind == 0 || may_truncate {
            return Ok(());
        }
        let next = LogIndex(index.0 + 1);
        match durable_entries::<SimToken>(&self.disk, request.group, index, next, 1) {
            Ok(_) => Ok(()),
            Err(EngineError::Corrupt { .. }) => {
                let (node, group, to) = (self.id, request.group, request.to);
                cx.checks.fail(|| {
                    format!(
                        "{node} has truncated the log of {group} past {index}, but a snapshot at \
                         that index is in flight to {to}"
                    )
                });
                Ok(())
            }
            Err(error) => Err(error),
        }
    }

    /// Handles the end of a stream.
    pub(super) fn on_send_ended(
        &mut self,
        call: SnapshotCall,
        outcome: DeliveryOutcome,
        cx: &mut SimContext,
    ) {
        let (node, now) = (self.id, self.local_time(cx));
        let sending = &mut self.running().sending;
        let Some(SnapshotSending { ticket, snapshot, .. }) = sending.calls.remove(&call) else {
            return;
        };
        cx.note(format_args!("{node} sent {}: {outcome:?}", snapshot.name()));
        sending.queue.on_call_ended(ticket, &outcome, Some(snapshot), now);
        self.schedule_dispatch(0, cx);
    }

    /// Cancels a transfer that is no longer needed.
    fn stop(&mut self, ticket: SendTicket, cx: &mut SimContext) {
        let mut calls = self.running().sending.calls.iter();
        let running = calls.find(|(_, outgoing)| outgoing.ticket == ticket);
        if let Some(call) = running.map(|(call, _)| *call) {
            cx.checks.transfers.stopped += 1;
            self.send_on_stream(
                call,
                SnapshotMessage::Ended("it is no longer needed".to_owned()),
                cx,
            );
            self.running().sending.calls.remove(&call);
        }
    }
}
