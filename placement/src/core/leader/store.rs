//! Validates requests to add, remove and replace stores, and decides when a removal is complete:
//! the store has no replicas and can receive none, and its node has no placement member.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use quorate_consensus::time::Instant;
use quorate_proto::text::plural;
use quorate_proto::{NodeId, Peer, RegionId, Role, StoreId};
use quorate_wire::reason;
use quorate_wire::version::Feature;
use thiserror::Error;

use super::availability::{has_majority, quorum_advice};
use super::{Leader, PLACEMENT_GROUP};
use crate::core::changes::lifecycle::{MemberIntent, MemberRecord, MemberState};
use crate::core::changes::operators::OperatorError;
use crate::core::cluster::rule::RuleRole;
use crate::core::cluster::stores::{PersistedStoreState, StoreInfo, StoreState};
use crate::core::cluster::tree::RegionStatus;
use crate::core::replicated::command::{Command, JoinRefusal, StoreJoinRequest};
use crate::core::replicated::state::ClusterState;
use crate::core::scheduling::filter::{FilterReason, describe_filtered, filter_store};
use crate::core::scheduling::replacement;
use crate::core::scheduling::view::ClusterView;

/// A store counts as leaving for this long after its removal is approved, regardless of the
/// replicated state, because the command may not be applied yet.
const REMOVAL_APPROVAL_TTL: Duration = Duration::from_secs(10);

/// The reason why removing a store, or cancelling its removal, is refused.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[allow(missing_docs, reason = "the error messages document the variants")]
pub enum RemoveRefusal {
    #[error("{0} is not known to this cluster; `quorate store list` shows the known stores")]
    Unknown(StoreId),
    #[error("{0} was already removed")]
    Left(StoreId),
    #[error("{0} is not leaving: there is nothing to cancel")]
    NotLeaving(StoreId),
    #[error(
        "{store} cannot leave: {region} has {voters} voters, and no other store is up that could \
         take the one on {store}; add a store first, or lower `replicas`"
    )]
    TooFewStores { store: StoreId, region: RegionId, voters: usize },
    #[error(
        "{store} cannot leave: only {remaining} of the {needed} nodes that placement needs would \
         remain, so the cluster would survive fewer failures; add a node first, or accept that \
         with `quorate settings set replicas={}`",
        (.remaining - 1) | 1
    )]
    TooFewNodes { store: StoreId, remaining: usize, needed: usize },
    #[error("{0} cannot leave: no other node could run placement; add a node first")]
    LastNode(StoreId),
    #[error(
        "{store} cannot leave: no other store can host its voter of {region} under the placement \
         rules `{rules}`: {why}; add a store that matches the rules, or change them"
    )]
    NoEligibleStore { store: StoreId, region: RegionId, rules: String, why: String },
    #[error(
        "{store} cannot leave: the voter of {region} on {other}, which is leaving or down, would \
         have no other store to move to; add a store first"
    )]
    NeededAsTarget { store: StoreId, other: StoreId, region: RegionId },
    #[error(
        "{store} cannot leave: {region} has no live majority, so its replicas cannot be changed: \
         {advice}"
    )]
    NoMajority { store: StoreId, region: RegionId, advice: &'static str },
    #[error(
        "{0} is alive: stop it first, or remove it without `--dead` so it serves while draining"
    )]
    Alive(StoreId),
    #[error("{0} is not up, or is the store being replaced: name a store that is up")]
    NotUp(StoreId),
    #[error(
        "{}; until then `quorate store remove --dead` leaves the choice to placement",
        reason::version_too_low("choosing a replacement store needs", Feature::OperatorOutcomes)
    )]
    ReplaceUnsupported,
    #[error(transparent)]
    Operator(#[from] OperatorError),
}

/// The result of approving a store replacement.
#[derive(Clone, Debug, PartialEq)]
pub struct Replacement {
    /// The command to replicate.
    pub command: Command,
    /// Number of replicas that must move.
    pub replicas: u64,
    /// Regions whose voter cannot move to the replacement store, with the reason.
    pub ineligible_regions: Vec<(RegionId, FilterReason)>,
}

