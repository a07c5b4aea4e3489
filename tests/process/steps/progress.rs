//! The progress of a region's membership change, as `quorate region explain` shows it.

use quorate_client::PlacementClient;
use quorate_proto::{Region, RegionId, Role, StoreId};

/// The steps of a join, a promotion and a swap (a replica move), in their order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Step {
    /// The learner is a member.
    Added,
    /// Its snapshot is in flight.
    Syncing,
    /// It has caught up and waits for a second learner, so that the voter count stays odd.
    Pairing,
    /// The joint configuration is in force.
    Joint,
    /// The joint configuration has been left. This is the last step of a promotion.
    Left,
    /// The demoted peer has been removed. This is the last step of a swap.
    Removed,
}

/// The goal of a membership change.
#[derive(Clone, Copy, Debug)]
pub(super) enum ChangeGoal {
    /// Five voters instead of three.
    Growth,
    /// A voter on another store.
    Swap {
        /// The source store.
        from: StoreId,
        /// The destination store.
        to: StoreId,
    },
}

/// A region's state at one moment, according to placement.
#[derive(Clone, Debug)]
pub(super) struct ChangeProgress {
    /// The last reported descriptor.
    pub(super) region: Region,
    /// The last known leader's store, which may be dead.
    pub(super) leader: Option<StoreId>,
    /// The lifecycle state of each member that has one.
    pub(super) states: Vec<(StoreId, String)>,
    /// Whether a snapshot is in flight to any replica.
    snapshot: bool,
}

impl ChangeProgress {
    /// Fetches the state from placement.
    pub(super) async fn fetch(
        placement: &PlacementClient,
        id: RegionId,
    ) -> Result<ChangeProgress, String> {
        let explained = placement.explain_region(id).await.map_err(|error| error.to_string())?;
        let region = explained.region.ok_or("no region")?;
        let region = Region::try_from(region).map_err(|error| error.to_string())?;
        let leader_replica = explained.replicas.iter().find(|replica| replica.leader);
        let leader = leader_replica.and_then(|replica| replica.peer.as_ref());
        Ok(ChangeProgress {
            region,
            leader: leader.map(|peer| StoreId(peer.store_id)),
            states: explained
                .lifecycles
                .into_iter()
                .map(|it| (StoreId(it.node_id), it.state))
                .collect(),
            snapshot: explained.replicas.iter().any(|replica| replica.snapshot_total_bytes > 0),
        })
    }

    /// Returns the lifecycle state of the member on `store`.
    pub(super) fn state(&self, store: StoreId) -> Option<&str> {
        self.states.iter().find(|(on, _)| *on == store).map(|(_, state)| state.as_str())
    }

    /// Returns the stores with a replica in that role.
    pub(super) fn stores_with_role(&self, role: Role) -> Vec<StoreId> {
        let peers = self.region.peers.iter();
        peers.filter(|peer| peer.role == role).map(|peer| peer.store).collect()
    }

    fn is_joint(&self) -> bool {
        !self.stores_with_role(Role::IncomingVoter).is_empty()
            || !self.stores_with_role(Role::DemotingVoter).is_empty()
    }

    /// Returns whether there are learners and none has caught up.
    fn is_catching_up(&self) -> bool {
        let learners = self.stores_with_role(Role::Learner);
        let early = |store: &StoreId| matches!(self.state(*store), Some("Joining" | "Syncing"));
        !self.is_joint() && !learners.is_empty() && learners.iter().all(early)
    }

    /// Returns whether the region is at `step`.
    pub(super) fn is_at(&self, step: Step, goal: ChangeGoal) -> bool {
        match step {
            Step::Added => self.is_catching_up(),
            Step::Syncing => self.is_catching_up() && self.snapshot,
            Step::Pairing => self.states.iter().any(|(_, state)| state == "Pairing"),
            Step::Joint => self.is_joint(),
            Step::Left => self.has_left_joint(goal) && !self.is_past(step, goal),
            Step::Removed => self.is_removed(goal),
        }
    }

    /// Returns whether the region is past `step`.
    pub(super) fn is_past(&self, step: Step, goal: ChangeGoal) -> bool {
        match step {
            Step::Added | Step::Syncing => {
                let ready = |(_, state): &(StoreId, String)| {
                    matches!(state.as_str(), "Ready" | "Pairing" | "Promoting")
                };
                self.states.iter().any(ready) || self.is_past(Step::Pairing, goal)
            }
            Step::Pairing => self.is_joint() || self.has_left_joint(goal),
            Step::Joint => self.has_left_joint(goal),
            Step::Left => match goal {
                ChangeGoal::Growth => false,
                ChangeGoal::Swap { .. } => self.is_removed(goal),
            },
            Step::Removed => false,
        }
    }

    fn has_left_joint(&self, goal: ChangeGoal) -> bool {
        !self.is_joint()
            && match goal {
                ChangeGoal::Growth => self.region.voters() == (5, 5),
                ChangeGoal::Swap { to, .. } => self.stores_with_role(Role::Voter).contains(&to),
            }
    }

    fn is_removed(&self, goal: ChangeGoal) -> bool {
        match goal {
            ChangeGoal::Growth => false,
            ChangeGoal::Swap { from, .. } => {
                self.has_left_joint(goal) && self.region.peer_on(from).is_none()
            }
        }
    }
}
