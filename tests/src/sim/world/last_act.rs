//! A last act, once the world has come to rest: a process misses something that matters, such as its removal,
//! its promotion or a split. Then the world has to come to rest again.
//!
//! Most take several losses in a row, which chance seldom draws; and later trouble mostly wipes out
//! what they have left.

use quorate_proto::{NodeId, RegionId, Role, StoreId};
use quorate_store::core::LocalRegion;

use super::World;
use super::nemesis::Act;
use crate::sim::agenda::MS;
use crate::sim::messages::{ClientOp, PdRequest};

/// How long a step may take. Where it does not come about, the act goes on without it.
const PATIENCE: u64 = 5_000 * MS;
/// Between two orders.
const LOOK: u64 = 20 * MS;
/// Less than it takes to be missed.
const UNMISSED: u64 = 400 * MS;
/// For a store to give all its replicas away.
const DRAIN: u64 = 20_000 * MS;
/// Of a process that others go on without.
const DOWN: u64 = 4_000 * MS;
/// Longer logs are not filled.
const MOST_WRITES: u64 = 60;

/// Who misses its removal.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Removed {
    /// One of the replicas that are there.
    Any,
    /// A learner that has no data yet.
    Empty,
    Learner,
    /// A learner that is back at once. It stays in the other half, so the beats of its leader's process go on.
    Quiescent,
}

impl World {
    /// Plays one that suits the world; afterwards all has to hold again.
    pub(super) fn last_act(&mut self) {
        let settings = &self.cx.settings;
        let is_short = settings.raft.max_log_entries <= MOST_WRITES;
        let acts: [(u64, Act); 6] = [
            (1, World::restart_unmissed),
            (u64::from(settings.replaces_stores() && is_short), World::miss_a_split),
            (2 * u64::from(settings.growth), World::miss_a_promotion),
            (4 * u64::from(!settings.planned), World::miss_a_removal),
            (2 * u64::from(settings.deeds.leave > 0), World::leave_with_a_hung_disk),
            (2 * u64::from(settings.planned), World::hold_a_merge_up),
        ];
        self.cx.note(format_args!("the last act begins"));
        // What is lost stays lost.
        (self.cx.settings.late, self.cx.settings.held, self.cx.settings.destroy_orders) =
            (0.0, 0.0, 0.0);
        self.do_one_of(&acts);
        self.cx.mend();
        self.settle();
        self.start_clients(0);
        if self.cx.checks.broken.is_none() && self.serves_everybody() {
            self.read_all_keys();
        }
    }

    /// Does that again and again, until it says that it is done or time is up.
    fn insist(&mut self, within: u64, mut is_done: impl FnMut(&mut World) -> bool) -> bool {
        let end = self.cx.now() + within;
        while self.cx.now() < end && self.cx.checks.broken.is_none() {
            if is_done(self) {
                return true;
            }
            self.pass(LOOK);
        }
        false
    }

    /// A store or two are back before their beats are missed, and lead nothing any more.
    fn restart_unmissed(&mut self) {
        for _ in 0..2 {
            let (node, down) = (self.one_of(&self.store_nodes()), self.draw((MS, UNMISSED / 2)));
            self.kill(node, down);
        }
    }

    /// A region goes on without one of its replicas, which no order reaches. Its store is back before it
    /// is missed, or after the region was merged.
    fn miss_a_removal(&mut self) {
        let key = self.some_key();
        let Some(region) = self.cx.checks.region_of(&key) else { return };
        if self.spare(&region).is_empty() {
            self.join_a_store();
            self.wait(PATIENCE, |it| it.joining.is_none());
        }
        let (Some(mut store), Some(other)) = (self.spare(&region).pop(), self.split_behind(&key))
        else {
            return;
        };
        self.pass(UNMISSED);
        let removed =
            self.one_of(&[Removed::Any, Removed::Empty, Removed::Learner, Removed::Quiescent]);
        match removed {
            Removed::Any => store = self.one_of(&region.peers).store,
            Removed::Empty => self.join_as_a_learner(region.id, store, false),
            Removed::Learner | Removed::Quiescent => {
                self.join_as_a_learner(other, store, true);
                self.join_as_a_learner(region.id, store, true);
            }
        }
        self.isolate(store.into());
        let is_brief = removed == Removed::Quiescent;
        let halves = if is_brief { &[region.id][..] } else { &[region.id, other] };
        let is_out = self.insist(if is_brief { UNMISSED } else { PATIENCE }, |it| {
            let names = |id: &RegionId| it.cx.checks.newest(*id)?.peer_on(store).map(|_| *id);
            let held: Vec<RegionId> = halves.iter().filter_map(names).collect();
            held.iter().for_each(|id| it.take_a_step(*id, false, Some(store)));
            held.is_empty()
        });
        self.pass(UNMISSED / 4);
        if is_out && !is_brief {
            self.merge_into(region.id, other);
            self.kill_placement(LOOK);
        }
    }

