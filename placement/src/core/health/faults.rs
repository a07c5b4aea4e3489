//! Remembers each store's recent faults, and finds the stores that have far more than the others.
//!
//! Each kind of [`Fault`] is counted on its own, so that the many symptoms of one crash do not add
//! up. The *baseline* of a kind is the count that a majority of the stores stays within. A store is
//! failing if its count exceeds twice the baseline by the kind's limit, so trouble that all stores
//! share marks none. A bad link does not show which end is at fault: a store's count of network
//! faults is the one that more than half of its links reach.
//!
//! A store's faults are ignored during a graceful restart and while it is drained. Overload stalls
//! Raft workers and causes elections, so those symptoms are ignored while the store or a neighbour
//! is saturated. If a transfer to the store fails meanwhile, balancing only backs off.
//!
//! [`slow_stores`](super::slow_stores) turns the verdicts into marks and recoveries. A new placement
//! leader starts all counts from zero. `docs/design/health.md#failing-stores` gives the reasons.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use quorate_consensus::time::Instant;
use quorate_proto::StoreId;
use quorate_proto::backoff::Backoff;

use crate::core::cluster::report::ReceivedReport;
use crate::core::cluster::slow_stores::{Fault, SlowStores};
use crate::core::cluster::stores::StoreContacts;
use crate::core::cluster::tree::RegionTree;

/// The periods over which a link's faults, crashes and all other faults are counted.
const LINK_WINDOW: Duration = Duration::from_secs(60);
const CRASH_WINDOW: Duration = Duration::from_secs(15 * 60);
const WINDOW: Duration = Duration::from_secs(5 * 60);
/// For how long a restart, an outage or an overload explains other symptoms after it has ended. It
/// exceeds the timeout of a leader transfer.
const AFTERMATH: Duration = Duration::from_secs(8);
/// Symptoms that are less far apart belong to one outage, or to one round of elections or transfers.
const SAME_INCIDENT: Duration = Duration::from_millis(2_900);
/// The pause in transfers to a store that was too busy for one. Each attempt interrupts the region's
/// writes, and costs its leader the lease.
const TRANSFER_BACKOFF: Backoff = Backoff::new(Duration::from_secs(15), Duration::from_secs(120));

/// Returns the count at which a store is failing if the others have no faults.
const fn limit(fault: Fault) -> usize {
    match fault {
        Fault::Crash | Fault::Outage => 3,
        Fault::Restart | Fault::Freeze | Fault::LostLeadership | Fault::FailedTransfer => 4,
        // In seconds with at least one fault.
        Fault::Network => 8,
    }
}

/// Returns the count that does not yet delay a recovery.
const fn tolerance(fault: Fault) -> usize {
    match fault {
        Fault::Crash | Fault::Outage | Fault::Freeze => 0,
        Fault::Restart | Fault::LostLeadership | Fault::FailedTransfer => 1,
        Fault::Network => 3,
    }
}

/// How a store has behaved since the last scan, from worst to best.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Verdict {
    /// It has had this fault again, and has it far more often than the other stores.
    Failing(Fault),
    /// It has had a fault that the other stores do not share.
    Faulty,
    /// It is out of contact.
    Absent,
    /// It has worked.
    Working,
}

/// The recent faults. Each store and each link has at most one entry per kind and scan.
#[derive(Debug, Default)]
pub struct FaultHistory {
    stores: BTreeMap<StoreId, StoreFaults>,
    /// The scans at which each link, keyed by [`link`], had been disturbed.
    links: BTreeMap<(StoreId, StoreId), VecDeque<Instant>>,
    /// The links that were disturbed since the last scan.
    disturbed: BTreeSet<(StoreId, StoreId)>,
    /// When each store last reported that it is saturated, if that was within [`AFTERMATH`].
    saturated: BTreeMap<StoreId, Instant>,
    /// Operators that ended up to this placement time have been examined.
    pub(crate) examined_until_ms: Option<u64>,
}

