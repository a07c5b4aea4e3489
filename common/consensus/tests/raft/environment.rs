//! The test implementations of a worker's environment and state machine.

use std::ops::DerefMut;

use bytes::Bytes;
use quorate_consensus::api::{
    ApplyTask, LeaderChange, OutgoingMessage, RaftEvent, RaftRefusal, Reply, SnapshotInstall,
    SnapshotRequest, UnknownPeer,
};
use quorate_consensus::snapshot::{SendTicket, SnapshotSource};
use quorate_consensus::time::Instant;
use quorate_consensus::worker::{ApplyOutcome, Environment, InstallOutcome, StateMachine};
use quorate_engine::{Cf, Engine, EngineError, WriteBatch};
use quorate_proto::wire::peer::Envelope;
use quorate_proto::{LogIndex, PeerId, RegionId, Term};

use crate::host::{Host, encode_state, parse};

impl Environment<u64> for Host {
    type StateMachine = Self;

    fn now(&self) -> Instant {
        self.now
    }
    fn placement_ms(&self, _now: Instant) -> u64 {
        self.time_ms
    }
    fn send(&mut self, messages: Vec<OutgoingMessage>) {
        self.turn_output.sent.extend(messages);
    }
    fn reply(&mut self, token: u64, reply: Reply) {
        self.emit(match reply {
            Reply::ReadAt(index) => format!("#{token} may read at {index}"),
            Reply::Refused(RaftRefusal::Members(rule)) => format!("#{token} refused: {rule}"),
            Reply::Refused(refusal) => format!("#{token} refused: {refusal:?}"),
        });
    }
    fn leader_changed(&mut self, change: LeaderChange) {
        if change.is_local {
            self.turn_output.elected_terms.push(change.term.0);
            self.emit(format!("leads {} in term {}", change.group, change.term));
        }
    }
    fn report_change(&mut self, _group: RegionId) {}
    fn unknown_peer(&mut self, unknown_peer: UnknownPeer) -> Option<OutgoingMessage> {
        self.turn_output.unknown_peers.push(unknown_peer.peer.0);
        self.emit(format!("reports unknown peer {} {}", unknown_peer.group, unknown_peer.peer));
        None
    }
    fn admits_snapshot(&mut self, _message: &Envelope) -> bool {
        true
    }
    fn forward(&mut self, _group: RegionId, event: RaftEvent<u64>) -> Option<RaftEvent<u64>> {
        Some(event)
    }
    fn enqueue_snapshot(&mut self, request: SnapshotRequest) {
        self.emit(format!("{} sends a snapshot to {}", request.group, request.to));
        self.turn_output.snapshots.push(request);
    }
    fn snapshot_taken(&mut self, ticket: SendTicket, source: Option<SnapshotSource>) {
        self.turn_output.snapshot_sources.push((ticket, source));
    }
    fn write(&mut self, batch: WriteBatch, sync: bool) -> Result<(), EngineError> {
        if sync { self.engine.write_synced(batch) } else { self.engine.write(batch) }
    }
    fn discard_staged(&mut self, id: &str) {
        self.emit(format!("discards {id}"));
    }
    fn machine(&mut self) -> impl DerefMut<Target = Self> {
        self
    }
}

impl StateMachine for Host {
    type Token = u64;

    fn apply(&mut self, tasks: Vec<ApplyTask<u64>>) -> Result<ApplyOutcome, EngineError> {
        let mut outcome = ApplyOutcome::default();
        tasks.into_iter().for_each(|task| self.apply_task(task, &mut outcome));
        Ok(outcome)
    }

    /// Returns a snapshot whose whole state is in its metadata.
    fn snapshot(&mut self, group: RegionId) -> Result<Option<SnapshotSource>, EngineError> {
        let intact = self.groups.get(&group.0).filter(|hosted| !hosted.view.is_quarantined());
        Ok(intact.map(|hosted| SnapshotSource {
            index: LogIndex(hosted.applied.index),
            term: Term(hosted.applied.term),
            members: hosted.applied.members.clone(),
            start: Bytes::new(),
            end: Bytes::new(),
            state: encode_state(&hosted.applied),
            local_state: Bytes::new(),
            reader: self.engine.snapshot(),
        }))
    }

    fn install(&mut self, install: SnapshotInstall) -> Result<InstallOutcome, EngineError> {
        let SnapshotInstall { group, index, term, state, mut batch, .. } = install;
        self.emit(format!("{group} gets a snapshot at {index}"));
        let hosted = self.groups.get_mut(&group.0).unwrap();
        hosted.applied = parse(&state);
        hosted.view.set_quarantined(false);
        assert_eq!((hosted.applied.index, hosted.applied.term), (index.0, term.0));
        let members = hosted.applied.members.clone();
        batch.put(Cf::Meta, group.0.to_be_bytes().to_vec(), state);
        self.engine.write_synced(batch)?;
        Ok(InstallOutcome { members, merged: Vec::new() })
    }

    fn destroy(&mut self, group: RegionId, peer: PeerId) -> Result<(), EngineError> {
        self.emit(format!("removes {group}"));
        if self.groups.get(&group.0).is_none_or(|hosted| hosted.peer == peer.0) {
            self.remove(group.0);
        }
        Ok(())
    }
}
