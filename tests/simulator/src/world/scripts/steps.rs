//! The steps that scripts are made of. Each returns once it has taken effect.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use quorate_consensus::api::RaftEvent;
use quorate_placement::core::cluster::stores::PersistedStoreState;
use quorate_placement::core::leader::Leader;
use quorate_placement::core::replicated::settings::PAUSED;
use quorate_placement::core::scheduling::schedulers::{
    balance_leader, balance_region, hot_region, load_split,
};
use quorate_proto::wire::peer::Envelope;
use quorate_proto::wire::placement::order::Step;
use quorate_proto::wire::placement::{ChangeReplicaRequest, StoreReport};
use quorate_proto::{NodeId, RegionId, Role, StoreId};
use quorate_store::core::LocalRegion;
use raft::eraftpb::EntryType;

use super::{Outcome, S1, SECOND, Violated};
use crate::event_queue::MS;
use crate::messages::{Body, ClientOp, ClientWake, Packet, PdReply, PdRequest, SimEvent, SimToken};
use crate::placement::GROUP;
use crate::world::World;
use crate::world::gates::GateId;
use crate::world::store_removal::remove_store_request;

/// The limit of every wait. It exceeds the longest default timeout that a script waits for.
const TIMEOUT: u64 = 90 * SECOND;
/// The interval at which a request is repeated.
const RETRY_INTERVAL: u64 = 500 * MS;
/// A downtime that outlasts every script.
const UNTIL_RESTARTED: u64 = 3_600 * SECOND;
const BALANCERS: [&str; 4] =
    [balance_leader::NAME, balance_region::NAME, hot_region::NAME, load_split::NAME];

/// The start and the end of every script.
impl World {
    /// Starts a cluster whose keys are all in one region, which s1 leads.
    pub(super) fn set_up(&mut self) -> Outcome {
        self.clients.iter_mut().for_each(|client| client.stopped = true);
        self.until("all stores are in service", |it| {
            let stores = it.placement_state().into_iter().flat_map(|it| it.stores().values());
            let active = stores.filter(|it| it.persisted_state == PersistedStoreState::Active);
            active.count() as u64 == it.cx.settings.stores
        })?;
        self.pause_scheduling(&[])?;
        self.write_all_keys();
        self.lead(self.region_of(0)?, S1)
    }

    /// Ends the faults that are not gates, and checks that the cluster converges and serves.
    pub(super) fn wind_up(&mut self) -> Outcome {
        self.heal();
        self.converge_within(TIMEOUT);
        self.expect_progress()?;
        self.read_all_keys();
        self.outcome()
    }
}

/// Conditions and expectations.
impl World {
    fn outcome(&self) -> Outcome {
        if self.cx.checks.violation.is_some() { Err(Violated) } else { Ok(()) }
    }

    pub(super) fn violate<T>(&mut self, message: String) -> Outcome<T> {
        self.cx.checks.fail(|| message);
        Err(Violated)
    }

    /// Runs until `holds` is true.
    pub(super) fn until(&mut self, what: &str, holds: impl Fn(&World) -> bool) -> Outcome {
        self.repeat(what, |_| {}, holds)
    }

    /// Repeats `act` until `holds` is true.
    pub(super) fn repeat(
        &mut self,
        what: &str,
        act: impl Fn(&mut World),
        holds: impl Fn(&World) -> bool,
    ) -> Outcome {
        self.cx.note(format_args!("script: waits until {what}"));
        for _ in 0..TIMEOUT / RETRY_INTERVAL {
            self.outcome()?;
            if !holds(self) {
                act(self);
            }
            if self.wait(RETRY_INTERVAL, &holds) {
                return self.outcome();
            }
        }
        self.violate(format!("the script never got to where {what}"))
    }

    /// Runs until `problem` finds none. Otherwise the last problem is the violation.
    pub(super) fn expect(&mut self, problem: impl Fn(&World) -> Option<String>) -> Outcome {
        self.repeat_until(TIMEOUT, |it| problem(it).is_none());
        match problem(self) {
            Some(problem) => self.violate(problem),
            None => self.outcome(),
        }
    }