#[derive(Debug, Default)]
struct StoreFaults {
    /// The faults since the last scan.
    new: BTreeSet<Fault>,
    counted: BTreeMap<Fault, VecDeque<Instant>>,
    /// When it last reported that it does not hear most of its neighbours.
    deaf_at: Option<Instant>,
    /// When its last outage began.
    outage_began: Option<Instant>,
    /// When it was last out of contact.
    absent_at: Option<Instant>,
    /// When it was last out of contact, or had not caught up since.
    behind_at: Option<Instant>,
    /// The last scan at which it was behind, and shared a region with a saturated store.
    overloaded_at: Instant,
    /// When it was last behind in some region, without a break since an overload within [`WINDOW`].
    backlog_at: Option<Instant>,
    /// The pauses in transfers to it since the overload began, and the end of the last.
    transfer_pauses: Option<(u32, Instant)>,
    /// When it was last drained or in a graceful restart.
    excused_at: Option<Instant>,
}

impl FaultHistory {
    /// Records the faults that a report reveals. `before` must not include the report yet.
    pub fn record_report(&mut self, report: &ReceivedReport, before: &StoreContacts, now: Instant) {
        let Some(last) = before.last(report.store) else { return };
        let faults = self.stores.entry(report.store).or_default();
        let neighbours = before.links().neighbours(report.store);
        if 2 * report.unreachable.len() > neighbours.len() {
            faults.deaf_at = Some(now);
        }
        // Writes also begin to queue at a store that is cut off, which is no overload.
        if report.stats.saturated
            && (self.saturated.contains_key(&report.store)
                || !is_within(faults.deaf_at, AFTERMATH, now))
        {
            self.saturated.insert(report.store, now);
        }
        if last.stats.stopping {
            faults.excused_at = Some(now);
        }
        if last.incarnation != report.incarnation {
            faults.new.insert(if last.stats.stopping { Fault::Restart } else { Fault::Crash });
            return;
        }
        if report.stats.pauses > last.stats.pauses {
            faults.new.insert(Fault::Freeze);
        }
        let mut disturbed = before.links().newly_late(report);
        // A stalled Raft worker withholds heartbeats, which then time out but are not late.
        if !self.saturated.keys().any(|it| *it == report.store || neighbours.contains(it)) {
            disturbed.extend(before.links().newly_unheard(report));
        }
        self.disturbed.extend(disturbed.into_iter().map(|other| link(report.store, other)));
    }

    /// Records that a store has lost a leadership that no operator was to move.
    pub fn record_lost_leadership(&mut self, store: StoreId) {
        self.stores.entry(store).or_default().new.insert(Fault::LostLeadership);
    }

    /// Records that a leader transfer has timed out.
    pub fn record_failed_transfer(&mut self, from: StoreId, to: StoreId, now: Instant) {
        if !is_within(self.stores.get(&from).and_then(|it| it.absent_at), AFTERMATH, now) {
            self.stores.entry(to).or_default().new.insert(Fault::FailedTransfer);
        }
    }

    /// Forgets the faults of the stores that `is_exempt` selects.
    pub fn forget(&mut self, is_exempt: impl Fn(StoreId) -> bool) {
        self.stores.retain(|id, _| !is_exempt(*id));
        self.links.retain(|(one, other), _| !is_exempt(*one) && !is_exempt(*other));
    }

