//! The size of the cluster's data, and the warnings about limits: quotas, revisions, and regions
//! that cannot split.

use quorate_proto::keys::TypedKey;
use quorate_proto::limits::MAX_KEY_BYTES;
use quorate_proto::wire::placement::{QuotaUsage, UnsplittableRegion};
use quorate_proto::{RegionId, quota};

use super::report::ClusterReport;
use crate::output;

/// The same share as that at which a quota warns.
const REVISION_WARNING_PERCENT: u32 = 80;

/// Describes an amount of data: `1.5 MiB in 3.0k keys`.
pub(crate) fn describe(bytes: u64, keys: u64) -> String {
    let unit = if keys == 1 { "key" } else { "keys" };
    format!("{} in {} {unit}", output::bytes(bytes), output::count(keys as f64))
}

/// Describes the regions that are too large and cannot split, and the quotas and revisions that are
/// nearly used up.
pub(crate) fn warnings(report: &ClusterReport) -> Vec<String> {
    let data = &report.data;
    let mut warnings: Vec<String> = data.unsplittable.iter().map(warning).collect();
    if let more @ 1.. = data.unsplittable_count.saturating_sub(warnings.len() as u64) {
        warnings.push(format!("{} cannot split either", output::plural(more, "smaller region")));
    }
    warnings.extend(report.quotas.iter().filter_map(quota_warning));
    warnings.extend(revision_warning(report));
    warnings
}

fn revision_warning(report: &ClusterReport) -> Option<String> {
    let percent = report.resilience.revisions_used_percent;
    (percent >= REVISION_WARNING_PERCENT).then(|| {
        format!(
            "{percent} % of the revisions that each second supplies are in use, and at 100 % writes \
             through etcd's API wait, however many nodes there are. Unless they are fine revisions \
             already, you get 16 times as many by copying the keys into a new cluster with \
             `quorate etcd import --fine-revisions`; the SDK's writes need no revisions"
        )
    })
}

fn quota_warning(usage: &QuotaUsage) -> Option<String> {
    let known = usage.quota.as_ref().filter(|it| it.is_nearly_full || it.is_exceeded)?;
    Some(format!(
        "{} uses {} of its quota of {}{}: {}",
        quota::describe(&quota::keys(known)),
        output::bytes(quota::counted_bytes(usage)),
        output::bytes(known.limit_bytes),
        if known.is_exceeded { ", and refuses writes" } else { "" },
        quota::advice(known)
    ))
}

fn warning(region: &UnsplittableRegion) -> String {
    let (id, size) = (RegionId(region.region_id), output::bytes(region.bytes));
    let key = match region.start_key.len() {
        MAX_KEY_BYTES => TypedKey::from_truncated(&region.start_key),
        _ => TypedKey::from_bound(&region.start_key),
    };
    let (cause, remedy) = match key.kind.is_transactional() {
        true => (
            format!("{} versions", output::count(region.keys as f64)),
            "write that key less often, or lower gc.retention_ms",
        ),
        false => ("the value".to_owned(), "shorten that value, or raise split.region_bytes"),
    };
    format!("{id} has {size} and cannot split, because it consists of {cause} of {key}: {remedy}")
}
