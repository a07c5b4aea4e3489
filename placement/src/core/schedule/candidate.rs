//! Searches for a replica that may move from one store to another.
//!
//! A search scans every replica of a store, so failures are cached for [`FORGET`]. Otherwise, if
//! the rules or failure domains allow no move between two unbalanced stores, every round would
//! repeat the scan. Store states and limits change quickly, so failures from those are not cached.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::Duration;

use quorate_consensus::time::Instant;
use quorate_proto::{Role, StoreId};

use super::sheet::{Sheet, spread};
use crate::core::filter::{Filtered, cannot_get, cannot_give, cannot_hold, closer};
use crate::core::rule::RuleRole;
use crate::core::tree::RegionStatus;

/// Maximum number of eligible replicas that are compared to find the best fit.
const COMPARED: usize = 64;
/// How long a failed search is cached.
pub(super) const FORGET: Duration = Duration::from_secs(3);

/// The store and filter that blocked a move, if any did.
pub(super) type Hindrance = Option<(StoreId, Filtered)>;

/// The kind of search: for any replica, or for one within a size range.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum For {
    Any,
    Size,
}

/// Finds movable replicas, and caches failed searches.
#[derive(Debug, Default)]
pub(super) struct CandidateSearch {
    now: Instant,
    in_vain: BTreeMap<(StoreId, StoreId, For), (Instant, Hindrance)>,
}

impl CandidateSearch {
    /// Advances the time and drops expired cache entries.
    pub(super) fn forget(&mut self, now: Instant) {
        self.now = now;
        self.in_vain.retain(|_, (at, _)| now.since(*at) < FORGET);
    }

    /// Finds a replica that may move from `from` to `to`. Prefers a follower to a leader, then the
    /// size nearest to `wanted`.
    ///
    /// # Errors
    /// If there is none; the error holds the filter that blocked the move, if any.
    pub(super) fn any<'a>(
        &mut self,
        sheet: &Sheet<'a>,
        from: StoreId,
        to: StoreId,
        wanted: u64,
    ) -> Result<&'a RegionStatus, Hindrance> {
        self.search(sheet, (from, to, For::Any), wanted, 0..=u64::MAX)
    }

    /// Like [`CandidateSearch::any`], but only among replicas whose size is in `sizes`.
    pub(super) fn sized<'a>(
        &mut self,
        sheet: &Sheet<'a>,
        from: StoreId,
        to: StoreId,
        wanted: u64,
        sizes: RangeInclusive<u64>,
    ) -> Option<&'a RegionStatus> {
        // If no replica may move at all, none of this size may either.
        if self.in_vain.contains_key(&(from, to, For::Any)) {
            return None;
        }
        self.search(sheet, (from, to, For::Size), wanted, sizes).ok()
    }

    fn search<'a>(
        &mut self,
        sheet: &Sheet<'a>,
        what: (StoreId, StoreId, For),
        wanted: u64,
        sizes: RangeInclusive<u64>,
    ) -> Result<&'a RegionStatus, Hindrance> {
        if let Some((_, hindrance)) = self.in_vain.get(&what) {
            return Err(hindrance.clone());
        }
        let (from, to, _) = what;
        let view = sheet.view;
        if let Some(why) = cannot_give(view, &view.stores[&from], &sheet.tallies.of(from)) {
            return Err(Some((from, why)));
        }
        if let Some(why) = cannot_get(view, &view.stores[&to], &sheet.tallies.of(to), 0) {
            return Err(Some((to, why)));
        }
        let found = look(sheet, from, to, wanted, &sizes);
        if let Err(hindrance) = &found {
            self.in_vain.insert(what, (self.now, hindrance.clone()));
        }
        found
    }
}

fn look<'a>(
    sheet: &Sheet<'a>,
    from: StoreId,
    to: StoreId,
    wanted: u64,
    sizes: &RangeInclusive<u64>,
) -> Result<&'a RegionStatus, Hindrance> {
    let view = sheet.view;
    let (source, target, gets) = (&view.stores[&from], &view.stores[&to], sheet.tallies.of(to));
    let mut hindrance = None;
    let mut found = Vec::new();
    for at in spread(source.replicas.len()) {
        let info = view.regions[source.replicas[at] as usize].info.as_ref();
        let votes = info.region.peer_on(from).is_some_and(|peer| peer.role == Role::Voter);
        if !votes
            || !sizes.contains(&info.stats.bytes)
            || !sheet.is_movable(info)
            || !sheet.may_leave(info, from)
        {
            continue;
        }
        let role = RuleRole::Voters;
        let why = cannot_hold(view, info, to, role, Some(from))
            .or_else(|| closer(view, info, from, to, role))
            .or_else(|| cannot_get(view, target, &gets, info.stats.bytes));
        match why {
            None => found.push(info),
            // Not worth reporting: a user cannot change it.
            Some(Filtered::HasReplica) => {}
            Some(why) => hindrance = Some((to, why)),
        }
        if found.len() == COMPARED {
            break;
        }
    }
    let leads = |info: &RegionStatus| info.leader.is_some_and(|leader| leader.store == from);
    found
        .into_iter()
        .min_by_key(|info| {
            let lately = sheet.lately.contains_key(&info.region.id);
            (lately, leads(info), info.stats.bytes.abs_diff(wanted), info.region.id)
        })
        .ok_or(hindrance)
}