impl Leader {
    /// Checks that a joining store may use its address.
    ///
    /// # Errors
    /// If a live store has the address, or the joining store is itself alive at another address.
    /// The latter means that its data directory was copied, and two processes would vote as one.
    pub fn may_use_address(
        &self,
        state: &ClusterState,
        joining: &StoreJoinRequest,
        now: Instant,
    ) -> Result<(), JoinRefusal> {
        let own = state.store_of(joining);
        if let Some(store) = own
            && store.incarnation != joining.incarnation
            && store.address != joining.address
            && self.stores.is_alive(store.id, now)
        {
            let (store, address) = (store.id, store.address.clone());
            return Err(JoinRefusal::IdInUse { store, address });
        }
        let own = own.map(|store| store.id);
        let holder = state.stores().values().find(|store| {
            store.address == joining.address
                && Some(store.id) != own
                && self.stores.is_alive(store.id, now)
        });
        match holder {
            Some(store) => {
                Err(JoinRefusal::AddressInUse { store: store.id, address: joining.address.clone() })
            }
            None => Ok(()),
        }
    }

    /// Approves or cancels the removal of a store. Returns the command to replicate and the number
    /// of replicas that must move. The store counts as leaving as soon as its removal is approved.
    ///
    /// # Errors
    /// If the removal could never finish, or `dead` is set but the store is alive.
    pub fn remove_store(
        &mut self,
        state: &ClusterState,
        id: StoreId,
        cancel: bool,
        dead: bool,
        now: Instant,
    ) -> Result<(Command, u64), RemoveRefusal> {
        if !Self::supports_plans(state) {
            return Err(OperatorError::ReplicaChangesUnsupported.into());
        }
        let store = state.stores().get(&id).ok_or(RemoveRefusal::Unknown(id))?;
        let change_state = |persisted_state| Command::ChangeStore { store: id, persisted_state };
        let replicas = self.tree.hosted_by(id).count() as u64;
        match (store.persisted_state, cancel) {
            (PersistedStoreState::Left, _) => return Err(RemoveRefusal::Left(id)),
            (PersistedStoreState::Leaving { .. }, true) => {
                self.approved_removals.remove(&id);
                return Ok((change_state(PersistedStoreState::Active), replicas));
            }
            (PersistedStoreState::Joining | PersistedStoreState::Active, true) => {
                return Err(RemoveRefusal::NotLeaving(id));
            }
            (
                PersistedStoreState::Joining
                | PersistedStoreState::Active
                | PersistedStoreState::Leaving { .. },
                false,
            ) => {}
        }
        // A repeated removal request keeps the replacement store that was named earlier.
        let to = match store.persisted_state {
            PersistedStoreState::Leaving { to, .. } => to,
            PersistedStoreState::Joining
            | PersistedStoreState::Active
            | PersistedStoreState::Left => None,
        };
        if dead && self.stores.is_alive(id, now) {
            return Err(RemoveRefusal::Alive(id));
        }
        self.check_majorities(state, id, dead, now)?;
        self.approved_removals.retain(|_, at| now.since(*at) < REMOVAL_APPROVAL_TTL);
        self.check_node_removal(state, id, dead, now)?;
        let (mut others, mut departing) = (BTreeSet::new(), BTreeSet::new());
        for other in state.stores().values().filter(|other| other.id != id) {
            let store_state = match self.approved_removals.contains_key(&other.id) {
                true => StoreState::Leaving,
                false => self.stores.state(other, now),
            };
            match store_state {
                StoreState::Up | StoreState::Joining | StoreState::Suspect => {
                    others.insert(other.id)
                }
                StoreState::Down | StoreState::Leaving => departing.insert(other.id),
                StoreState::Left => false,
            };
        }
        let view = self.view(state, now);
        self.check_targets(&view, id, &others)?;
        // Replicas on other leaving or down stores need a target too, and this store may be their
        // only one. A dead store cannot be a target, so the check does not apply to it.
        if !dead {
            let with_this_store: BTreeSet<StoreId> = others.iter().copied().chain([id]).collect();
            for other in departing {
                let Err(
                    RemoveRefusal::TooFewStores { region, .. }
                    | RemoveRefusal::NoEligibleStore { region, .. },
                ) = self.check_targets(&view, other, &others)
                else {
                    continue;
                };
                if self.check_targets(&view, other, &with_this_store).is_ok() {
                    return Err(RemoveRefusal::NeededAsTarget { store: id, other, region });
                }
            }
        }
        self.approved_removals.insert(id, now);
        Ok((change_state(PersistedStoreState::Leaving { dead, to }), replicas))
    }

