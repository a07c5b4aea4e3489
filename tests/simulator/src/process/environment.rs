//! The `Environment` of a Raft worker: the simulated disk, network and services of its process.
//!
//! Mutants (deliberate bugs) are injected here by altering effects and responses.

use std::ops::DerefMut;

use quorate_consensus::api::{
    self, ApplyTask, LeaderChange, MergeNotice, OutgoingMessage, Plane, RaftRefusal, Reply,
    SnapshotInstall, SnapshotRequest, UnknownPeer,
};
use quorate_consensus::snapshot::{SendTicket, SnapshotSource};
use quorate_consensus::time::Instant;
use quorate_consensus::worker::{ApplyOutcome, Environment, InstallOutcome, StateMachine};
use quorate_engine::{Engine, EngineError, WriteBatch};
use quorate_placement::core::driver::DriverEvent;
use quorate_proto::wire::peer::Envelope;
use quorate_proto::{NodeId, PeerId, RegionId, Role};
use raft::eraftpb::MessageType;

use super::Process;
use super::log_mutants::mutate_write;
use super::role::SimRole;
use crate::checks::{self, data_hash};
use crate::cx::SimContext;
use crate::event_queue::MS;
use crate::messages::SimToken;
use crate::mutant::Mutant;
use crate::random::StreamId;

/// The offset that the `SnapshotIndexAheadOfData` mutant adds to a snapshot's index.
const INDEX_SKEW: u64 = 1 << 32;

/// Connects one Raft worker to its simulated process.
pub(super) struct SimEnvironment<'a> {
    pub(super) process: &'a mut Process,
    /// The worker's number.
    pub(super) worker: usize,
    pub(super) cx: &'a mut SimContext,
}

impl Environment<SimToken> for SimEnvironment<'_> {
    type StateMachine = Self;

    fn now(&self) -> Instant {
        self.process.local_time(self.cx)
    }

    fn placement_ms(&self, now: Instant) -> u64 {
        self.process.placement_ms(now, self.cx)
    }

    fn send(&mut self, mut messages: Vec<OutgoingMessage>) {
        if self.cx.has_mutant(Mutant::DemotedLeaderKeepsLeading) {
            messages.retain(|message| !self.is_transfer_from_learner(&message.envelope));
        }
        if self.cx.has_mutant(Mutant::LeaseThroughTransfer) {
            self.keep_leases(&messages);
        }
        self.process.send(messages, self.cx);
    }

    fn reply(&mut self, token: SimToken, mut reply: Reply) {
        if let Reply::Refused(refusal) = &mut reply {
            self.check_refusal(token, refusal);
        }
        self.process.with_role(self.cx, |role, host| match role {
            SimRole::Store(store) => store.on_raft_reply(token, reply, host),
            SimRole::Member(member) => member.on_raft_reply(token, reply, host),
        });
    }

    fn leader_changed(&mut self, change: LeaderChange) {
        self.cx.checks.leader(&change);
        if change.is_local {
            let (node, group, term) = (self.process.id, change.group, change.term);
            self.cx.note(format_args!("{node} leads {group} in {term}"));
        }
        self.process.running().sending.queue.leader_changed(&change);
        self.process.schedule_dispatch(0, self.cx);
        self.process.with_role(self.cx, |role, host| match role {
            SimRole::Store(store) => store.leader_changed(change),
            SimRole::Member(member) => member.step_driver(DriverEvent::LeaderChanged, host),
        });
    }

    fn report_change(&mut self, group: RegionId) {
        self.process.with_store(self.cx, |store, _| store.changed.insert(group));
    }

    fn unknown_peer(&mut self, unknown: UnknownPeer) -> Option<OutgoingMessage> {
        if self.cx.has_mutant(Mutant::UnknownPeerMessagesIgnored) {
            return None;
        }
        self.process.with_store(self.cx, |store, host| store.on_unknown_peer(unknown, host))?
    }

    fn admits_snapshot(&mut self, message: &Envelope) -> bool {
        self.process.admits(message)
    }

    fn forward(
        &mut self,
        group: RegionId,
        event: api::RaftEvent<SimToken>,
    ) -> Option<api::RaftEvent<SimToken>> {
        if self.process.worker_of(group) == self.worker {
            return Some(event);
        }
        self.process.post_event(event, self.cx);
        None
    }

    fn enqueue_snapshot(&mut self, request: SnapshotRequest) {
        self.process.running().sending.queue.enqueue(request);
        self.process.schedule_dispatch(0, self.cx);
    }

    fn snapshot_taken(&mut self, ticket: SendTicket, mut source: Option<SnapshotSource>) {
        if let Some(source) =
            source.as_mut().filter(|_| self.cx.has_mutant(Mutant::SnapshotIndexAheadOfData))
        {
            source.index.0 -= INDEX_SKEW;
        }
        self.process.running().sending.queue.snapshot_taken(ticket, source);
        self.process.schedule_dispatch(0, self.cx);
    }

    /// Makes the batch visible at once and, if `sync` is set, durable after the simulated fsync
    /// latency.
    fn write(&mut self, batch: WriteBatch, sync: bool) -> Result<(), EngineError> {
        self.process.disk.write(mutate_write(batch, &self.process.disk, self.cx))?;
        if sync {
            let disk = StreamId::Disk(self.process.id);
            let mut duration = self.cx.random_in(disk, self.cx.settings.sync);
            if self.cx.net.faulty && self.cx.random_bool(disk, self.cx.settings.stall) {
                duration += self.cx.random_in(disk, (100 * MS, 2_000 * MS));
            }
            if self.cx.now() < self.process.throttled_until {
                duration += self.process.throttle_delay;
            }
            let now = self.cx.now();
            if let Some(overload) = self.cx.settings.overload {
                let written = self.process.disk.stats().written_bytes;
                duration +=
                    self.process.running().device.transfer(written, overload.bandwidth, now);
            }
            let at = now.max(self.process.hangs_until) + duration;
            self.process.running().device.record_log_write(self.worker, (now, at));
            self.process.running().threads[self.worker].synced_at = Some(at);
        }
        Ok(())
    }

    fn discard_staged(&mut self, id: &str) {
        // Only a failed disk returns an error, and then the next write stops the process.
        let _ = self.process.disk.discard_staged(id);
    }

    fn machine(&mut self) -> impl DerefMut<Target = Self> {
        self
    }
}