    /// Returns when the learner has its data and sleeps, where groups do; or as soon as it is hosted.
    fn join_as_a_learner(&mut self, id: RegionId, store: StoreId, with_data: bool) {
        let change = self.learner_on(store);
        self.order_change(id, change);
        let sleeps = self.cx.settings.raft.sleep_after_ticks > 0;
        let is_settled =
            |it: &LocalRegion| it.region().is_some() && (!sleeps || it.view().is_quiescent());
        self.wait(PATIENCE, |it| {
            let local = it.store(store.into()).and_then(|store| store.directory.get(id));
            local.is_some_and(|local| !with_data || is_settled(&local))
        });
    }

    /// Returns the part that is new, as soon as some store has it.
    fn split_behind(&mut self, key: &[u8]) -> Option<RegionId> {
        let before: Vec<RegionId> = self.cx.checks.regions().map(|region| region.id).collect();
        let splits = self.cx.checks.splits;
        self.ask_placement(&PdRequest::Split([key, b"+"].concat().into()));
        self.wait(PATIENCE, |it| it.cx.checks.splits > splits);
        self.cx.checks.regions().map(|region| region.id).find(|id| !before.contains(id))
    }

    fn kill_placement(&mut self, down: u64) {
        self.cx.members.clone().into_iter().for_each(|member| self.kill(member, down));
    }

    fn merge_into(&mut self, source: RegionId, target: RegionId) {
        self.insist(PATIENCE, |it| {
            let [source, target] = [source, target].map(|id| it.cx.checks.newest(id).cloned());
            let Some((source, target)) = source.zip(target) else { return true };
            it.plot(&source, &target);
            false
        });
    }

    /// Placement is asked for a merge while one of the replicas hears nothing.
    fn hold_a_merge_up(&mut self) {
        let key = self.some_key();
        let Some(id) = self.split_behind(&key) else { return };
        self.pass(UNMISSED);
        let Some(&node) = self.followers(id).first() else { return };
        self.ask_placement(&PdRequest::Merge(id));
        self.isolate(node);
        self.pass(DOWN / 2);
    }

    /// Voters of a region that do not lead it.
    fn followers(&self, id: RegionId) -> Vec<NodeId> {
        let peers = self.cx.checks.newest(id).into_iter().flat_map(|region| &region.peers);
        let voters = peers.filter(|peer| peer.role == Role::Voter).map(|peer| peer.store.into());
        voters.filter(|node| self.leader_of(id) != Some(*node)).collect()
    }

    /// A store that leaves goes on reporting, and can remove nothing.
    fn leave_with_a_hung_disk(&mut self) {
        let node = self.one_of(&self.store_nodes());
        let until = self.cx.now() + DRAIN;
        self.hang(node, until);
        let store = StoreId::from(node);
        self.insist(DRAIN, |it| {
            let leaves = it.leaving().contains(&store) || it.cx.checks.lives.is_out(store);
            (!leaves).then(|| it.ask_to_leave(store));
            leaves
        });
        self.pass(until.saturating_sub(self.cx.now()));
    }

    /// A follower gets a snapshot of what is left of a region, and nothing of what was split off. That
    /// loses another replica before placement has heard of it.
    fn miss_a_split(&mut self) {
        let key = self.some_key();
        let Some(region) = self.cx.checks.region_of(&key) else { return };
        let [follower, lost] = self.followers(region.id)[..] else { return };
        self.isolate(follower);
        // Its log is too short for the follower by then.
        let values = 0..self.cx.settings.raft.max_log_entries + 2;
        let put = |value| ClientOp::Put { key: key.clone(), value: format!("last.{value}").into() };
        self.begin_errands(values.map(put));
        self.wait(DRAIN, World::is_idle);
        self.clients[0].errands.clear();
        self.split_behind(&key);
        self.kill_placement(DOWN);
        self.cx.mend();
        self.pass(DOWN / 2);
        self.cx.settings.hollow = true;
        if self.may_lose_a_store() {
            self.replace(lost);
        }
    }

    /// A member of placement is needed for a majority before it knows that it votes, by one that has
    /// restarted and asks the others whether it belongs to them.
    fn miss_a_promotion(&mut self) {
        if self.members_as(Role::Learner).is_empty() {
            self.add_a_member(0);
        }
        self.wait(PATIENCE, |it| !it.members_as(Role::Learner).is_empty());
        let mut voters = self.members_as(Role::Voter);
        // A founder asks nobody.
        voters.sort_by_key(|node| self.cx.grown.contains_key(node));
        let (&[member, lost, restarted], &[with]) =
            (&voters[..], &self.members_as(Role::Learner)[..])
        else {
            return;
        };
        self.ask_placement(&PdRequest::ReplaceMember { member, with });
        self.wait(PATIENCE, |it| it.members_as(Role::IncomingVoter) == [with]);
        self.isolate(with);
        self.kill(with, LOOK);
        let is_replaced = |it: &World| {
            let known = it.processes.get(&restarted).and_then(|process| process.member());
            let role = |node| known?.state.members().get(&node).map(|it| it.role);
            role(with) == Some(Role::Voter) && role(lost) == Some(Role::Voter)
        };
        self.wait(PATIENCE / 4, is_replaced);
        if is_replaced(self) {
            self.lose(lost);
            self.kill(restarted, LOOK);
        }
    }
}