    /// Refuses the removal if one of the store's regions has no live majority. Declaring a store
    /// dead is irreversible, so with `dead`, unresponsive stores count as unavailable even before
    /// they are marked suspect.
    fn check_majorities(
        &self,
        state: &ClusterState,
        store: StoreId,
        dead: bool,
        now: Instant,
    ) -> Result<(), RemoveRefusal> {
        let is_live = |peer: &Peer| {
            state.stores().get(&peer.store).is_some_and(|it| self.stores.is_serving(it, now))
                && !(dead && (peer.store == store || self.is_silent(peer.store, now)))
        };
        match self.tree.hosted_by(store).find(|info| !has_majority(info, is_live)) {
            Some(info) => {
                let advice = quorum_advice(self.live_stores(state, now).has_running_majority(info));
                Err(RemoveRefusal::NoMajority { store, region: info.region.id, advice })
            }
            None => Ok(()),
        }
    }

    /// Checks that all voters on `from` could eventually move to `others`.
    fn check_targets(
        &self,
        view: &ClusterView,
        from: StoreId,
        others: &BTreeSet<StoreId>,
    ) -> Result<(), RemoveRefusal> {
        for info in self.tree.hosted_by(from) {
            // Use the roles as they will be after any joint change completes.
            let will_vote = |peer: &Peer| match peer.role {
                Role::Voter | Role::IncomingVoter => true,
                Role::Learner | Role::DemotingVoter => false,
            };
            let votes_on = |store| info.region.peer_on(store).is_some_and(will_vote);
            let voters = info.region.peers.iter().filter(|peer| will_vote(peer)).count();
            let is_needed = voters <= self.target_voters(info);
            if !votes_on(from) || !is_needed {
                continue;
            }
            let has_store_without_voter = others.iter().any(|other| !votes_on(*other));
            if !has_store_without_voter || others.len() < voters {
                let region = info.region.id;
                return Err(RemoveRefusal::TooFewStores { store: from, region, voters });
            }
            self.check_target(view, info, from, others)?;
        }
        Ok(())
    }

    /// Replaces a dead store: like [`Leader::remove_store`], but moves its voters to `with`. Also
    /// reports the regions for which that is currently expected to fail, and why.
    ///
    /// # Errors
    /// If the removal could never finish, the store is alive, or `with` is not up.
    pub fn replace_store(
        &mut self,
        state: &ClusterState,
        id: StoreId,
        with: StoreId,
        now: Instant,
    ) -> Result<Replacement, RemoveRefusal> {
        let other = state.stores().get(&with).ok_or(RemoveRefusal::Unknown(with))?;
        if with == id || self.stores.state(other, now) != StoreState::Up {
            return Err(RemoveRefusal::NotUp(with));
        }
        if !state.supports_outcomes() {
            return Err(RemoveRefusal::ReplaceUnsupported);
        }
        let (_, replicas) = self.remove_store(state, id, false, true, now)?;
        let persisted_state = PersistedStoreState::Leaving { dead: true, to: Some(with) };
        let command = Command::ChangeStore { store: id, persisted_state };
        let mut view = self.view(state, now);
        let mut elsewhere = Vec::new();
        for info in self.tree.hosted_by(id) {
            let is_voter_on_store = |peer: &Peer| peer.store == id && peer.role == Role::Voter;
            if !info.region.peers.iter().any(is_voter_on_store) {
                continue;
            }
            match replacement::requested_target_blocker(&view, info, id, with) {
                Some(why) => elsewhere.push((info.region.id, why)),
                // This replica reduces the space available for the next one.
                None => {
                    if let Some(store_view) = view.stores.get_mut(&with) {
                        let left =
                            store_view.stats.available_bytes.saturating_sub(info.stats.bytes);
                        store_view.stats.available_bytes = left;
                    }
                }
            }
        }
        Ok(Replacement { command, replicas, ineligible_regions: elsewhere })
    }

