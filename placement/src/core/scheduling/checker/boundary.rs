//! The split checker: ensures that the same placement rules and quotas cover all keys of a region.
//!
//! A region that spans a rule boundary follows the rules at its start key. This checker splits it
//! at the boundary, so that each part follows its own rules. Splits by size are decided by the
//! stores, which know the sizes, and splits by load by the load-split scheduler.

use super::CheckResult;
use crate::core::changes::operators::{OperatorCandidate, OperatorGoal};
use crate::core::cluster::tree::RegionStatus;
use crate::core::scheduling::split::MAX_KEYS_PER_SPLIT;
use crate::core::scheduling::view::ClusterView;

/// The checker's user-visible name.
pub const NAME: &str = "split-checker";

/// Proposes a split if the region spans the boundary of a placement rule or a quota.
pub fn check(view: &ClusterView, info: &RegionStatus) -> CheckResult {
    if info.is_sentinel() || !info.leader_reported {
        return CheckResult::Healthy;
    }
    let mut keys = view.policy.split_keys(&info.region.range);
    // Any remaining boundaries are handled after this split.
    keys.truncate(MAX_KEYS_PER_SPLIT);
    if keys.is_empty() {
        return CheckResult::Healthy;
    }
    let what = if view.policy.quota_bounds.contains(&keys[0]) { "quota" } else { "placement rule" };
    CheckResult::Repair(OperatorCandidate {
        region: info.region.id,
        epoch: info.region.epoch,
        goal: OperatorGoal::Split { keys },
        proposer: NAME,
        reason: format!("the region spans a {what} boundary"),
    })
}
