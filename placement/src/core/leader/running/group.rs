//! Builds the input of the member lifecycle for a region.

use quorate_proto::{LogIndex, RegionId, StoreId};

use super::RunningChanges;
use crate::core::changes::lifecycle::{Group, MemberStatus};
use crate::core::cluster::rule::RuleRole;
use crate::core::cluster::stores::{StoreContacts, StoreState};
use crate::core::cluster::tree::RegionStatus;
use crate::core::leader::facts::Facts;

impl RunningChanges {
    /// Builds a region's `Group`, the input of the membership state machine, from its last report
    /// and the state of its stores.
    pub(crate) fn group(&self, facts: &Facts<'_>, info: &RegionStatus) -> Group {
        let leader = info.leader.filter(|leader| {
            let store = facts.state.stores().get(&leader.store);
            info.leader_reported
                && store.is_some_and(|store| facts.stores.is_serving(store, facts.now))
        });
        let rules = facts.policy.rules.of_region(&info.region);
        let members = info.region.peers.iter().map(|peer| {
            let store = facts.state.stores().get(&peer.store);
            let progress = info.progress.iter().find(|progress| progress.peer == peer.id);
            let leads = leader.is_some_and(|leader| leader.id == peer.id);
            let alive = store.is_some_and(|store| facts.stores.is_serving(store, facts.now))
                && !info.down.contains(&peer.id);
            let millis = |duration: std::time::Duration| {
                u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
            };
            let store_silent_ms = millis(facts.stores.silence(peer.store, facts.now));
            let silent_ms =
                progress.map_or(0, |progress| millis(progress.silent_for)).max(store_silent_ms);
            let leader_count = self.leaders_of(facts.stores, info.region.id, peer.store);
            let is_avoided = facts.slow_stores.contains_key(&peer.store)
                || facts.state.drained_stores().contains(&peer.store);
            let store_state = store.map(|store| facts.stores.state(store, facts.now));
            let leaves = store_state == Some(StoreState::Leaving);
            let up = leaves || store_state == Some(StoreState::Up);
            let stopping =
                facts.stores.last(peer.store).is_none_or(|contact| contact.stats.stopping);
            let labels = store.map(|store| facts.policy.hosts.labels_of(store));
            let label = |level: &String| {
                labels.and_then(|labels| labels.get(level)).cloned().unwrap_or_default()
            };
            let may_vote = store.is_none_or(|it| rules.allow(RuleRole::Voters, &it.labels));
            MemberStatus {
                node: peer.store.into(),
                peer: peer.id,
                role: peer.role,
                matched: if leads {
                    Some(info.last_index)
                } else {
                    progress.map(|progress| progress.matched)
                },
                applied: progress.and_then(|progress| progress.applied),
                snapshot_progress: progress.and_then(|progress| progress.snapshot_progress),
                queue_progress: progress.map_or(0, |progress| progress.queue_progress),
                silent_ms,
                alive,
                can_lead: alive && up && !stopping && !info.pending.contains(&peer.id),
                poorly_connected: info.is_poorly_connected(peer.store),
                is_leaving: leaves,
                is_misplaced: facts.reports.has_full_disk(peer.store) || !may_vote,
                may_vote,
                is_avoided,
                leader_count,
                replica_count: 0,
                domain: facts.policy.levels.names().iter().map(label).collect(),
            }
        });
        Group {
            id: info.region.id,
            conf_ver: info.region.epoch.conf_ver,
            leader: leader.map(|leader| leader.id),
            last_index: match info.last_index {
                LogIndex(0) => info.stats.commit,
                last => last,
            },
            committed: info.stats.commit,
            target_voters: rules.voters(),
            members: members.collect(),
        }
    }

    /// Counts the regions that a store leads or is about to lead. Returns 0 for the target of a
    /// pending transfer of `region`, so that it remains the preferred target.
    fn leaders_of(&self, stores: &StoreContacts, region: RegionId, store: StoreId) -> usize {
        if self.operators.transfers_to(store).any(|other| other == region) {
            return 0;
        }
        let leader_count = stores.last(store).map_or(0, |contact| contact.stats.leaders as usize);
        leader_count + self.operators.transfers_to(store).count()
    }
}