    /// Checks that the voter on `from` could eventually move to one of `others`, after running
    /// changes finish. Transient filters are ignored.
    fn check_target(
        &self,
        view: &ClusterView,
        info: &RegionStatus,
        from: StoreId,
        others: &BTreeSet<StoreId>,
    ) -> Result<(), RemoveRefusal> {
        let records = self.lifecycles.of(info.region.id);
        let is_permanent_learner = |peer: &Peer| {
            let node = NodeId::from(peer.store);
            records.iter().any(|record| record.node == node && record.intent == MemberIntent::Learn)
        };
        // A learner that will be promoted or removed does not rule out its store as a target.
        let mut after_changes = info.clone();
        after_changes.region.peers.retain(|peer| match peer.role {
            Role::Voter | Role::IncomingVoter => true,
            Role::Learner => is_permanent_learner(peer),
            Role::DemotingVoter => false,
        });
        let role = RuleRole::Voters;
        let mut filtered = Vec::new();
        for store in others {
            let Some(store_view) = view.stores.get(store) else { continue };
            match filter_store(view, &after_changes, store_view, role, Some(from))
                .filter(FilterReason::is_permanent)
            {
                None => return Ok(()),
                Some(why) => filtered.push((*store, why)),
            }
        }
        let rules = view.rules_of(info).iter().map(ToString::to_string).collect::<Vec<_>>();
        let (rules, why) = (rules.join("; "), describe_filtered(&filtered));
        Err(RemoveRefusal::NoEligibleStore { store: from, region: info.region.id, rules, why })
    }

    /// Returns the commands that mark fully drained leaving stores as removed.
    pub(super) fn complete_store_removals(
        &mut self,
        state: &ClusterState,
        now: Instant,
    ) -> Vec<Command> {
        let is_leaving = |store: &&Arc<StoreInfo>| {
            matches!(store.persisted_state, PersistedStoreState::Leaving { .. })
        };
        let mut commands = Vec::new();
        for store in state.stores().values().filter(is_leaving) {
            if self.remaining_replica(state, store.id, now).is_some() {
                // Require a fresh report: earlier ones predate the removal of the last replica.
                self.stores.mark_outdated(store.id, now);
            } else if self.why_not_known_empty(store, now).is_none()
                && state.seat_of(store.id).is_none()
            {
                commands.push(Command::ChangeStore {
                    store: store.id,
                    persisted_state: PersistedStoreState::Left,
                });
            }
        }
        commands
    }

    /// Returns why a leaving store's removal is not complete. Returns `None` if the store is not
    /// leaving or is about to be marked as removed.
    pub fn removal_blocker(
        &self,
        state: &ClusterState,
        store: &StoreInfo,
        now: Instant,
    ) -> Option<String> {
        match store.persisted_state {
            PersistedStoreState::Leaving { .. } => self
                .remaining_replica(state, store.id, now)
                .or_else(|| self.remaining_seat(state, store.id))
                .or_else(|| self.why_not_known_empty(store, now)),
            PersistedStoreState::Joining
            | PersistedStoreState::Active
            | PersistedStoreState::Left => None,
        }
    }

