//! Broken links between running processes, and their effect on a quorum
//! (`docs/design/health.md#fault-tolerance`).
//!
//! Stores report their links to each other in their heartbeats
//! ([`store_links`](crate::core::cluster::store_links)). Every member tracks its own links
//! ([`MemberLinks`]), and the leader collects them for each status request. A link is listed only
//! if both of its ends are known to run; otherwise the process is reported instead.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_proto::wire::placement::{
    BrokenLink, Condition, LinksResponse, MemberStatus, StatusResponse,
};
use quorate_proto::{NodeId, StoreId};

use super::partition::format_list;

/// The kind of the status condition that lists the broken links.
pub const LINKS_BROKEN: &str = "links-broken";
/// The interval between calls of [`MemberLinks::tick`].
pub const TICK_INTERVAL: Duration = Duration::from_millis(500);
/// A member's link is broken after this many ticks of silence. Counting ticks excludes the time for
/// which the member itself was paused.
const BROKEN_AFTER_TICKS: u64 = 5;

/// What one placement member receives directly from the other members and from stores.
#[derive(Debug, Default)]
pub struct MemberLinks {
    ticks: u64,
    /// The members whose liveness heartbeats have timed out, and since which tick.
    unheard_since: BTreeMap<NodeId, u64>,
    /// The tick of each store's last direct call.
    called_at: BTreeMap<StoreId, u64>,
}

impl MemberLinks {
    /// Advances the time, and records the members whose heartbeats have timed out.
    pub fn tick(&mut self, unheard: &BTreeSet<NodeId>) {
        self.unheard_since.retain(|member, _| unheard.contains(member));
        for member in unheard {
            self.unheard_since.entry(*member).or_insert(self.ticks);
        }
        self.ticks += 1;
    }

    /// Records a call from a store that no other member has relayed.
    pub fn record_call(&mut self, store: StoreId) {
        self.called_at.insert(store, self.ticks);
    }

    /// Returns this member's view, given the members that it hears now and all stores.
    pub fn view(
        &self,
        heard: &BTreeSet<NodeId>,
        stores: impl Iterator<Item = StoreId>,
    ) -> LinksResponse {
        let is_old = |tick: &u64| self.ticks >= tick + BROKEN_AFTER_TICKS;
        let members =
            self.unheard_since.iter().filter(|(id, since)| is_old(since) && !heard.contains(id));
        let stores = stores.filter(|store| is_old(self.called_at.get(store).unwrap_or(&0)));
        LinksResponse {
            heard_member_ids: heard.iter().map(|id| id.0).collect(),
            unheard_member_ids: members.map(|(id, _)| id.0).collect(),
            unheard_store_ids: stores.map(|id| id.0).collect(),
        }
    }
}

/// Returns the link on which the messages of `from` do not reach `to`.
pub fn one_way(from: &impl ToString, to: &impl ToString) -> BrokenLink {
    BrokenLink { from: from.to_string(), to: to.to_string() }
}

/// Returns both directions of a link, for a failure whose direction is unknown.
pub fn both_ways(one: &impl ToString, other: &impl ToString) -> [BrokenLink; 2] {
    [one_way(one, other), one_way(other, one)]
}

/// Returns the broken links of placement's members. `views` holds those of the members that
/// responded to the leader, by member id.
pub fn of_members(
    status: &StatusResponse,
    views: &BTreeMap<u64, LinksResponse>,
) -> Vec<BrokenLink> {
    let is_heard = |member: &MemberStatus| {
        views.values().any(|view| view.heard_member_ids.contains(&member.id))
    };
    let mut links = Vec::new();
    for to in &status.members {
        let Some(view) = views.get(&to.id) else { continue };
        for from in status.members.iter().filter(|it| view.unheard_member_ids.contains(&it.id)) {
            // A member that responds but is not heard anywhere may just be starting.
            match views.get(&from.id) {
                Some(other) if is_heard(from) || other.unheard_member_ids.contains(&to.id) => {
                    links.push(one_way(&from.name, &to.name));
                }
                None if is_heard(from) => links.extend(both_ways(&from.name, &to.name)),
                Some(_) | None => {}
            }
        }
        // Both ends must agree: a store's list is outdated just after a member's restart, and a
        // store does not call a new member until it knows the address.
        for report in status.stores.iter().filter_map(|store| store.last.as_ref()) {
            if report.unreachable_members.contains(&to.address)
                && view.unheard_store_ids.contains(&report.store_id)
            {
                links.push(one_way(&StoreId(report.store_id), &to.name));
            }
        }
    }
    links
}

/// Returns the status condition that names the links, if there are any. It belongs to no process,
/// because the fault may be at either end or between them.
pub fn condition(links: &[BrokenLink]) -> Option<Condition> {
    let pairs: BTreeSet<_> = links.iter().map(|link| (&link.from, &link.to)).collect();
    let names = pairs.iter().filter_map(|&(from, to)| match pairs.contains(&(to, from)) {
        true => (from < to).then(|| format!("{from} ↔ {to}")),
        false => Some(format!("{from} → {to}")),
    });
    let text = match names.collect::<Vec<_>>().as_slice() {
        [] => return None,
        [only] => format!("link {only} is broken"),
        all => format!("links {} are broken", format_list(all.iter().cloned()).text),
    };
    Some(Condition { kind: LINKS_BROKEN.to_owned(), text, process: "network".to_owned() })
}

/// Returns the size of the largest set of `voters` in which no two have a broken link.
///
/// Only such a set is certain to elect a leader. One voter that reaches all the others is not
/// enough, because they reject it if its log is behind. The search is exponential in the number of
/// voters, of which a group has at most seven.
pub fn largest_connected<T: Copy>(voters: &[T], is_broken: &impl Fn(T, T) -> bool) -> usize {
    let Some((first, rest)) = voters.split_first() else { return 0 };
    if !rest.iter().any(|other| is_broken(*first, *other)) {
        return 1 + largest_connected(rest, is_broken);
    }
    let reached: Vec<T> = rest.iter().copied().filter(|it| !is_broken(*first, *it)).collect();
    largest_connected(rest, is_broken).max(1 + largest_connected(&reached, is_broken))
}
