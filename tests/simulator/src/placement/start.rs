//! Starts a simulated placement member from its disk and the run's settings.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use quorate_consensus::api::NewGroup;
use quorate_consensus::view::GroupView;
use quorate_engine::{EngineError, MemoryEngine};
use quorate_placement::core::driver::applied::{AppliedStatus, GROUP};
use quorate_placement::core::driver::startup::MemberOrigin;
use quorate_placement::core::driver::{
    DriverOptions, LocalMember, MembershipStatus, PlacementDriver,
};
use quorate_placement::core::replicated::command;
use quorate_placement::core::replicated::state::ClusterState;
use quorate_proto::{NodeId, PeerId, Role};

use super::{MemberRole, address, data_id, initial_members, member_address};
use crate::clock::WALL_MS;
use crate::cx::SimContext;
use crate::mutant::Mutant;
use crate::random::StreamId;

impl MemberRole {
    pub(crate) fn start(
        id: NodeId,
        run_number: u64,
        disk: &MemoryEngine,
        cx: &mut SimContext,
    ) -> Result<(Self, Vec<NewGroup>), EngineError> {
        let member_info = |node: &NodeId| command::PlacementMember {
            id: *node,
            name: format!("n{}", node.0),
            address: address(*node, data_id(*node, cx)),
            role: Role::Voter,
        };
        let (me, data_id) = (member_info(&id), data_id(id, cx));
        let found = AppliedStatus::load(disk)?;
        // Only members that joined after bootstrap have a nonzero data directory id.
        let origin = match (data_id, run_number) {
            _ if cx.moves.contains_key(&id) => MemberOrigin::JoinedBefore,
            (0, _) => MemberOrigin::Initial,
            (_, 1) => MemberOrigin::JustJoined,
            (_, _) => MemberOrigin::JoinedBefore,
        };
        let known_members: Vec<command::PlacementMember> = match data_id {
            0 => initial_members(cx.settings.members)
                .iter()
                .map(|member| member_info(&member.node))
                .collect(),
            _ => cx.members.iter().filter(|node| **node != id).map(member_info).collect(),
        };
        let (applied, state) = found.unwrap_or_else(|| match data_id {
            0 => (AppliedStatus::bootstrapped(known_members.clone()), ClusterState::default()),
            _ => (AppliedStatus::empty(), ClusterState::default()),
        });
        let view = GroupView::new(GROUP, PeerId(id.0));
        let options = DriverOptions {
            cluster_id: 7,
            initial_stores: cx.settings.stores as u32,
            replicas: cx.settings.replicas,
            version: cx.settings.first_version(),
            // Scripts have the default of `save_interval_ms`.
            save_interval: Duration::from_secs(if cx.settings.script.is_some() { 2 } else { 1 }),
        };
        let local = LocalMember {
            own_store: None,
            known_address: me.address.clone(),
            claimed_addresses: cx.moves.get(&id).cloned().unwrap_or_default(),
            me: command::PlacementMember { address: member_address(id, cx), ..me },
            fingerprint: 1,
            data_id,
            seeds: cx.members.iter().filter_map(|member| cx.moved_to(*member)).collect(),
            initial_members: known_members,
            view: Arc::clone(&view),
            options,
        };
        let (mut group, membership_status) =
            (applied.group(&local), applied.membership(id, origin));
        let members = &mut group.members;
        if membership_status.is_none() {
            if !cx.checks.lifecycle.is_retired(id) {
                cx.checks
                    .fail(|| format!("{id} is missing from its own configuration: {members:?}"));
            }
            cx.pending_stops.push(id);
        }
        if cx.has_mutant(Mutant::LearnersCountedAsVoters) {
            for member in members.iter_mut().filter(|member| member.role == Role::Learner) {
                member.role = Role::Voter;
            }
        }
        cx.checks.check_placement_voters(id, members);
        let membership_status = membership_status.unwrap_or(MembershipStatus::NoCheckNeeded);
        let is_removed = cx.pending_stops.contains(&id);
        let (deferred, groups) = match membership_status {
            _ if is_removed => (None, Vec::new()),
            MembershipStatus::Unchecked => (Some(Box::new(group)), Vec::new()),
            MembershipStatus::ConfirmedByVoters
            | MembershipStatus::NoCheckNeeded
            | MembershipStatus::Confirmed(_) => (None, vec![group]),
        };
        let role = Self {
            engine: disk.clone(),
            state,
            applied,
            view,
            driver: PlacementDriver::new(Arc::new(local), membership_status),
            waiting: BTreeMap::new(),
            pending: BTreeMap::new(),
            last_number: 0,
            // Wall clocks differ by seconds between machines, and jump on restart.
            wall_offset: WALL_MS + cx.random_in(StreamId::Services(id), (0, 10_000)),
            deferred_group: deferred,
            ever_reported_empty: BTreeSet::new(),
            replaced_voters: BTreeSet::new(),
        };
        Ok((role, groups))
    }
}
