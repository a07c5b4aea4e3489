//! Adds up the regions of each quota, and decides when its writes stop and resume
//! (`docs/design/placement.md#quotas`).
//!
//! A region's size is an estimate, of which its last scan confirms a part. A verdict changes only
//! if it holds whatever the unconfirmed parts are.

use std::sync::Arc;

use quorate_consensus::time::Instant;
use quorate_proto::RegionId;
use quorate_wire::placement::{Quota, QuotaKeys, QuotaUsage};
use quorate_wire::{phrase, quota};

use super::Leader;
use crate::core::cluster::events::Severity;
use crate::core::cluster::tree::{RegionStats, RegionTree};
use crate::core::replicated::state::ClusterState;

/// The percentage of a limit at which the warning is given.
const WARNING_PERCENT: u128 = 80;
/// The percentage below which the usage must fall before the next warning.
const REARM_PERCENT: u128 = 70;

/// What is known of the size of a quota's keys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// The estimate, without the regions that also hold other keys.
    pub bytes: u64,
    /// The part of the estimate in regions that have been scanned. A region that a split has just
    /// created only has a share of its parent's size.
    pub measured: u64,
    /// What scans have confirmed.
    pub at_least: u64,
    /// The upper bound, or `None` if a region is unknown or not measured.
    pub at_most: Option<u64>,
    /// Whether a region with data holds both the quota's keys and others.
    pub shares_a_region: bool,
}

impl Usage {
    /// Adds up the regions of `keys`.
    pub fn of(keys: &QuotaKeys, tree: &RegionTree) -> Self {
        let mut usage = Self { at_most: Some(0), ..Self::default() };
        for range in quota::bounds(keys).ranges() {
            usage.at_most = usage.at_most.filter(|_| tree.covers(range));
            for info in tree.overlapping(range) {
                let RegionStats { bytes, unconfirmed_bytes, is_unmeasured, .. } = info.stats;
                let is_measured = info.leader_reported && !is_unmeasured;
                let most = bytes.saturating_add(unconfirmed_bytes);
                usage.at_most =
                    usage.at_most.filter(|_| is_measured).map(|sum| sum.saturating_add(most));
                if range.covers(&info.region.range) {
                    let measured = if is_measured { bytes } else { 0 };
                    let least = measured.saturating_sub(unconfirmed_bytes);
                    usage.measured = usage.measured.saturating_add(measured);
                    usage.bytes = usage.bytes.saturating_add(bytes);
                    usage.at_least = usage.at_least.saturating_add(least);
                } else {
                    usage.shares_a_region |= bytes > 0;
                }
            }
        }
        usage
    }

    /// Returns `quota` with the verdict for this usage.
    pub fn judge(self, quota: &Quota) -> Quota {
        let (keys, limit_bytes) = (quota.keys.clone(), quota.limit_bytes);
        if limit_bytes == 0 {
            return Quota { keys, ..Quota::default() };
        }
        let reaches =
            |bytes: u64, percent| u128::from(bytes) * 100 >= u128::from(limit_bytes) * percent;
        let is_exceeded = match quota.is_exceeded {
            true => self.at_most.is_none_or(|most| most >= limit_bytes),
            false => self.at_least >= limit_bytes,
        };
        let stays_nearly_full =
            quota.is_nearly_full && (self.at_most.is_none() || reaches(self.bytes, REARM_PERCENT));
        Quota {
            keys,
            limit_bytes,
            is_nearly_full: reaches(self.measured, WARNING_PERCENT) || stays_nearly_full,
            is_exceeded,
            needs_scan: reaches(self.bytes, 100) != is_exceeded,
        }
    }
}

impl Leader {
    /// Returns all quotas with their usage.
    pub fn quota_usage(&self, state: &ClusterState) -> Vec<QuotaUsage> {
        let with_usage = |quota: &Quota| {
            let usage = Usage::of(&quota::keys(quota), &self.tree);
            let is_complete = usage.at_most.is_some() && !usage.shares_a_region;
            QuotaUsage { quota: Some(quota.clone()), used_bytes: usage.bytes, is_complete }
        };
        state.quotas().quotas.iter().map(with_usage).collect()
    }

    /// Returns the quotas whose verdicts have changed, with the new ones.
    pub fn changed_verdicts(&self, state: &ClusterState) -> Vec<Quota> {
        let changed = |old: &Quota| {
            Some(Usage::of(&quota::keys(old), &self.tree).judge(old)).filter(|new| new != old)
        };
        state.quotas().quotas.iter().filter(|it| it.limit_bytes > 0).filter_map(changed).collect()
    }

    /// Follows a change of the replicated quotas with events and region bounds. Returns whether
    /// there was one.
    pub fn follow_quotas(&mut self, state: &ClusterState, now: Instant) -> bool {
        if self.quotas.revision == state.quotas().revision {
            return false;
        }
        let before = std::mem::replace(&mut self.quotas, state.quotas().clone()).quotas;
        Arc::make_mut(&mut self.policy).quota_bounds = state.quota_bounds();
        self.patrol.start_pass(&self.tree);
        for new in &state.quotas().quotas {
            let old = before.iter().find(|old| old.keys == new.keys).cloned().unwrap_or_default();
            let (keys, limit) = (quota::describe(&quota::keys(new)), phrase::size(new.limit_bytes));
            let (severity, kind, text) = match (old.is_exceeded, new.is_exceeded) {
                (false, true) => (
                    Severity::Warning,
                    "quota-exceeded",
                    format!("{keys} has reached its quota of {limit}, and refuses writes"),
                ),
                (true, false) => {
                    (Severity::Info, "quota-resumed", format!("{keys} accepts writes again"))
                }
                (false, false) if new.is_nearly_full && !old.is_nearly_full => (
                    Severity::Warning,
                    "quota-nearly-full",
                    format!("{keys} has reached {WARNING_PERCENT} % of its quota of {limit}"),
                ),
                (false, false) | (true, true) => continue,
            };
            self.emit(severity, kind, text, RegionId(0), self.time_ms(now));
        }
        true
    }
}
