//! Validates requests to add, remove and replace stores.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_advice as advice;
use quorate_consensus::time::Instant;
use quorate_proto::wire::placement::StoreOutlook;
use quorate_proto::wire::placement::store_outlook::Removal;
use quorate_proto::{Peer, RegionId, Role, StoreId};
use thiserror::Error;

use super::Membership;
use super::removal_targets::{Remaining, check_targets};
use crate::core::changes::operators::OperatorError;
use crate::core::cluster::stores::{Liveness, PersistedStoreState, StoreInfo, StoreState};
use crate::core::leader::facts::Facts;
use crate::core::leader::monitor::HealthMonitor;
use crate::core::leader::monitor::availability::quorum_advice;
use crate::core::leader::quorum::has_majority;
use crate::core::leader::running::RunningChanges;
use crate::core::replicated::command::{Command, JoinRefusal, StoreJoinRequest};
use crate::core::scheduling::filter::FilterReason;
use crate::core::scheduling::replacement;
use crate::core::scheduling::view::ClusterView;

/// A store counts as leaving for this long after its removal is approved, regardless of the
/// replicated state, because the command may not be applied yet.
const REMOVAL_APPROVAL_TTL: Duration = Duration::from_secs(10);
/// The time that a store gets to find a new placement leader before it may be declared dead.
const RECONNECT_GRACE: Duration = Duration::from_secs(5);
/// Maximum number of failed stores whose removal is tried out for one status.
const MAX_OUTLOOKS: usize = 8;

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
         take the one on {store}; add a store first{}",
        fewer_replicas(*.voters)
    )]
    TooFewStores { store: StoreId, region: RegionId, voters: usize },
    #[error(
        "{store} cannot leave: only {remaining} of the {needed} nodes that placement needs would \
         remain, so the cluster would survive fewer failures; add a node first, or, {advice}"
    )]
    TooFewNodes { store: StoreId, remaining: usize, needed: usize, advice: String },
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
    #[error(
        "{0} is alive: other stores hear it, although placement does not; repair its network, or \
         stop it first"
    )]
    CutOff(StoreId),
    #[error("placement has a new leader, which {0} may not have found yet; try again")]
    Unreported(StoreId),
    #[error("{0} is not up, or is the store being replaced: name a store that is up")]
    NotUp(StoreId),
    #[error(transparent)]
    Operator(#[from] OperatorError),
}

/// Advises to lower the number of voters, unless each region would be left with a single copy.
fn fewer_replicas(voters: usize) -> String {
    match voters {
        ..=3 => String::new(),
        _ => format!(", or {}", advice::lower_replicas((voters - 2) | 1)),
    }
}

/// The options of a request to remove a store.
#[derive(Clone, Copy, Debug, Default)]
pub struct RemovalOptions {
    /// Cancels the removal instead.
    pub cancel: bool,
    /// The store is permanently lost.
    pub dead: bool,
    /// Three nodes may become two.
    pub shrink: bool,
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

/// What the approval of a removal depends on.
#[derive(Clone, Copy)]
pub(crate) struct RemovalInputs<'a> {
    pub(crate) facts: &'a Facts<'a>,
    pub(crate) health: &'a HealthMonitor,
    pub(crate) changes: &'a RunningChanges,
    /// The view in which the store's replicas must find targets.
    pub(crate) view: &'a ClusterView,
}

/// Returns whether a store belongs to the cluster, but does not respond or serve.
pub(crate) fn has_failed(facts: &Facts<'_>, store: &StoreInfo) -> bool {
    store.persisted_state != PersistedStoreState::Left
        && (facts.stores.is_silent(store.id, facts.now)
            || !facts.stores.is_serving(store, facts.now))
}