    /// Checks that the region gets replicas on exactly these running stores.
    pub(super) fn expect_hosts(&mut self, region: RegionId, wanted: &[NodeId]) -> Outcome {
        self.expect(|it| {
            let hosts = it.hosts(region);
            (!hosts.iter().eq(wanted))
                .then(|| format!("{region} belongs on {wanted:?}, but is hosted on {hosts:?}"))
        })
    }

    /// Lets the current faults last, so that the cluster has time to do what it must not.
    pub(super) fn endure(&mut self, time: u64) -> Outcome {
        self.run_for(time);
        self.outcome()
    }

    /// Checks that clients can read, write and get timestamps.
    pub(super) fn expect_progress(&mut self) -> Outcome {
        self.outcome()?;
        self.start_clients(0);
        self.timestamp_clients.iter_mut().for_each(|client| client.send_request(&mut self.cx));
        self.check_progress();
        self.outcome()
    }
}

/// The state of the cluster.
impl World {
    pub(super) fn key(&self, number: u64) -> Bytes {
        self.cx.settings.key(number)
    }

    /// Returns the region of the key with this number.
    pub(super) fn region_of(&self, number: u64) -> Outcome<RegionId> {
        self.outcome()?;
        Ok(self.cx.checks.region_of(&self.key(number)).expect("every key is in a region").id)
    }

    pub(super) fn replica(&self, region: RegionId, node: NodeId) -> Option<Arc<LocalRegion>> {
        self.store(node)?.directory.get(region)
    }

    /// Returns a store's role in the newest configuration of a region.
    pub(super) fn role(&self, region: RegionId, node: NodeId) -> Option<Role> {
        Some(self.cx.checks.newest_region(region)?.peer_on(node.into())?.role)
    }

    /// Returns the running stores that have a replica of the region.
    pub(super) fn hosts(&self, region: RegionId) -> BTreeSet<NodeId> {
        self.nodes().into_iter().filter(|node| self.replica(region, *node).is_some()).collect()
    }

    pub(super) fn is_quiescent(&self, region: RegionId) -> bool {
        let mut replicas = self.stores().filter_map(|store| store.directory.get(region));
        replicas.all(|replica| replica.view().is_quiescent())
    }

    /// Returns whether placement has a leader, and `holds` is true of it.
    pub(super) fn placement_sees(&self, holds: impl FnOnce(&Leader) -> bool) -> bool {
        self.placement_leader_state().is_some_and(holds)
    }

    pub(super) fn has_operator(&self, region: RegionId) -> bool {
        self.placement_sees(|leader| leader.operators().of(region).is_some())
    }

    pub(super) fn store_state(&self, node: NodeId) -> Option<PersistedStoreState> {
        Some(self.placement_state()?.stores().get(&node.into())?.persisted_state)
    }
}

/// What clients and administrators do.
impl World {
    /// Starts an operation on the raw client with this number, without waiting for it.
    pub(super) fn begin(&mut self, client: u64, operation: ClientOp) {
        self.clients[client as usize - 1].scripted_ops.push(operation);
        self.cx.schedule_after(0, SimEvent::Client { client, wake: ClientWake::Next });
    }

    /// Writes the key with this number `times` times.
    pub(super) fn put(&mut self, number: u64, times: u64) -> Outcome {
        let (key, now) = (self.key(number), self.cx.now());
        let put = |at| ClientOp::Put { key: key.clone(), value: format!("{now}.{at}").into() };
        self.run_scripted_ops((0..times).map(put));
        self.outcome()
    }

    /// Repeats a request to placement until `holds` is true.
    pub(super) fn request(
        &mut self,
        request: &PdRequest,
        holds: impl Fn(&World) -> bool,
    ) -> Outcome {
        self.repeat(&format!("{request:?} has taken effect"), |it| it.ask_placement(request), holds)
    }