    /// Returns the stores that may be catching up, which loads their disks: for as long as their
    /// outage has lasted, and then while they stay far behind. An overload leaves a disk no time to
    /// catch up, so that period restarts at its end. Also notes the stores that an overload has left
    /// behind. Call it after each scan.
    pub fn track_catching_up(
        &mut self,
        tree: &RegionTree,
        is_behind: impl Fn(StoreId) -> bool,
        now: Instant,
    ) -> Vec<StoreId> {
        let mut catching_up = Vec::new();
        for (id, faults) in &mut self.stores {
            let mut peers = tree.hosted_by(*id).flat_map(|info| &info.region.peers);
            if !self.saturated.is_empty()
                && (is_behind(*id) || is_within(faults.behind_at, SAME_INCIDENT, now))
                && peers.any(|peer| self.saturated.contains_key(&peer.store))
            {
                faults.overloaded_at = now;
            }
            let continues = is_within(faults.backlog_at, AFTERMATH, now)
                && now.since(faults.overloaded_at) < WINDOW;
            if (faults.overloaded_at == now || continues) && is_behind(*id) {
                faults.backlog_at = Some(now);
            }
            let Some((began, ended)) = faults.outage_began.zip(faults.absent_at) else { continue };
            if now.since(ended) < WINDOW
                && is_within(faults.behind_at, SAME_INCIDENT, now)
                && (now.since(ended.max(faults.overloaded_at)) < ended.since(began)
                    || is_behind(*id))
            {
                faults.behind_at = Some(now);
                catching_up.push(*id);
            }
        }
        catching_up
    }

    /// Returns whether any store has recently been saturated.
    pub fn is_overloaded(&self) -> bool {
        !self.saturated.is_empty()
    }

    /// Returns whether a store was recently too busy to take a leadership, and may still be.
    pub fn is_too_busy_to_lead(&self, store: StoreId, now: Instant) -> bool {
        self.stores.get(&store).is_some_and(|it| {
            // Several scheduling rounds can precede the scan that starts the pause.
            (it.new.contains(&Fault::FailedTransfer) && it.is_busy(self.is_overloaded(), now))
                || it.transfer_pauses.is_some_and(|(_, end)| now < end)
        })
    }

    /// Counts the faults since the last scan, and judges the `compared` stores. Call it once a
    /// second.
    pub fn scan(
        &mut self,
        contacts: &StoreContacts,
        compared: &BTreeSet<StoreId>,
        (marked, drained): (&SlowStores, &BTreeSet<StoreId>),
        now: Instant,
    ) -> BTreeMap<StoreId, Verdict> {
        let neighbours = |id| &contacts.links().neighbours(id) & compared;
        self.saturated.retain(|_, at| now.since(*at) < AFTERMATH);
        let mut verdicts = BTreeMap::new();
        for id in compared {
            self.stores.entry(*id).or_default();
        }
        for (&id, faults) in &mut self.stores {
            let others: BTreeSet<StoreId> = neighbours(id);
            let is_overloaded = self.saturated.keys().any(|it| *it == id || others.contains(it));
            let suspect = others.into_iter().map(|it| contacts.links().is_suspect(id, it));
            let is_isolated = !is_overloaded && most_links_reach(suspect.map(usize::from)) > 0;
            let last = contacts.last(id);
            let is_absent = last.is_none() || is_isolated || contacts.is_silent(id, now);
            if is_absent {
                faults.behind_at = Some(now);
                let is_new = !is_within(faults.absent_at.replace(now), SAME_INCIDENT, now);
                if is_new && last.is_some() {
                    faults.new.insert(Fault::Outage);
                    faults.outage_began = Some(now);
                }
            }
            if drained.contains(&id) {
                faults.new.clear();
            }
            if drained.contains(&id) || last.is_some_and(|it| it.stats.stopping) {
                faults.excused_at = Some(now);
            }
            faults.count_new(is_overloaded, now);
            if compared.contains(&id) {
                verdicts.insert(id, if is_absent { Verdict::Absent } else { Verdict::Working });
            }
        }
        self.count_disturbed_links(now);
        for fault in Fault::ALL {
            let tally = |id: &StoreId| match fault == Fault::Network {
                true => (*id, self.link_tally(*id, &neighbours(*id), now)),
                false => (*id, tally_of(self.stores[id].counted.get(&fault), now)),
            };
            let tallies: Vec<_> = compared.iter().map(tally).collect();
            let unmarked = tallies.iter().filter(|(id, _)| !marked.contains_key(id));
            let mut counts: Vec<usize> = unmarked.map(|(_, (count, _))| *count).collect();
            counts.sort_unstable();
            // Without a majority of unmarked stores, no further store is marked.
            let baseline = counts.get(compared.len() / 2).copied();
            for (id, (count, _)) in tallies.into_iter().filter(|(_, (_, is_new))| *is_new) {
                let excess = count.saturating_sub(2 * baseline.unwrap_or(0));
                let verdict = match excess >= limit(fault) && baseline.is_some() {
                    true => Verdict::Failing(fault),
                    false if excess > tolerance(fault) => Verdict::Faulty,
                    false => continue,
                };
                verdicts.entry(id).and_modify(|known| *known = verdict.min(*known));
            }
        }
        verdicts
    }