    /// Describes a replica that the store has or may still receive, as far as placement knows.
    fn remaining_replica(
        &self,
        state: &ClusterState,
        store: StoreId,
        now: Instant,
    ) -> Option<String> {
        if let Some(info) = self.tree.hosted_by(store).next() {
            return Some(format!("it still has replicas of regions such as {}", info.region.id));
        }
        if let Some(operator) = self.operators.iter().find(|it| it.goal.involves(store)) {
            return Some(format!("operator {} of {} is running", operator.id, operator.region));
        }
        // The unreported half of a split has replicas on the same stores as its parent.
        if !self.tree.is_complete() {
            return Some("a region has not reported yet, and may have a replica there".to_owned());
        }
        // A region leader may have been ordered to add a replica that no report shows yet.
        let mut records = self.lifecycles.iter();
        records.find_map(|(region, record)| {
            if region == PLACEMENT_GROUP || StoreId::from(record.node) != store {
                return None;
            }
            match (record.state, record.intent) {
                (MemberState::Removed, _) => {
                    self.addition_may_still_apply(state, region, record, now).then(|| {
                        format!(
                            "adding a replica of {region} there was rolled back, but the region's \
                         leader may already have proposed the addition; waiting until it is \
                         applied or the region has had a quorum for lifecycle.join_ms"
                        )
                    })
                }
                (_, MemberIntent::Vote { .. } | MemberIntent::Learn) => {
                    Some(format!("a replica of {region} is being added there"))
                }
                // A new placement leader may have stale region metadata that lacks this replica.
                (_, MemberIntent::Leave { .. }) => {
                    Some(format!("the replica of {region} there has not been removed yet"))
                }
            }
        })
    }

    /// Returns why a store may still hold data even though placement knows of no replica on it.
    fn why_not_known_empty(&self, store: &StoreInfo, now: Instant) -> Option<String> {
        let dead = matches!(store.persisted_state, PersistedStoreState::Leaving { dead: true, .. });
        if dead || self.stores.is_lost(store, now) {
            return None;
        }
        // A live store must itself confirm that it is empty.
        let contact = self.stores.last(store.id);
        match contact.filter(|contact| contact.has_full_report && contact.is_current()) {
            Some(contact) if contact.stats.regions == 0 => None,
            Some(contact) => Some(format!(
                "it still has {} that no region lists",
                plural(contact.stats.regions, "replica")
            )),
            None => Some("it has not yet reported that it is empty".to_owned()),
        }
    }

    /// Returns whether a rolled-back replica addition may still take effect, because the command to
    /// the region's leader was already sent.
    ///
    /// That is ruled out once the region has had a leader and a quorum for `join_ms` (the timeout
    /// for adding a replica), and its leader has reported since. Without a quorum, the change can
    /// stay in the region's log indefinitely. A new placement leader counts only time in its own
    /// term, because placement's clock can jump forward at a failover.
    fn addition_may_still_apply(
        &self,
        state: &ClusterState,
        region: RegionId,
        record: &MemberRecord,
        now: Instant,
    ) -> bool {
        // The addition has applied already (a configuration listed the replica), or it was never
        // ordered (the replica has no peer id).
        if record.first_conf_ver != 0 || record.peer.0 == 0 {
            return false;
        }
        let Some(info) = self.tree.get(region) else { return true };
        let leader = info.leader.filter(|_| info.leader_reported);
        let Some(contact) = leader.and_then(|leader| self.stores.last(leader.store)) else {
            return true;
        };
        let last_unavailable_ms =
            self.health.changes.last_unavailable_ms(region).unwrap_or_default();
        let from_ms = record.since_ms.max(self.started.1).max(last_unavailable_ms);
        let available_for = Duration::from_millis(self.time_ms(now).saturating_sub(from_ms));
        let join_timeout = Duration::from_millis(state.settings().limits().join_ms);
        available_for.saturating_sub(join_timeout) <= now.since(contact.at)
    }
}
