//! Decides when a store's removal is complete: the store has no replicas and can receive none, it
//! has no saved copies of disputed replicas, and its node has no placement member. Also removes a
//! store whose disk has been replaced.

use std::time::Duration;

use quorate_consensus::host::conditions::ConditionKind;
use quorate_proto::text::plural;
use quorate_proto::{RegionId, StoreId};

use super::Membership;
use crate::core::changes::lifecycle::{MemberIntent, MemberRecord, MemberState};
use crate::core::cluster::stores::{DataLoss, PersistedStoreState, StoreInfo};
use crate::core::leader::damage::DISPUTED;
use crate::core::leader::facts::Facts;
use crate::core::leader::monitor::HealthMonitor;
use crate::core::leader::running::{PLACEMENT_GROUP, RunningChanges};
use crate::core::replicated::command::Command;

impl Membership {
    /// Returns why a leaving store's removal is not complete. Returns `None` if the store is not
    /// leaving or is about to be marked as removed.
    pub(crate) fn removal_blocker(
        &self,
        facts: &Facts<'_>,
        health: &HealthMonitor,
        changes: &RunningChanges,
        store: &StoreInfo,
    ) -> Option<String> {
        match store.persisted_state {
            PersistedStoreState::Leaving { .. } => {
                remaining_replica(facts, health, changes, store.id)
                    .or_else(|| self.remaining_seat(facts.state, store.id))
                    .or_else(|| why_not_known_empty(facts, health, store))
            }
            PersistedStoreState::Joining
            | PersistedStoreState::Active
            | PersistedStoreState::Left => None,
        }
    }
}

/// What the check of all leaving stores has found.
#[derive(Debug, Default)]
pub(crate) struct RemovalProgress {
    /// The commands that mark emptied stores as removed, and replaced ones as dead.
    pub(crate) commands: Vec<Command>,
    /// The leaving stores that have a replica, or may get one. Their reports so far predate the
    /// removal of the last replica, so they cannot prove that the store is empty.
    pub(crate) not_empty: Vec<StoreId>,
}

/// Checks for each store whether its removal is complete.
pub(crate) fn check_removals(
    facts: &Facts<'_>,
    health: &HealthMonitor,
    changes: &RunningChanges,
) -> RemovalProgress {
    let mut progress = RemovalProgress::default();
    for store in facts.state.stores().values() {
        let change_to = |persisted_state| Command::ChangeStore { store: store.id, persisted_state };
        if !matches!(store.persisted_state, PersistedStoreState::Leaving { .. }) {
            if is_replaced(facts, health, changes, store) {
                progress
                    .commands
                    .push(change_to(PersistedStoreState::Leaving { dead: true, to: None }));
            }
        } else if remaining_replica(facts, health, changes, store.id).is_some() {
            progress.not_empty.push(store.id);
        } else if why_not_known_empty(facts, health, store).is_none()
            && facts.state.seat_of(store.id).is_none()
        {
            progress.commands.push(change_to(PersistedStoreState::Left));
        }
    }
    progress
}

/// Returns whether a new, empty store has a store's address, and others have taken over all its
/// replicas and its seat. If the store has only moved, it has had time to report.
fn is_replaced(
    facts: &Facts<'_>,
    health: &HealthMonitor,
    changes: &RunningChanges,
    store: &StoreInfo,
) -> bool {
    store.persisted_state != PersistedStoreState::Left
        && facts.stores.data_loss(store) == Some(DataLoss::AddressTaken)
        && facts.stores.is_overdue(store.id, facts.now)
        && !facts.reports.saved_copies().is_held(store.id)
        && facts.state.seat_of(store.id).is_none()
        && remaining_replica(facts, health, changes, store.id).is_none()
        && facts.reports.are_routes_current()
}