    /// Pauses the balancers and the named checkers, and resumes all others.
    pub(super) fn pause_scheduling(&mut self, checkers: &[&'static str]) -> Outcome {
        let names: BTreeSet<&str> = BALANCERS.iter().chain(checkers).copied().collect();
        let value = Vec::from_iter(names.clone()).join(",");
        self.request(&PdRequest::ChangeSetting(PAUSED, value), |it| {
            it.placement_state().is_some_and(|state| {
                state.settings().schedule_paused().split(',').collect::<BTreeSet<_>>() == names
            })
        })
    }

    /// Posts an event to a group's leader, if there is one.
    pub(super) fn post_to_leader(&mut self, group: RegionId, event: RaftEvent<SimToken>) {
        if let Some(leader) = self.leader_of(group).and_then(|node| self.processes.get_mut(&node)) {
            leader.post_event(event, &mut self.cx);
        }
    }

    /// Makes a store lead a region, and waits until placement knows.
    pub(super) fn lead(&mut self, group: RegionId, to: NodeId) -> Outcome {
        let transfer = |it: &mut World| {
            if it.leader_of(group) != Some(to) {
                it.post_to_leader(group, RaftEvent::TransferLeader { group, to });
            }
        };
        self.repeat(&format!("{to} leads {group}"), transfer, |it| {
            let is_reported = |leader: &Leader| {
                leader.tree().get(group).and_then(|it| it.reported_leader()) == Some(to.into())
            };
            it.leader_of(group) == Some(to) && it.placement_sees(is_reported)
        })
    }

    /// Splits the first region in the middle of the keys, and lets s1 lead both halves. Returns the
    /// region that keeps its id, and the new one.
    pub(super) fn split(&mut self) -> Outcome<(RegionId, RegionId)> {
        let parent = self.region_of(0)?;
        self.request(&PdRequest::Split(self.key(2)), World::has_split)?;
        let child = self.split_off(parent)?;
        self.lead(parent, S1)?;
        self.lead(child, S1)?;
        self.until("the split has ended", |it| !it.has_operator(parent))?;
        Ok((parent, child))
    }

    pub(super) fn has_split(&self) -> bool {
        let region = |number| self.cx.checks.region_of(&self.key(number)).map(|it| it.id);
        region(0).zip(region(2)).is_some_and(|(left, right)| left != right)
    }

    /// Returns the other half of a region that was split.
    pub(super) fn split_off(&self, parent: RegionId) -> Outcome<RegionId> {
        self.region_of(if self.region_of(0)? == parent { 2 } else { 0 })
    }

    /// Merges a region into its only neighbour.
    pub(super) fn merge(&mut self, source: RegionId) -> Outcome {
        self.request(&PdRequest::Merge(source), |it| it.cx.checks.is_merged_away(source))
    }

    /// Starts an operator that adds a permanent learner.
    pub(super) fn begin_learner(&mut self, region: RegionId, on: NodeId) -> Outcome {
        let request = ChangeReplicaRequest {
            region_id: region.0,
            add_store_id: on.0,
            remove_store_id: 0,
            analytics: true,
        };
        self.request(&PdRequest::Replica(request), |it| {
            it.placement_sees(|leader| {
                leader.lifecycles().of(region).iter().any(|it| it.node == on)
            })
        })
    }

    /// Adds a permanent learner, and waits until it has caught up.
    pub(super) fn sync_learner(&mut self, region: RegionId, on: NodeId) -> Outcome {
        self.begin_learner(region, on)?;
        self.until("the learner has caught up", |it| {
            it.replica(region, on).is_some_and(|it| it.region().is_some())
                && !it.has_operator(region)
        })
    }

    /// Moves or removes a replica, until the region no longer lists `from`.
    pub(super) fn remove_replica(
        &mut self,
        region: RegionId,
        from: NodeId,
        replacement: Option<NodeId>,
    ) -> Outcome {
        let request = replica_change(region, from, replacement);
        self.request(&request, |it| it.role(region, from).is_none())
    }

    /// Cancels a region's operator.
    pub(super) fn cancel_operator(&mut self, region: RegionId) -> Outcome {
        let running = |it: &World| Some(it.placement_leader_state()?.operators().of(region)?.id);
        let Some(id) = running(self) else {
            return self.violate(format!("the script found no operator of {region} to cancel"));
        };
        self.request(&PdRequest::CancelOperator(id), |it| {
            let is_saved = it.placement_state().is_none_or(|it| it.operators().contains_key(&id));
            running(it) != Some(id) && !is_saved
        })
    }

    /// Starts the removal of a store.
    pub(super) fn decommission(&mut self, node: NodeId) -> Outcome {
        let request = PdRequest::RemoveStore(remove_store_request(StoreId::from(node)));
        self.request(&request, |it| {
            it.store_state(node).is_some_and(|state| state != PersistedStoreState::Active)
        })
    }
}

/// Faults.
impl World {
    /// Cuts a process's power until it is restarted.
    pub(super) fn stop(&mut self, node: NodeId) {
        self.kill(node, UNTIL_RESTARTED);
    }