impl StateMachine for SimEnvironment<'_> {
    type Token = SimToken;

    fn apply(&mut self, tasks: Vec<ApplyTask<SimToken>>) -> Result<ApplyOutcome, EngineError> {
        let node = self.process.id;
        for task in &tasks {
            self.cx.checks.check_entries(node, task);
        }
        let mut outcome = self.process.with_role(self.cx, |role, host| match role {
            SimRole::Store(store) => store.apply(tasks, host),
            SimRole::Member(member) => member.apply(tasks, host),
        })?;
        for progress in &outcome.progress {
            let (group, index) = (progress.group, progress.index);
            self.cx.note(format_args!("{node} {group} applied {index}"));
        }
        for change in &outcome.reconfigured {
            self.cx.note(format_args!("{node} {}: {:?}", change.group, change.members));
        }
        if self.cx.has_mutant(Mutant::ConfChangeNotPassedToRaft) {
            outcome.reconfigured.clear();
        }
        outcome.merged = self.groups_to_stop(outcome.merged);
        Ok(outcome)
    }

    fn snapshot(&mut self, group: RegionId) -> Result<Option<SnapshotSource>, EngineError> {
        let mut source = self.process.with_role(self.cx, |role, _| role.snapshot(group))?;
        if let Some(source) = &mut source {
            if self.cx.has_mutant(Mutant::SnapshotIndexAheadOfData) {
                source.index.0 += INDEX_SKEW;
            }
            for member in source
                .members
                .iter_mut()
                .filter(|_| self.cx.has_mutant(Mutant::SnapshotOmitsOutgoingVoters))
            {
                member.role = match member.role {
                    Role::Voter | Role::IncomingVoter => Role::Voter,
                    Role::Learner | Role::DemotingVoter => Role::Learner,
                };
            }
        }
        Ok(source)
    }

    fn install(&mut self, install: SnapshotInstall) -> Result<InstallOutcome, EngineError> {
        let (group, index, id) = (install.group, install.index, install.id.clone());
        let (node, disk) = (self.process.id, self.process.disk.clone());
        let unsynced = disk.unsynced();
        let local = self.process.store().and_then(|store| store.directory.get(group));
        let is_new = local.is_some_and(|local| local.region().is_none());
        if self.cx.net.faulty
            && self.cx.random_bool(StreamId::Disk(node), self.cx.settings.sync_failure * 20.0)
        {
            self.cx.note(format_args!("{node} cannot sync"));
            disk.fail_next_sync();
        }
        let mut installed = self.process.with_role(self.cx, |role, host| match role {
            SimRole::Store(store) => store.install(install, host),
            SimRole::Member(member) => member.install(install, host),
        })?;
        self.cx.note(format_args!(
            "{node} installed {group} at {index}; {unsynced} batches were unsynced"
        ));
        let known = self.cx.checks.snapshot(&id);
        let range = known.map(|snapshot| snapshot.range.clone()).unwrap_or_default();
        if self.cx.settings.overload.is_some() {
            let bytes = disk.approximate_region_size(&range.start, &range.end)?;
            self.process.running().device.ingested_bytes += bytes;
            self.process.copied_bytes += if is_new { bytes } else { 0 };
        }
        if let Some(hash) = checks::ignore_damage(data_hash(&disk, &range))? {
            let found = checks::SnapshotContent { group, index: index.0, range, hash };
            self.cx.checks.check_installed_snapshot(node, &id, &found);
        }
        installed.merged = self.groups_to_stop(installed.merged);
        Ok(installed)
    }

    fn on_merge_notice(
        &mut self,
        notice: MergeNotice,
    ) -> Result<Vec<(RegionId, PeerId)>, EngineError> {
        let gone = self
            .process
            .with_store(self.cx, |store, _| store.applier.on_merge_notification(notice));
        Ok(self.groups_to_stop(gone.flatten().into_iter().collect()))
    }

    fn destroy(&mut self, group: RegionId, peer: PeerId) -> Result<(), EngineError> {
        self.cx.note(format_args!("{} removes {peer} of {group}", self.process.id));
        self.cx.checks.forget_log(self.process.id, group);
        self.process.with_role(self.cx, |role, host| match role {
            SimRole::Store(store) => store.destroy(group, peer, host),
            SimRole::Member(member) => {
                member.step_driver(DriverEvent::Removed, host);
                Ok(())
            }
        })
    }
}