/// Describes a replica that the store has or may still receive, as far as placement knows.
fn remaining_replica(
    facts: &Facts<'_>,
    health: &HealthMonitor,
    changes: &RunningChanges,
    store: StoreId,
) -> Option<String> {
    if let Some(info) = facts.tree.hosted_by(store).next() {
        if facts.is_disputed(&info.region.range) {
            return Some(format!("it still has {}: {}", info.region.id, DISPUTED));
        }
        return Some(format!("it still has replicas of regions such as {}", info.region.id));
    }
    if let Some(operator) = changes.operators().iter().find(|it| it.goal.involves(store)) {
        return Some(format!("operator {} of {} is running", operator.id, operator.region));
    }
    // The unreported half of a split has replicas on the same stores as its parent.
    if !facts.tree.is_complete() {
        return Some("a region has not reported yet, and may have a replica there".to_owned());
    }
    // A region leader may have been ordered to add a replica that no report shows yet.
    let mut records = changes.lifecycles().iter();
    records.find_map(|(region, record)| {
        if region == PLACEMENT_GROUP || StoreId::from(record.node) != store {
            return None;
        }
        match (record.state, record.intent) {
            (MemberState::Removed, _) => addition_may_still_apply(facts, health, region, record)
                .then(|| {
                    format!(
                        "adding a replica of {region} there was rolled back, but the region's \
                     leader may already have proposed the addition; waiting until it is \
                     applied or the region has had a quorum for lifecycle.join_ms"
                    )
                }),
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
fn why_not_known_empty(
    facts: &Facts<'_>,
    health: &HealthMonitor,
    store: &StoreInfo,
) -> Option<String> {
    if store.persisted_state.is_gone() {
        return None;
    }
    // A store that has stopped during its removal cannot confirm anything. Its replicas are gone
    // from all regions, so only its saved copies can still be needed.
    let has_stopped = facts.stores.is_lost(store, facts.now)
        || (facts.stores.is_overdue(store.id, facts.now) && facts.reports.are_routes_current());
    if has_stopped {
        return facts.reports.saved_copies().is_held(store.id).then(|| {
            "it does not report, and may have the only right copy of a disputed replica: start \
             it and run `quorate region collect`, or give that copy up by repeating the \
             removal with --dead"
                .to_owned()
        });
    }
    // The condition expires, so its absence proves nothing. But it names the regions, and says if
    // the store lacks the space for a copy.
    let saved = ConditionKind::ReplicaSaved.name();
    if let Some(condition) = health.host_conditions().of_store(store.id, saved, facts.now) {
        return Some(format!("it {}", condition.text));
    }
    // A live store must itself confirm that it is empty.
    let contact = facts.stores.last(store.id);
    let Some(contact) = contact.filter(|it| it.has_full_report && it.is_current()) else {
        return Some("it has not yet reported that it is empty".to_owned());
    };
    if contact.stats.regions > 0 {
        let replicas = plural(contact.stats.regions, "replica");
        return Some(format!("it still has {replicas} that no region lists"));
    }
    // A removed store exits, and its copies could no longer be fetched.
    let copies = contact.stats.saved_copies;
    (copies > 0).then(|| {
        let copies = plural(copies, "saved replica");
        format!("it has {copies}, which `quorate region collect` must fetch first")
    })
}

/// Returns whether a rolled-back replica addition may still take effect, because the command to
/// the region's leader was already sent.
///
/// That is ruled out once the region has had a leader and a quorum for `join_ms` (the timeout
/// for adding a replica), and its leader has reported since. Without a quorum, the change can
/// stay in the region's log indefinitely. A new placement leader counts only time in its own
/// term, because placement's clock can jump forward at a failover.
fn addition_may_still_apply(
    facts: &Facts<'_>,
    health: &HealthMonitor,
    region: RegionId,
    record: &MemberRecord,
) -> bool {
    // The addition has applied already (a configuration listed the replica), or it was never
    // ordered (the replica has no peer id).
    if record.first_conf_ver != 0 || record.peer.0 == 0 {
        return false;
    }
    let Some(info) = facts.tree.get(region) else { return true };
    let leader = info.leader.filter(|_| info.leader_reported);
    let Some(contact) = leader.and_then(|leader| facts.stores.last(leader.store)) else {
        return true;
    };
    let last_unavailable_ms = health.last_unavailable_ms(region).unwrap_or_default();
    let from_ms = record.since_ms.max(facts.clock.started().now_ms).max(last_unavailable_ms);
    let available_for = Duration::from_millis(facts.now_ms.saturating_sub(from_ms));
    let join_timeout = Duration::from_millis(facts.state.settings().limits().join_ms);
    available_for.saturating_sub(join_timeout) <= facts.now.since(contact.at)
}
