//! Adds up the regions of each quota, and decides when its writes stop and resume
//! (`docs/design/placement.md#quotas`).
//!
//! A region's size is an estimate, of which its last scan confirms a part. A verdict changes only
//! if it holds whatever the unconfirmed parts are.

use quorate_proto::quota::{self, Measure};
use quorate_proto::wire::placement::{Quota, QuotaKeys, QuotaUsage};
use quorate_proto::{RegionId, phrase};

use super::journal::Journal;
use crate::core::cluster::events::Severity;
use crate::core::cluster::tree::{RegionStatus, RegionTree};
use crate::core::replicated::state::ClusterState;

/// The percentage of a limit at which the warning is given.
const WARNING_PERCENT: u128 = 80;
/// The percentage below which the usage must fall before the next warning.
const REARM_PERCENT: u128 = 70;
/// A sample can miss a part of a region's growth. So a quota is scanned if it would be full with
/// this percentage of its unconfirmed bytes added. Each such scan leaves a fifth of the room, so a
/// quota that fills up is scanned only a few times.
const SAMPLING_ERROR_PERCENT: u64 = 25;

/// What is known of the size of a quota's keys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// The estimate, without the regions that also hold other keys.
    pub bytes: u64,
    /// The part of the estimate in regions that have been scanned. A region that a split has just
    /// created only has a share of its parent's size.
    pub measured: u64,
    /// How far `measured` may be from the exact size.
    pub unconfirmed: u64,
    /// What scans have confirmed.
    pub at_least: u64,
    /// The upper bound, or `None` if a region is unknown or not measured.
    pub at_most: Option<u64>,
    /// Whether a region with data holds both the quota's keys and others.
    pub shares_a_region: bool,
}

/// One size of a region.
struct RegionUsage {
    bytes: u64,
    /// How far `bytes` may be from the exact size, or `None` if it is a guess.
    unconfirmed: Option<u64>,
}

impl RegionUsage {
    fn of(info: &RegionStatus, measure: Measure) -> Self {
        let stats = &info.stats;
        let is_measured = info.leader_reported && !stats.is_unmeasured;
        match measure {
            Measure::Live => Self {
                bytes: stats.live_bytes,
                unconfirmed: stats.unconfirmed_live_bytes.filter(|_| is_measured),
            },
            Measure::Stored => Self {
                bytes: stats.bytes,
                unconfirmed: is_measured.then_some(stats.unconfirmed_bytes),
            },
        }
    }
}

impl Usage {
    /// Adds up the size that `quota` limits.
    pub fn counted(quota: &Quota, tree: &RegionTree) -> Self {
        Self::of(&quota::keys(quota), quota::measure(quota), tree)
    }

    /// Adds up one size of the regions of `keys`.
    fn of(keys: &QuotaKeys, measure: Measure, tree: &RegionTree) -> Self {
        let mut usage = Self { at_most: Some(0), ..Self::default() };
        for range in quota::bounds(keys).iter() {
            usage.at_most = usage.at_most.filter(|_| tree.covers(range));
            for info in tree.overlapping(range) {
                let RegionUsage { bytes, unconfirmed } = RegionUsage::of(info, measure);
                let most = unconfirmed.map(|unconfirmed| bytes.saturating_add(unconfirmed));
                usage.at_most = usage.at_most.zip(most).map(|(sum, most)| sum.saturating_add(most));
                if !range.covers(&info.region.range) {
                    usage.shares_a_region |= bytes > 0;
                    continue;
                }
                usage.bytes = usage.bytes.saturating_add(bytes);
                if let Some(unconfirmed) = unconfirmed {
                    let least = bytes.saturating_sub(unconfirmed);
                    usage.measured = usage.measured.saturating_add(bytes);
                    usage.unconfirmed = usage.unconfirmed.saturating_add(unconfirmed);
                    usage.at_least = usage.at_least.saturating_add(least);
                }
            }
        }
        usage
    }

    /// Returns `quota` with the verdict for this usage.
    pub fn judge(self, quota: &Quota) -> Quota {
        let limit_bytes = quota.limit_bytes;
        if limit_bytes == 0 {
            let limits_live_data = quota.limits_live_data;
            return Quota { keys: quota.keys.clone(), limits_live_data, ..Quota::default() };
        }
        let reaches =
            |bytes: u64, percent| u128::from(bytes) * 100 >= u128::from(limit_bytes) * percent;
        let is_exceeded = if quota.is_exceeded {
            self.at_most.is_none_or(|most| most >= limit_bytes)
        } else {
            self.at_least >= limit_bytes
        };
        let stays_nearly_full =
            quota.is_nearly_full && (self.at_most.is_none() || reaches(self.bytes, REARM_PERCENT));
        let needs_scan = if is_exceeded {
            self.bytes < limit_bytes
        } else {
            let unseen_bytes = self.unconfirmed.saturating_mul(SAMPLING_ERROR_PERCENT) / 100;
            self.bytes.saturating_add(unseen_bytes) >= limit_bytes
        };
        Quota {
            is_nearly_full: reaches(self.measured, WARNING_PERCENT) || stays_nearly_full,
            is_exceeded,
            needs_scan,
            ..quota.clone()
        }
    }

    fn is_complete(&self) -> bool {
        self.at_most.is_some() && !self.shares_a_region
    }
}

/// Returns all quotas with their usage.
pub(crate) fn quota_usage(tree: &RegionTree, state: &ClusterState) -> Vec<QuotaUsage> {
    let with_usage = |quota: &Quota| {
        let keys = quota::keys(quota);
        let stored = Usage::of(&keys, Measure::Stored, tree);
        let live = Usage::of(&keys, Measure::Live, tree);
        let counted = if quota.limits_live_data { live } else { stored };
        QuotaUsage {
            quota: Some(quota.clone()),
            used_bytes: stored.bytes,
            live_bytes: Some(live.bytes),
            is_complete: counted.is_complete(),
        }
    };
    state.quotas().quotas.iter().map(with_usage).collect()
}

/// Returns the quotas whose verdicts have changed, with the new ones.
pub(crate) fn changed_verdicts(tree: &RegionTree, state: &ClusterState) -> Vec<Quota> {
    let changed = |old: &Quota| Some(Usage::counted(old, tree).judge(old)).filter(|new| new != old);
    state.quotas().quotas.iter().filter(|it| it.limit_bytes > 0).filter_map(changed).collect()
}

/// Records an event if a quota's verdict has changed in a way that its users notice.
pub(crate) fn announce_verdict(old: &Quota, new: &Quota, now_ms: u64, journal: &mut Journal) {
    let keys = quota::describe(&quota::keys(new));
    let limit = phrase::size(new.limit_bytes);
    let (severity, kind, text) = match (old.is_exceeded, new.is_exceeded) {
        (false, true) => (
            Severity::Warning,
            "quota-exceeded",
            format!("{keys} has reached its quota of {limit}, and refuses writes"),
        ),
        (true, false) => (Severity::Info, "quota-resumed", format!("{keys} accepts writes again")),
        (false, false) if new.is_nearly_full && !old.is_nearly_full => (
            Severity::Warning,
            "quota-nearly-full",
            format!("{keys} has reached {WARNING_PERCENT} % of its quota of {limit}"),
        ),
        (false, false) | (true, true) => return,
    };

    journal.emit(severity, kind, text, RegionId(0), now_ms);
}