impl Membership {
    /// Approves or cancels the removal of a store. Returns the command to replicate and the number
    /// of replicas that must move. The store counts as leaving as soon as its removal is approved.
    ///
    /// # Errors
    /// If the removal could never finish, or `dead` is set but the store is alive.
    pub(crate) fn approve_removal(
        &mut self,
        inputs: &RemovalInputs<'_>,
        id: StoreId,
        RemovalOptions { cancel, dead, shrink }: RemovalOptions,
    ) -> Result<(Command, u64), RemoveRefusal> {
        let facts = inputs.facts;
        let store = facts.state.stores().get(&id).ok_or(RemoveRefusal::Unknown(id))?;
        let change_state = |persisted_state| Command::ChangeStore { store: id, persisted_state };
        let replicas = facts.tree.hosted_by(id).count() as u64;
        match (store.persisted_state, cancel) {
            // Placement may have retired the store since the removal was advised.
            (PersistedStoreState::Left, false) if dead => {
                return Ok((change_state(PersistedStoreState::Left), 0));
            }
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
        let is_leaving = matches!(store.persisted_state, PersistedStoreState::Leaving { .. });
        self.check_removal(inputs, id, dead, shrink || is_leaving)?;
        self.approved_removals.retain(|_, at| facts.now.since(*at) < REMOVAL_APPROVAL_TTL);
        self.approved_removals.insert(id, facts.now);
        Ok((change_state(PersistedStoreState::Leaving { dead, to }), replicas))
    }

    /// Returns whether a store's removal was approved so recently that it may not be applied yet.
    pub(super) fn is_removal_approved(&self, store: StoreId, now: Instant) -> bool {
        self.approved_removals.get(&store).is_some_and(|at| now.since(*at) < REMOVAL_APPROVAL_TTL)
    }

    /// Says, for stores that do not respond, whether they could be removed as dead, so that the
    /// status advises only what would be accepted.
    pub(crate) fn outlooks(&self, inputs: &RemovalInputs<'_>) -> Vec<StoreOutlook> {
        let facts = inputs.facts;
        let outlook = |store: &StoreInfo| {
            let is_leaving = matches!(store.persisted_state, PersistedStoreState::Leaving { .. });
            let removal = match self.check_removal(inputs, store.id, true, is_leaving) {
                _ if store.persisted_state.is_gone() => Removal::Running,
                Ok(()) => Removal::Accepted,
                Err(
                    RemoveRefusal::TooFewStores { .. }
                    | RemoveRefusal::TooFewNodes { .. }
                    | RemoveRefusal::LastNode(_),
                ) => Removal::NeedsStore,
                Err(RemoveRefusal::NoEligibleStore { .. }) => Removal::NeedsEligibleStore,
                Err(_) => Removal::Blocked,
            };
            let repair_in = if is_leaving {
                Duration::ZERO
            } else {
                facts.stores.time_until_lost(store, facts.now)
            };
            StoreOutlook {
                store_id: store.id.0,
                removal: removal.into(),
                repair_in_ms: u64::try_from(repair_in.as_millis()).unwrap_or(u64::MAX),
                replicas: facts.tree.hosted_by(store.id).count() as u64,
            }
        };
        let stores = facts.state.stores().values().map(AsRef::as_ref);
        stores.filter(|store| has_failed(facts, store)).take(MAX_OUTLOOKS).map(outlook).collect()
    }

    /// Checks that a store's removal could finish. With `shrink`, three nodes may become two.
    fn check_removal(
        &self,
        inputs: &RemovalInputs<'_>,
        id: StoreId,
        dead: bool,
        shrink: bool,
    ) -> Result<(), RemoveRefusal> {
        let RemovalInputs { facts, health, changes, view } = *inputs;
        if dead {
            check_dead(facts, facts.state.stores().get(&id).ok_or(RemoveRefusal::Unknown(id))?)?;
        }
        check_majorities(facts, health, id, dead)?;
        let is_shrink = shrink && self.may_shrink(facts, id);
        if !is_shrink {
            self.check_node_removal(facts, id, dead)?;
        }
        let mut others = BTreeSet::new();
        let mut departing = BTreeSet::new();
        for other in facts.state.stores().values().filter(|other| other.id != id) {
            let store_state = if self.is_removal_approved(other.id, facts.now) {
                StoreState::Leaving
            } else {
                facts.stores.state(other, facts.now)
            };
            match store_state {
                StoreState::Up | StoreState::Joining | StoreState::Suspect => {
                    others.insert(other.id)
                }
                StoreState::Down | StoreState::Leaving => departing.insert(other.id),
                StoreState::Left => false,
            };
        }
        let is_lost = |id| {
            facts.state.stores().get(&id).is_some_and(|it| facts.stores.is_lost(it, facts.now))
        };
        let remaining = Remaining { stores: &others, is_shrink };
        check_targets(facts, changes, view, (id, dead || is_lost(id)), remaining)?;
        // Replicas on other leaving or down stores need a target too, and this store may be their
        // only one. A dead store cannot be a target, so the check does not apply to it.
        if !dead {
            let with_this_store: BTreeSet<StoreId> = others.iter().copied().chain([id]).collect();
            let with_this_store = Remaining { stores: &with_this_store, is_shrink: false };
            for other in departing {
                let Err(
                    RemoveRefusal::TooFewStores { region, .. }
                    | RemoveRefusal::NoEligibleStore { region, .. },
                ) = check_targets(facts, changes, view, (other, is_lost(other)), remaining)
                else {
                    continue;
                };
                if check_targets(facts, changes, view, (other, is_lost(other)), with_this_store)
                    .is_ok()
                {
                    return Err(RemoveRefusal::NeededAsTarget { store: id, other, region });
                }
            }
        }
        Ok(())
    }

    /// Replaces a dead store: like [`Self::approve_removal`], but moves its voters to `with`. Also
    /// reports the regions for which that is currently expected to fail, and why.
    ///
    /// # Errors
    /// If the removal could never finish, the store is alive, or `with` is not up.
    pub(crate) fn replace_store(
        &mut self,
        inputs: &RemovalInputs<'_>,
        id: StoreId,
        with: StoreId,
    ) -> Result<Replacement, RemoveRefusal> {
        let facts = inputs.facts;
        let other = facts.state.stores().get(&with).ok_or(RemoveRefusal::Unknown(with))?;
        if with == id || facts.stores.state(other, facts.now) != StoreState::Up {
            return Err(RemoveRefusal::NotUp(with));
        }
        let (_, replicas) = self.approve_removal(
            inputs,
            id,
            RemovalOptions { dead: true, ..RemovalOptions::default() },
        )?;
        let persisted_state = PersistedStoreState::Leaving { dead: true, to: Some(with) };
        let command = Command::ChangeStore { store: id, persisted_state };
        let mut view = inputs.view.clone();
        let mut elsewhere = Vec::new();
        for info in facts.tree.hosted_by(id) {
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
}

/// Checks that a joining store may use its address.
///
/// # Errors
/// If a live store has the address, or the joining store is itself alive at another address.
/// The latter means that its data directory was copied, and two processes would vote as one.
pub(crate) fn may_use_address(
    facts: &Facts<'_>,
    joining: &StoreJoinRequest,
) -> Result<(), JoinRefusal> {
    let own = facts.state.store_of(joining);
    if let Some(store) = own
        && store.incarnation != joining.incarnation
        && store.address != joining.address
        && facts.stores.is_alive(store.id, facts.now)
    {
        let address = store.address.clone();
        return Err(JoinRefusal::IdInUse { store: store.id, address });
    }
    let own = own.map(|store| store.id);
    let holder = facts.state.stores().values().find(|store| {
        store.address == joining.address
            && Some(store.id) != own
            && facts.stores.is_alive(store.id, facts.now)
    });
    match holder {
        Some(store) => {
            Err(JoinRefusal::AddressInUse { store: store.id, address: joining.address.clone() })
        }
        None => Ok(()),
    }
}

/// Checks that nothing shows a store to be running.
fn check_dead(facts: &Facts<'_>, store: &StoreInfo) -> Result<(), RemoveRefusal> {
    let id = store.id;
    // A process whose stream is still open may only be paused.
    if facts.stores.is_alive(id, facts.now) {
        return Err(RemoveRefusal::Alive(id));
    }
    match facts.stores.liveness(store, facts.now) {
        Liveness::Reporting => Err(RemoveRefusal::Alive(id)),
        Liveness::CutOff => Err(RemoveRefusal::CutOff(id)),
        Liveness::Unreported if facts.stores.silence(id, facts.now) < RECONNECT_GRACE => {
            Err(RemoveRefusal::Unreported(id))
        }
        Liveness::Unreported | Liveness::Silent | Liveness::Suspect | Liveness::Lost => Ok(()),
    }
}

/// Refuses the removal if one of the store's regions has no live majority. Declaring a store
/// dead is irreversible, so with `dead`, unresponsive stores count as unavailable even before
/// they are marked suspect.
fn check_majorities(
    facts: &Facts<'_>,
    health: &HealthMonitor,
    store: StoreId,
    dead: bool,
) -> Result<(), RemoveRefusal> {
    let is_live = |peer: &Peer| {
        facts
            .state
            .stores()
            .get(&peer.store)
            .is_some_and(|it| facts.stores.is_serving(it, facts.now))
            && !(dead && (peer.store == store || facts.stores.is_silent(peer.store, facts.now)))
    };
    match facts.tree.hosted_by(store).find(|info| !has_majority(info, is_live)) {
        Some(info) => {
            let advice = quorum_advice(health.live_stores(facts).has_running_majority(info));
            Err(RemoveRefusal::NoMajority { store, region: info.region.id, advice })
        }
        None => Ok(()),
    }
}