    /// Starts a process, after cutting its power if it runs.
    pub(super) fn restart(&mut self, node: NodeId) -> Outcome {
        self.stop(node);
        self.cx.schedule_after(MS, SimEvent::Start(node));
        self.until(&format!("{node} runs"), |it| it.processes[&node].up.is_some())
    }

    /// Restarts placement's only member, which then knows only what it has persisted.
    pub(super) fn fail_over_placement(&mut self) -> Outcome {
        self.restart(self.cx.members[0])?;
        self.until("placement has a leader", |it| {
            it.leader_of(GROUP).is_some() && it.placement_leader_state().is_some()
        })
    }

    pub(super) fn hold_packets(&mut self, selects: impl Fn(&Packet) -> bool + 'static) -> GateId {
        self.hold(move |_, event| matches!(event, SimEvent::Packet(packet) if selects(packet)))
    }

    /// Holds Raft messages of a group, selected by sender, receiver and content.
    pub(super) fn hold_messages(
        &mut self,
        group: RegionId,
        selects: impl Fn(NodeId, NodeId, &Envelope) -> bool + 'static,
    ) -> GateId {
        self.hold_packets(move |Packet { from, to, body, .. }| {
            matches!(body, Body::Frame(messages)
                if messages.iter().any(|it| it.group == group.0 && selects(*from, *to, it)))
        })
    }

    /// Holds all Raft messages of a region to one store. Its links and other regions work.
    pub(super) fn starve(&mut self, region: RegionId, node: NodeId) -> GateId {
        self.hold_messages(region, move |_, to, _| to == node)
    }

    /// Holds the messages from placement that contain a selected step.
    pub(super) fn hold_orders(&mut self, selects: fn(&Step) -> bool) -> GateId {
        self.hold_packets(move |packet| {
            matches!(&packet.body, Body::PdResponse { reply: PdReply::Orders(it), .. }
                if it.orders.iter().filter_map(|order| order.step.as_ref()).any(selects))
        })
    }

    /// Holds placement's orders to destroy a replica.
    pub(super) fn hold_destroy_orders(&mut self) -> GateId {
        self.hold_orders(|step| matches!(step, Step::DestroyPeer(_)))
    }

    /// Holds reports to placement, selected by sender and content.
    pub(super) fn hold_reports(
        &mut self,
        selects: impl Fn(NodeId, &StoreReport) -> bool + 'static,
    ) -> GateId {
        self.hold_packets(move |packet| {
            matches!(&packet.body, Body::PdRequest { request, .. }
                if matches!(&**request, PdRequest::Report(report, _) if selects(packet.from, report)))
        })
    }

    /// Runs until a gate holds an event.
    pub(super) fn until_held(&mut self, what: &str, gate: GateId) -> Outcome {
        self.until(what, |it| !it.held(gate).is_empty())
    }
}

/// Builds a request to remove a replica, or to move it to `replacement`.
pub(super) fn replica_change(
    region: RegionId,
    from: NodeId,
    replacement: Option<NodeId>,
) -> PdRequest {
    PdRequest::Replica(ChangeReplicaRequest {
        region_id: region.0,
        add_store_id: replacement.map_or(0, |node| node.0),
        remove_store_id: from.0,
        analytics: false,
    })
}

/// Returns whether a Raft message carries a membership change.
pub(super) fn changes_members(message: &Envelope) -> bool {
    message.entries.iter().any(|entry| entry.kind != EntryType::EntryNormal as u32)
}
