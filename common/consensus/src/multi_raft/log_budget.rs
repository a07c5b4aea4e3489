//! Divides two budgets among a worker's logs: one of the memtable and one of the disk
//! (`docs/design/raft.md#log-truncation`).
//!
//! Quiescent groups do not tick, so those with a long log or a paused member are *reviewed*
//! periodically. All others still cost nothing.

use super::waking::WakeReason;
use super::{MultiRaft, context, touch};
use crate::group::{LogShare, RaftGroup};
use crate::time::Instant;

pub(super) const REVIEW_INTERVAL_TICKS: u64 = 5;
/// The awake groups together keep this many times `truncate_bytes` of log that no member needs.
const TRUNCATION_BUDGET: u64 = 32;
/// A range tombstone for fewer bytes costs more than flushing them.
const MIN_TRUNCATE_BYTES: u64 = 4 << 10;

impl<T> MultiRaft<T> {
    /// Updates the share of each log, and touches the quiescent groups that have work due.
    pub(super) fn review_logs(&mut self, now: Instant) {
        let mut sizes = Vec::with_capacity(self.to_review.len());
        self.to_review.retain(|id| {
            self.groups.get(id).is_some_and(|group| {
                sizes.push(group.log_bytes());
                needs_review(group)
            })
        });
        let configured = self.options.truncate_bytes;
        let divided = configured.saturating_mul(TRUNCATION_BUDGET) / self.awake.len().max(1) as u64;
        self.shared.log_share = LogShare {
            truncate_bytes: divided.max(MIN_TRUNCATE_BYTES).min(configured),
            disk_bytes: self.shared.links.log_budget().map_or(u64::MAX, |it| fair_share(it, sizes)),
        };
        let context = context(&self.options, &self.nodes, &self.shared, now);
        for id in &self.to_review {
            let Some(group) = self.groups.get_mut(id) else { continue };
            let truncates = group.is_truncation_due(&context);
            if truncates && group.is_quiescent() && group.is_leader() {
                self.to_wake.entry(*id).or_insert(WakeReason::LogTruncated);
            }
            if truncates || group.has_offer_due(now) {
                self.awake.insert(*id);
                touch(&mut self.touched, group);
            }
        }
    }
}

pub(super) fn needs_review<T>(group: &RaftGroup<T>) -> bool {
    !group.has_short_log() || group.has_paused_member()
}

/// Returns the size to which the largest logs may grow, or must shrink, for all to fit `budget`.
fn fair_share(mut budget: u64, mut sizes: Vec<u64>) -> u64 {
    sizes.sort_unstable();
    let mut share = budget;
    for (done, size) in sizes.iter().enumerate() {
        share = budget / (sizes.len() - done) as u64;
        if *size > share {
            break;
        }
        budget -= size;
    }
    share
}
