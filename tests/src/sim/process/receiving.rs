//! Receives snapshots in a simulated process, executing the decisions of `ReceiveDesk`.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use quorate_consensus::engine::{Engine, EngineError, MemoryEngine};
use quorate_consensus::snapshot::{
    Arrival, ArrivalAnswer, ChunkTaken, Position, ReceiveDesk, ReceiveEnd, Staging, TokenBucket,
    busy, go_on, result,
};
use quorate_consensus::time::Instant;
use quorate_proto::NodeId;
use quorate_proto::wire::peer::{Envelope, SnapshotAnswer, SnapshotChunk, SnapshotHeader};

use super::Process;
use super::calls::Ear;
use super::careless::Careless;
use crate::sim::agenda::MS;
use crate::sim::chance::Concern;
use crate::sim::cx::Cx;
use crate::sim::messages::{Piece, SimEvent, SnapshotCall, SnapshotMessage, SnapshotStep};
use crate::sim::mutant::Mutant;
use crate::sim::settings::Snapshots;
use crate::sim::world::Deed;

/// The delay of writing a chunk, or of cancelling a stream.
const WRITING: (u64, u64) = (0, 3 * MS);

/// The downtime of a process that crashes while writing a chunk.
const DOWN: (u64, u64) = (5 * MS, 800 * MS);

/// The incoming snapshot transfers of a process.
pub(crate) struct Receiving {
    desk: ReceiveDesk,
    bucket: TokenBucket,
    calls: BTreeMap<SnapshotCall, SnapshotReceiving>,
    /// Streams that wait for an earlier stream of the same transfer to close.
    waiting: Vec<(SnapshotCall, Arrival, Envelope)>,
    /// Partial transfers from an earlier incarnation that have not been resumed yet.
    found: BTreeSet<String>,
}

struct SnapshotReceiving {
    arrival: Arrival,
    message: Envelope,
    staging: Staging,
    ear: Ear,
    /// Chunks received but not yet written.
    chunks: VecDeque<SnapshotChunk>,
}

impl Receiving {
    /// Restores the partial transfers that earlier incarnations left on disk.
    pub(super) fn new(
        settings: &Snapshots,
        disk: &MemoryEngine,
        now: Instant,
    ) -> Result<Self, EngineError> {
        let mut desk = ReceiveDesk::new(settings.receiving, Duration::from_nanos(settings.resume));
        let unfinished = disk.unfinished()?;
        let found = unfinished.iter().map(|(id, _)| id.clone()).collect();
        for id in desk.restore_all(unfinished, now) {
            disk.discard_staged(&id)?;
        }
        let bucket = TokenBucket::new(settings.rate);
        Ok(Self { desk, bucket, calls: BTreeMap::new(), waiting: Vec::new(), found })
    }

    pub(super) fn ear(&mut self, call: SnapshotCall) -> Option<&mut Ear> {
        self.calls.get_mut(&call).map(|incoming| &mut incoming.ear)
    }

    /// Returns the open streams from `node`.
    pub(crate) fn calls_from(&self, node: NodeId) -> impl Iterator<Item = SnapshotCall> {
        self.calls.keys().filter(move |call| call.from == node).copied()
    }

    /// Returns the open streams that have staged at least one chunk.
    pub(crate) fn begun(&self) -> impl Iterator<Item = SnapshotCall> {
        let begun = |(_, incoming): &(&SnapshotCall, &SnapshotReceiving)| {
            incoming.staging.position().next > 0
        };
        self.calls.iter().filter(begun).map(|(call, _)| *call)
    }
}

impl Process {
    /// Handles the header of a new incoming stream.
    pub(super) fn arrive(
        &mut self,
        from: NodeId,
        call: SnapshotCall,
        header: SnapshotHeader,
        cx: &mut Cx,
    ) -> Result<(), EngineError> {
        let up = self.life();
        let has_room =
            up.monitor.detector.has_room_for(up.receiving.desk.room_for(header.total_bytes));
        let reason = match Arrival::of(from, header) {
            Ok(_) if !has_room => "there is no room".to_owned(),
            Ok((arrival, message)) if self.admits(&message) => {
                return self.let_in(call, arrival, message, cx);
            }
            Ok(_) => "it is not wanted".to_owned(),
            Err(reason) => reason,
        };
        self.reply(call, 0, result(Err(reason)), cx);
        Ok(())
    }

