//! The split checker: ensures that the same placement rules and quotas cover all keys of a region.
//!
//! A region that spans a rule boundary must obey the rules on both sides. This checker splits it at
//! the boundary, so that each part follows only its own. Splits by size are decided by the
//! stores, which know the sizes, and splits by load by the load-split scheduler.

use super::CheckResult;
use crate::core::changes::operators::{BY_BOUNDARY, OperatorCandidate, OperatorGoal};
use crate::core::cluster::tree::RegionStatus;
use crate::core::scheduling::split::MAX_KEYS_PER_SPLIT;
use crate::core::scheduling::view::ClusterView;

/// The checker's user-visible name.
pub const NAME: &str = BY_BOUNDARY;

/// Proposes a split if the region spans the boundary of a placement rule or a quota. Without
/// `may_split`, its last split has just failed.
pub fn check(view: &ClusterView, info: &RegionStatus, may_split: bool) -> CheckResult {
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
    if !may_split {
        return CheckResult::Blocked(format!(
            "the split at a {what} boundary has failed, and is retried"
        ));
    }
    CheckResult::Repair(OperatorCandidate {
        region: info.region.id,
        epoch: info.region.epoch,
        goal: OperatorGoal::Split { keys },
        proposer: NAME,
        reason: format!("the region spans a {what} boundary"),
    })
}
