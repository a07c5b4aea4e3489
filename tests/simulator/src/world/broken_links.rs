//! Checks progress while a [`LinkFault`] lasts: no operation waits longer than a failover, and the
//! administrative change that the fault interrupts is completed.

use bytes::Bytes;
use quorate_placement::core::replicated::settings::{PAUSED, REPLICAS};
use quorate_proto::wire::placement::{ChangeReplicaRequest, TransferLeaderRequest};
use quorate_proto::{NodeId, Region, RegionId, Role, memcomparable};

use super::World;
use crate::event_queue::MS;
use crate::link_fault::{Change, Endpoint, LinkFault, Loss};
use crate::messages::PdRequest;
use crate::transactor::probes::{PROBED_REGIONS, Waiting};
use crate::transactor::{FIRST_TXN_CLIENT, TxnClientDriver};

/// The documented limit of the outage that a broken link causes.
const OUTAGE_LIMIT: u64 = 5_000 * MS;
/// How long a merge may keep a region frozen after the loss of a store.
const FROZEN_LIMIT: u64 = 2_000 * MS;
/// The time for a whole change, which may have several steps that each wait for a new leader.
const CHANGE_LIMIT: u64 = 15_000 * MS;
/// How long the fault lasts at least. An outage may begin a second after the fault does.
const MIN_DURATION: u64 = OUTAGE_LIMIT + 2_000 * MS;
/// The time after the start of a cluster at which all its links are steady.
const WARM_UP: u64 = 7_000 * MS;
/// The interval at which a change is requested again, in case it was refused or rolled back.
const RETRY_INTERVAL: u64 = 500 * MS;
const POLL_INTERVAL: u64 = 50 * MS;

/// A request to placement, and the condition that holds once it has been carried out.
type Goal = (PdRequest, Box<dyn Fn(&World) -> bool>);

impl World {
    /// Runs the whole scenario. Returns `None` if the run has failed.
    pub(super) fn check_link_fault(&mut self, fault: &LinkFault) -> Option<()> {
        let waiting = Waiting::default();
        self.prepare_cluster(fault.change, &waiting)?;
        let seed = self.draw((0, u32::MAX.into()));
        let mut probes = TxnClientDriver::new(1, seed, &self.cx.settings, None);
        probes.start_probes(&waiting, &mut self.cx);
        self.txn_clients = vec![probes];
        self.run_for(RETRY_INTERVAL);

        let near = self.node_at(fault.near);
        let far: Vec<NodeId> = fault.far.iter().map(|end| self.node_at(*end)).collect();
        let goal = self.goal_of(fault.change);
        self.ask_placement(&goal.0);
        let usual_duration = match fault.change {
            Change::Split | Change::Merge | Change::MemberReplacement => 100 * MS,
            // Either the snapshot, or the whole change.
            Change::Move | Change::Promotion => self.one_of(&[500 * MS, 3_000 * MS]),
        };
        let delay = self.draw((0, usual_duration));
        self.run_for(delay);
        if !goal.1(self) {
            self.cx.count_client_event("interrupted changes");
        }
        far.iter().for_each(|far| self.break_link(near, *far, fault.loss));
        let end = self.cx.now() + MIN_DURATION;
        if fault.is_lost_store() {
            self.watch_probes(self.cx.now() + FROZEN_LIMIT, &waiting)?;
            self.check_none_frozen();
        } else {
            self.pursue(&goal, &waiting)?;
        }
        self.watch_probes(end, &waiting)?;
        if let (Change::Split, Endpoint::Store(_), [Endpoint::Store(_)]) =
            (fault.change, fault.near, &fault.far[..])
        {
            self.check_leaders_avoid([near, far[0]]);
        }

        self.heal();
        self.txn_clients[0].stop();
        self.check_progress().then(|| self.read_all_keys())
    }

    /// Creates the probed regions, and spreads their leaders.
    fn prepare_cluster(&mut self, change: Change, waiting: &Waiting) -> Option<()> {
        if change == Change::MemberReplacement {
            self.add_a_member(0);
        }
        // Replicas move only on request. Leaders are still balanced.
        let pause = PdRequest::ChangeSetting(PAUSED, "balance-region".to_owned());
        let is_paused = |it: &World| {
            it.placement_state().is_some_and(|state| !state.settings().schedule_paused().is_empty())
        };
        let goal: Goal = (pause, Box::new(is_paused));
        self.pursue(&goal, waiting)?;
        for number in 1..PROBED_REGIONS {
            self.pursue(&split_at(boundary(number, "")), waiting)?;
        }
        for number in 0..PROBED_REGIONS {
            let region = self.probed_region(number);
            let (id, to) = (region.id, region.peers[number as usize].store.into());
            let goal: Goal = (transfer(id, to), Box::new(move |it| it.leader_of(id) == Some(to)));
            self.pursue(&goal, waiting)?;
        }
        self.watch_probes(WARM_UP, waiting)
    }

    fn probed_region(&self, number: u64) -> Region {
        let region = self.cx.checks.region_of(&boundary(number, ""));
        Region::clone(&region.expect("regions should cover all keys"))
    }

