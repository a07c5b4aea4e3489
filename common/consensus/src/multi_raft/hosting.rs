//! Creates and destroys groups, routes their messages, and applies membership changes.

use std::collections::btree_map::Entry;

use quorate_proto::wire::peer::Envelope;
use quorate_proto::{NodeId, PeerId, RegionId};

use super::{MultiRaft, context, touch};
use crate::api::{NewGroup, OutgoingMessage, Plane, UnknownPeer};
use crate::group::RaftGroup;
use crate::members::{GroupMember, Reconfigured};
use crate::time::Instant;

impl<T> MultiRaft<T> {
    /// Handles a [`RaftEvent::Message`](crate::api::RaftEvent::Message) without boxing it.
    pub(crate) fn message(&mut self, from: NodeId, envelope: Envelope, now: Instant) {
        let id = RegionId(envelope.group);
        let peer = PeerId(envelope.to_peer);
        if let Some(merged) = crate::group::merge_notice(&envelope) {
            self.pending.merge_notices.push(merged);
            return;
        }
        let from_peer = PeerId(envelope.from_peer);
        let is_probe = envelope.kind == crate::group::WAKE;
        // Peer ids only increase, so a local peer with a lower id than the addressee was replaced.
        if self.groups.get(&id).is_none_or(|group| group.peer() < peer) {
            if let Some(envelope) = crate::group::unknown_follower_response(&envelope) {
                // The sender is a quiescent follower whose leader no longer exists, so wake it.
                let plane = Plane::Control;
                return self.pending.messages.push(OutgoingMessage { to: from, plane, envelope });
            }
            let unknown_peer = UnknownPeer { group: id, peer, from, from_peer, is_probe };
            if is_probe {
                return self.pending.unknown_peers.push(unknown_peer);
            }
            // A split may be about to create the group here, or the peer may be about to be
            // replaced.
            let outcome = self.parked.park(id, from, envelope, now);
            // Send liveness heartbeats to the sender until the peer is created here. Otherwise the
            // group may consider this node down and become quiescent without it.
            self.nodes.track(from, now);
            self.pending.discarded_files.extend(outcome.discarded_file);
            if outcome.should_report {
                self.pending.unknown_peers.push(unknown_peer);
            }
            return;
        }
        if is_probe {
            // The sender may no longer be a member, so its node is not tracked.
            return self
                .with_group(id, now, |group, context, _| group.on_probe(&envelope, context));
        }
        if self.groups.get(&id).is_some_and(|group| !group.is_initialised()) {
            // The leader must get our liveness heartbeats, or the group may quiesce without us.
            self.nodes.track(from, now);
        }
        self.with_group(id, now, |group, context, effects| {
            group.record_sender(envelope.from_peer, from);
            group.step(envelope, context, effects);
        });
    }

    pub(super) fn create(&mut self, new: NewGroup, now: Instant) {
        let id = new.group;
        if self.deleting.get(&id).is_some_and(|peers| peers.contains(&new.peer)) {
            // The peer was destroyed while the split that creates it was being applied.
            return;
        }
        let earlier = self.to_create.iter().rev().find(|(waiting, _)| waiting.group == id);
        let mut last_write = earlier.map_or(0, |(_, write)| *write);
        let is_queued = earlier.is_some();
        if let Some(known) = self.groups.get(&id) {
            if known.is_initialised() || known.has_install_in_flight() || new.members.is_empty() {
                return;
            }
            // A split created the group while its uninitialised peer waited for a snapshot. The new
            // peer loads that peer's term and vote from the engine, once they are written.
            if known.is_writing() {
                last_write = self.last_issued_write;
            }
            self.close(id);
        }
        if is_queued || !self.is_settled(id, last_write) {
            return self.to_create.push((new, last_write));
        }
        let context = context(&self.options, &self.nodes, &self.shared, now);
        let engine = self.engine.clone();
        match RaftGroup::open(&new, engine, self.incarnation, &self.logger, &context) {
            Ok(mut group) => {
                touch(&mut self.touched, &mut group);
                self.groups.insert(id, group);
                self.awake.insert(id);
                self.track_member_nodes(id, &new.members, now);
            }
            Err(error) => {
                self.engine_error = Some(error);
                return;
            }
        }
        for (from, envelope) in self.parked.take(id) {
            self.message(from, envelope, now);
        }
    }

    /// Returns true if no queued disk job changes the group's stored state. `last_write` is the
    /// sequence number of the group's last log write.
    pub(super) fn is_settled(&self, group: RegionId, last_write: u64) -> bool {
        last_write <= self.last_durable_write && !self.deleting.contains_key(&group)
    }

    /// Creates the groups that were waiting for a queued write or deletion of their stored state.
    pub(super) fn create_waiting(&mut self, now: Instant) {
        for (new, last_write) in std::mem::take(&mut self.to_create) {
            if self.is_settled(new.group, last_write) {
                self.create(new, now);
            } else {
                self.to_create.push((new, last_write));
            }
        }
    }

    /// Reports that the state machine has handled the deletion of a peer listed in
    /// [`Effects::destroyed`](crate::api::Effects).
    pub fn on_deleted(&mut self, group: RegionId) {
        if let Entry::Occupied(mut queued) = self.deleting.entry(group) {
            queued.get_mut().remove(0);
            if queued.get().is_empty() {
                queued.remove();
            }
        }
    }

    /// Stops hosting a peer permanently.
    pub(super) fn destroy(&mut self, id: RegionId, peer: PeerId) {
        if self.groups.get(&id).is_none_or(|group| group.peer() == peer) {
            self.close(id);
            self.to_create.retain(|(new, _)| (new.group, new.peer) != (id, peer));
            self.deleting.entry(id).or_default().push(peer);
            self.pending.destroyed.push((id, peer));
        }
    }

    fn close(&mut self, id: RegionId) {
        if let Some(mut group) = self.groups.remove(&id) {
            group.close(&mut self.pending);
            self.awake.remove(&id);
        }
    }

    /// Handles a membership change that the state machine has applied.
    pub(super) fn on_reconfigured(&mut self, change: Reconfigured, now: Instant) {
        let Reconfigured { group: id, members } = change;
        let Ok((group, _, _)) = self.find(id, now) else { return };
        if group.on_reconfigured(members.clone()) {
            self.awake.insert(id);
            self.track_member_nodes(id, &members, now);
            self.with_group(id, now, |group, context, _| group.publish_progress(context));
        } else {
            let peer = group.peer();
            tracing::info!(group = %id, %peer, "the local peer was removed");
            self.destroy(id, peer);
        }
    }

    /// Stops tracking, and sending liveness heartbeats to, nodes that share no group with this
    /// worker.
    pub(super) fn prune_nodes(&mut self) {
        let shared = self.groups.values().flat_map(RaftGroup::nodes).collect();
        self.nodes.retain(&shared);
    }

    /// Starts sending liveness heartbeats to the nodes of a group's other members.
    pub(super) fn track_member_nodes(
        &mut self,
        group: RegionId,
        members: &[GroupMember],
        now: Instant,
    ) {
        let Some(group) = self.groups.get(&group) else { return };
        for member in members.iter().filter(|member| member.peer != group.peer()) {
            self.nodes.track(member.node, now);
        }
    }
}