    fn count_disturbed_links(&mut self, now: Instant) {
        for (one, other) in std::mem::take(&mut self.disturbed) {
            let counts = |id| {
                self.stores.get(&id).is_some_and(|it| !is_within(it.excused_at, AFTERMATH, now))
            };
            if counts(one) && counts(other) {
                self.links.entry((one, other)).or_default().push_back(now);
            }
        }
        self.links.retain(|_, times| {
            times.retain(|at| now.since(*at) < LINK_WINDOW);
            !times.is_empty()
        });
    }

    /// Returns a store's count of network faults, and whether one of its links has just had one.
    fn link_tally(
        &self,
        id: StoreId,
        neighbours: &BTreeSet<StoreId>,
        now: Instant,
    ) -> (usize, bool) {
        let mut links = neighbours.iter().map(|it| tally_of(self.links.get(&link(id, *it)), now));
        (most_links_reach(links.clone().map(|(count, _)| count)), links.any(|(_, is_new)| is_new))
    }
}

impl StoreFaults {
    fn is_busy(&self, is_overloaded: bool, now: Instant) -> bool {
        is_overloaded || is_within(self.backlog_at, AFTERMATH, now)
    }

    /// Counts the new faults that nothing else explains, and forgets old ones.
    fn count_new(&mut self, is_overloaded: bool, now: Instant) {
        let is_excused = is_within(self.excused_at, AFTERMATH, now);
        let is_busy = self.is_busy(is_overloaded, now);
        let (pauses, pause_end) = self.transfer_pauses.unwrap_or((0, now));
        if !is_busy {
            self.transfer_pauses = None;
        } else if self.new.contains(&Fault::FailedTransfer) && now >= pause_end {
            self.transfer_pauses = Some((pauses + 1, now + TRANSFER_BACKOFF.delay(pauses)));
        }
        for fault in std::mem::take(&mut self.new) {
            let times = self.counted.entry(fault).or_default();
            let is_explained = match fault {
                Fault::Crash | Fault::Restart => false,
                Fault::Freeze | Fault::Network | Fault::Outage => is_excused,
                Fault::LostLeadership | Fault::FailedTransfer => {
                    is_excused
                        || is_busy
                        || is_within(self.absent_at, AFTERMATH, now)
                        || is_within(times.back().copied(), SAME_INCIDENT, now)
                }
            };
            if !is_explained {
                times.push_back(now);
            }
        }
        for (fault, times) in &mut self.counted {
            let window = if *fault == Fault::Crash { CRASH_WINDOW } else { WINDOW };
            times.retain(|at| now.since(*at) < window);
        }
    }
}

fn link(one: StoreId, other: StoreId) -> (StoreId, StoreId) {
    (one.min(other), one.max(other))
}

fn is_within(at: Option<Instant>, period: Duration, now: Instant) -> bool {
    at.is_some_and(|at| now.since(at) < period)
}

/// Returns the number of faults, and whether this scan has added one.
fn tally_of(times: Option<&VecDeque<Instant>>, now: Instant) -> (usize, bool) {
    times.map_or((0, false), |times| (times.len(), times.back() == Some(&now)))
}

/// Returns the count that more than half of a store's links, and at least two, reach.
fn most_links_reach(counts: impl Iterator<Item = usize>) -> usize {
    let mut counts: Vec<usize> = counts.collect();
    counts.sort_unstable_by(|a, b| b.cmp(a));
    counts.get((counts.len() / 2).max(1)).copied().unwrap_or(0)
}