    fn node_at(&self, end: Endpoint) -> NodeId {
        match end {
            Endpoint::Store(at) => self.store_nodes()[at],
            Endpoint::Member(at) => self.cx.members[at],
            Endpoint::Client => NodeId(FIRST_TXN_CLIENT + 1),
        }
    }

    fn goal_of(&mut self, change: Change) -> Goal {
        let number = self.draw((0, PROBED_REGIONS - 1));
        let region = self.probed_region(number);
        let id = region.id;
        let has_only_voters = |it: &Region| it.peers.iter().all(|peer| peer.role == Role::Voter);
        match change {
            Change::Split => split_at(boundary(number, "+")),
            Change::Merge => {
                (PdRequest::Merge(id), Box::new(move |it| it.cx.checks.newest_region(id).is_none()))
            }
            Change::Move => {
                let from = self.one_of(&region.peers).store;
                let request = ChangeReplicaRequest {
                    region_id: id.0,
                    add_store_id: self.spare_stores(&region)[0].0,
                    remove_store_id: from.0,
                    ..ChangeReplicaRequest::default()
                };
                let is_moved = move |it: &World| it.probed_region(number).peer_on(from).is_none();
                (PdRequest::Replica(request), Box::new(is_moved))
            }
            Change::Promotion => {
                let has_grown = move |it: &World| {
                    let region = it.probed_region(number);
                    region.peers.len() == 5 && has_only_voters(&region)
                };
                (PdRequest::ChangeSetting(REPLICAS, "5".to_owned()), Box::new(has_grown))
            }
            Change::MemberReplacement => {
                let member = self.one_of(&self.members_with_role(Role::Voter));
                let with = self.members_with_role(Role::Learner)[0];
                let votes = move |it: &World| it.members_with_role(Role::Voter).contains(&with);
                (PdRequest::ReplaceMember { member, with }, Box::new(votes))
            }
        }
    }

    fn break_link(&mut self, near: NodeId, far: NodeId, loss: Loss) {
        self.cx.note(format_args!("the link from {near} to {far} breaks: {loss:?}"));
        let net = &mut self.cx.net;
        match loss {
            Loss::Outbound => net.cut(near, far),
            Loss::Inbound => net.cut(far, near),
            Loss::Both => {
                net.cut(near, far);
                net.cut(far, near);
            }
            Loss::LargePackets => net.lose_large_packets(near, far),
        }
    }

    /// Repeats a request until it has been carried out.
    fn pursue(&mut self, (request, is_done): &Goal, waiting: &Waiting) -> Option<()> {
        let deadline = self.cx.now() + CHANGE_LIMIT;
        while !is_done(self) {
            if self.cx.now() > deadline {
                self.cx.checks.fail(|| format!("no progress: {request:?} was not completed"));
            }
            self.ask_placement(request);
            self.watch_probes(self.cx.now() + RETRY_INTERVAL, waiting)?;
        }
        Some(())
    }

    /// Runs until the time `end`, and fails if a probe waits too long.
    fn watch_probes(&mut self, end: u64, waiting: &Waiting) -> Option<()> {
        while self.cx.now() < end && self.cx.checks.violation.is_none() {
            let next = self.cx.now() + POLL_INTERVAL;
            self.wait(RETRY_INTERVAL, |it| it.cx.now() >= next);
            for (probe, since) in waiting.borrow().iter() {
                let outage = self.cx.now().saturating_sub(*since);
                self.longest_failover = outage.max(self.longest_failover);
                if outage > OUTAGE_LIMIT {
                    self.cx
                        .checks
                        .fail(|| format!("no progress: {probe:?} since {} ms", since / MS));
                }
            }
        }
        self.cx.checks.violation.is_none().then_some(())
    }

    /// Checks that every merge has been committed or rolled back.
    fn check_none_frozen(&mut self) {
        let regions: Vec<RegionId> = self.cx.checks.regions().map(|region| region.id).collect();
        for id in regions {
            if self.local_at_leader(id).is_some_and(|(_, local)| local.merging().is_some()) {
                self.cx.checks.fail(|| format!("{id} is still frozen for a merge"));
            }
        }
    }

    /// Checks that the ends of a broken link lead no region, even on request.
    fn check_leaders_avoid(&mut self, ends: [NodeId; 2]) {
        let regions: Vec<RegionId> = self.cx.checks.regions().map(|region| region.id).collect();
        regions.iter().for_each(|id| self.ask_placement(&transfer(*id, ends[0])));
        self.run_for(RETRY_INTERVAL);
        for id in regions {
            if let Some(leader) = self.leader_of(id).filter(|leader| ends.contains(leader)) {
                self.cx.checks.fail(|| format!("{leader} leads {id} despite its broken link"));
            }
        }
    }
}

/// Returns a boundary at the start of a probed region or, with a suffix, inside it.
fn boundary(region: u64, suffix: &str) -> Bytes {
    memcomparable::encode(format!("k{region:03}{suffix}").as_bytes()).into()
}

fn split_at(key: Bytes) -> Goal {
    let request = PdRequest::Split(key.clone());
    (request, Box::new(move |it| it.cx.checks.regions().any(|region| region.range.start == key)))
}

fn transfer(region: RegionId, to: NodeId) -> PdRequest {
    PdRequest::Transfer(TransferLeaderRequest { region_id: region.0, to_store: to.0 })
}