    fn reply(&self, call: SnapshotCall, number: u64, answer: SnapshotAnswer, cx: &mut Cx) {
        cx.piece(
            self.id,
            call.from,
            Piece { call, number, words: SnapshotMessage::Answer(answer) },
        );
    }

    fn let_in(
        &mut self,
        call: SnapshotCall,
        arrival: Arrival,
        message: Envelope,
        cx: &mut Cx,
    ) -> Result<(), EngineError> {
        let now = self.local(cx);
        let answer = match self.life().receiving.desk.arrive(arrival.clone(), now) {
            ArrivalAnswer::GoOn { from, gone } => {
                for id in gone {
                    self.give_up(&id, cx);
                    self.disk.discard_staged(&id)?;
                }
                go_on(self.open(call, arrival, from, message, cx)?)
            }
            ArrivalAnswer::TakeOver => {
                self.give_up(&arrival.id, cx);
                self.life().receiving.waiting.push((call, arrival, message));
                return Ok(());
            }
            ArrivalAnswer::Busy(wait) => {
                cx.checks.transfers.postponed += 1;
                busy(wait)
            }
            ArrivalAnswer::Finished => result(Ok(())),
        };
        self.reply(call, 0, answer, cx);
        Ok(())
    }

    /// Opens the staged file of a transfer and returns the number of the next chunk needed.
    fn open(
        &mut self,
        call: SnapshotCall,
        arrival: Arrival,
        expected: Position,
        message: Envelope,
        cx: &mut Cx,
    ) -> Result<u64, EngineError> {
        let (id, now) = (arrival.id.clone(), self.local(cx));
        let bytes = cx.settings.snapshots.checkpoint_bytes;
        let mut staging = Staging::open(&self.disk, arrival.clone(), expected, bytes)?;
        let at = staging.position();
        if cx.is(Mutant::NotedBeforeStaged) {
            let stage = match self.disk.resume_stage(&id)? {
                Some((stage, _)) => stage,
                None => self.disk.stage(&id)?,
            };
            staging = Staging::new(arrival.clone(), Box::new(Careless::new(stage)), at, bytes);
        }
        let receiving = &mut self.life().receiving;
        receiving.desk.progressed(&id, at, now);
        if receiving.found.remove(&id) && at.next > 0 {
            cx.checks.transfers.restored += 1;
        }
        let (ear, chunks) = (Ear::open(), VecDeque::new());
        receiving.calls.insert(call, SnapshotReceiving { arrival, message, staging, ear, chunks });
        Ok(at.next)
    }

    /// Queues a received chunk, to be written when the rate limit allows.
    pub(super) fn take_in(&mut self, call: SnapshotCall, chunk: SnapshotChunk, cx: &mut Cx) {
        let Some(incoming) = self.life().receiving.calls.get_mut(&call) else { return };
        incoming.chunks.push_back(chunk);
        if incoming.chunks.len() == 1 {
            self.plan_writing(call, cx);
        }
    }

    fn plan_writing(&mut self, call: SnapshotCall, cx: &mut Cx) {
        let now = self.local(cx);
        let receiving = &mut self.life().receiving;
        let incoming = receiving.calls.get(&call);
        let Some(chunk) = incoming.and_then(|incoming| incoming.chunks.front()) else { return };
        let wait = receiving.bucket.take(chunk.data.len() as u64, now);
        let takes = cx.within(Concern::Transfers(self.id), WRITING);
        self.later(wait, takes, SnapshotStep::Write(call), cx);
    }