impl SimEnvironment<'_> {
    /// Checks a refusal if its proposal was appended to the log. Mutants may alter it first.
    fn check_refusal(&mut self, token: SimToken, refusal: &mut RaftRefusal) {
        let node = self.process.id;
        let Some(entry @ (group, index, _)) = self.cx.checks.proposals.take(node, token) else {
            return;
        };
        let view = self.process.running().role.view(group);
        let committed = view.as_ref().map(|view| view.committed());
        let is_overwritten = view.is_some_and(|view| view.is_leader() && view.committed() < index);
        self.cx.checks.proposals.overwritten += u64::from(is_overwritten);
        let is_applied_elsewhere = self.cx.checks.last_applied(group).1 >= index.0;
        if (is_overwritten && self.cx.has_mutant(Mutant::OverwrittenProposalRefused))
            || (is_applied_elsewhere && self.cx.has_mutant(Mutant::UnknownOutcomeRefused))
        {
            *refusal = RaftRefusal::NotLeader { leader: None };
        }
        self.cx.checks.check_refusal(node, entry, refusal, committed);
    }

    /// Traces the replicas removed by a merge and returns those whose groups are to be stopped.
    fn groups_to_stop(&mut self, merged: Vec<(RegionId, PeerId)>) -> Vec<(RegionId, PeerId)> {
        for (group, peer) in &merged {
            let node = self.process.id;
            self.cx.note(format_args!("{node} has no {peer} of {group} any more"));
        }
        if self.cx.has_mutant(Mutant::MergeSourceKeepsRunning) { Vec::new() } else { merged }
    }

    /// Returns whether the message is a leader transfer from a leader that was demoted to learner.
    fn is_transfer_from_learner(&self, message: &Envelope) -> bool {
        let region = self.cx.checks.newest_region(RegionId(message.group));
        let sender = region.and_then(|region| region.peer_on(self.process.id.into()));
        message.kind == MessageType::MsgTimeoutNow as u32
            && sender.is_some_and(|peer| peer.role == Role::Learner)
    }

    /// For a mutant: lets a leader keep its lease for half the lease duration after a transfer.
    fn keep_leases(&mut self, messages: &[OutgoingMessage]) {
        let half = self.cx.settings.raft.lease_ms / 2 * MS;
        let until = Instant(self.now().0 + half);
        let is_transfer =
            |message: &&OutgoingMessage| message.envelope.kind == MessageType::MsgTimeoutNow as u32;
        for message in messages.iter().filter(is_transfer) {
            let view = self.process.running().role.view(RegionId(message.envelope.group));
            if let Some(view) = view {
                view.grant(until, until);
            }
        }
    }
}

impl Process {
    fn send(&mut self, messages: Vec<OutgoingMessage>, cx: &mut SimContext) {
        let mut frames: Vec<((NodeId, Plane), Vec<Envelope>)> = Vec::new();
        for message in messages {
            let e = &message.envelope;
            cx.checks.record_acknowledgement(self.id, e);
            let promise = (self.local_time(cx), cx.settings.raft.vote_promise_ms);
            cx.checks.check_vote_promise((self.id, self.run_number), e, promise);
            cx.note(format_args!(
                "{}→{} r{} kind {} t{} i{} c{} n{} {}",
                self.id,
                message.to,
                e.group,
                e.kind,
                e.term,
                e.index,
                e.commit,
                e.entries.len(),
                e.reject
            ));
            if e.kind == MessageType::MsgRequestPreVote as u32 {
                cx.campaigns.record(RegionId(e.group), self.id, cx.now());
            }
            if e.kind == MessageType::MsgTimeoutNow as u32 {
                cx.last_transfers.insert(RegionId(e.group), cx.now());
            }
            let key = (message.to, message.plane);
            match frames.iter_mut().find(|(known, _)| *known == key) {
                Some((_, envelopes)) => envelopes.push(message.envelope),
                None => frames.push((key, vec![message.envelope])),
            }
        }
        frames.retain(|((to, _), _)| self.knows_address_of(*to, cx));
        for ((to, plane), envelopes) in frames {
            cx.send_frame((self.id, self.run_number), to, plane, envelopes);
        }
    }
}