    /// Writes the next queued chunk.
    pub(super) fn write(&mut self, call: SnapshotCall, cx: &mut Cx) -> Result<(), EngineError> {
        let (node, now) = (self.id, self.local(cx));
        let receiving = &mut self.life().receiving;
        let Some(incoming) = receiving.calls.get_mut(&call) else { return Ok(()) };
        let Some(chunk) = incoming.chunks.pop_front() else { return Ok(()) };
        let taken = match incoming.staging.take(chunk) {
            Ok(taken) => taken,
            Err(ended) => return self.conclude(call, Err(ended), cx),
        };
        cx.checks.transfers.chunks += 1;
        receiving.desk.progressed(&incoming.arrival.id, incoming.staging.position(), now);
        if cx.net.bad && cx.chance(Concern::Transfers(node), cx.settings.snapshots.deaths) {
            let down = cx.within(Concern::Transfers(node), DOWN);
            cx.after(0, SimEvent::Deed(Deed::Kill { node, down }));
        }
        match taken {
            ChunkTaken::More => {
                self.plan_writing(call, cx);
                Ok(())
            }
            ChunkTaken::Last => self.conclude(call, Ok(()), cx),
        }
    }

    /// Closes an interrupted stream and keeps its partial data.
    pub(super) fn keep(
        &mut self,
        call: SnapshotCall,
        reason: &str,
        cx: &mut Cx,
    ) -> Result<(), EngineError> {
        self.life().receiving.waiting.retain(|(waiting, ..)| *waiting != call);
        self.conclude(call, Err(ReceiveEnd::Broken(reason.to_owned())), cx)
    }

    /// Cancels the open stream of transfer `id` after a short delay.
    fn give_up(&mut self, id: &str, cx: &mut Cx) {
        let its = |(call, incoming): (&SnapshotCall, &SnapshotReceiving)| {
            (incoming.arrival.id == id).then_some(*call)
        };
        if let Some(call) = self.life().receiving.calls.iter().find_map(its) {
            let takes = cx.within(Concern::Transfers(self.id), WRITING);
            self.later(Duration::ZERO, takes, SnapshotStep::GiveUp(call), cx);
        }
    }

    fn conclude(
        &mut self,
        call: SnapshotCall,
        taken: Result<(), ReceiveEnd>,
        cx: &mut Cx,
    ) -> Result<(), EngineError> {
        let (node, now, disk) = (self.id, self.local(cx), self.disk.clone());
        let receiving = &mut self.life().receiving;
        let Some(incoming) = receiving.calls.remove(&call) else { return Ok(()) };
        let SnapshotReceiving { arrival: Arrival { id, from, .. }, message, staging, .. } =
            incoming;
        let (durable, ended) = staging.end(taken, &disk);
        cx.note(format_args!("{node} has {id} up to {}: {ended:?}", durable.next));
        let mut delivered = false;
        let deliver = || {
            delivered = true;
            true
        };
        let verdict = receiving.desk.ended(&id, ended, durable, now, deliver);
        if delivered {
            if self.store().is_some() {
                cx.checks.described(node, &message);
            }
            self.frame(from, vec![message], cx);
        }
        if !verdict.keep {
            disk.discard_staged(&id)?;
        }
        // The first response had number 0; this one closes the stream.
        match verdict.answer {
            Ok(answer) => self.reply(call, 1, answer, cx),
            Err(reason) => cx.piece(
                node,
                from,
                Piece { call, number: 1, words: SnapshotMessage::Ended(reason) },
            ),
        }
        let waiting = std::mem::take(&mut self.life().receiving.waiting);
        waiting
            .into_iter()
            .try_for_each(|(call, arrival, message)| self.let_in(call, arrival, message, cx))
    }

    /// Removes expired partial snapshots.
    pub(crate) fn expire(&mut self, cx: &mut Cx) -> Result<(), EngineError> {
        let now = self.local(cx);
        for id in self.life().receiving.desk.expire(now) {
            cx.checks.transfers.abandoned += 1;
            cx.note(format_args!("{} removes {id}: nobody goes on with it", self.id));
            self.disk.discard_staged(&id)?;
        }
        Ok(())
    }
}
