//! Range deletions that change feeds and continuous backups can follow
//! (`docs/design/feeds.md#history-gaps`).
//!
//! Removing a range's records would also remove commits that a backup has yet to read. So a
//! [`KeyDeletion`] ends the transactions that have locks in the range, and then commits a delete of
//! each key, page by page.

use quorate_engine::{EngineError, Reader, WriteBatch};
use quorate_proto::wire::tikvpb::batch_commands_response::response::Cmd as ResponseCmd;
use quorate_proto::{KeyRange, RegionId, Tso};

use super::command::Evaluation;
use crate::core::format::keys;
use crate::core::mvcc::{self, MvccReader};
use crate::core::state::history_gaps;

/// A deletion in progress. Its ranges are memcomparable.
#[derive(Clone, Debug)]
pub(in crate::core) struct KeyDeletion {
    start_ts: Tso,
    /// The range whose locks have not been resolved yet.
    unresolved: Option<KeyRange>,
    /// The range whose keys have not been deleted yet.
    pub(super) rest: KeyRange,
    /// The value of `rest` once the current page is applied.
    next: Option<KeyRange>,
}

impl KeyDeletion {
    /// Returns true if a range deletion in this region must not leave a history gap: the region has
    /// too many, or it has a timed watch, as it does for as long as a continuous backup can resume.
    pub(super) fn is_required(
        reader: &dyn Reader,
        region: RegionId,
        time_ms: u64,
    ) -> Result<bool, EngineError> {
        let state = keys::read_apply_state(reader, region)?.unwrap_or_default();
        let feed = state.raw.and_then(|raw| raw.feed).unwrap_or_default();
        Ok((feed.is_timed && time_ms <= feed.until_ms)
            || history_gaps::is_full(&state.history_gaps))
    }

    /// Starts a deletion at a fresh timestamp.
    pub(super) fn new(range: KeyRange, start_ts: Tso) -> Self {
        Self { start_ts, unresolved: Some(range.clone()), rest: range, next: None }
    }

    pub(super) fn evaluate(&mut self, view: &MvccReader<'_>) -> Result<Evaluation, EngineError> {
        // Each lock gets one attempt, so that busy or unreachable keys cannot block the deletion.
        while let Some(range) = &self.unresolved {
            let mut page = mvcc::scan_locks(view, range, 0, |lock_ts| lock_ts < self.start_ts)?;
            self.unresolved = page.rest.take();
            if !page.locks.is_empty() {
                return Ok(Evaluation::NeedsResolution(page.infos().collect()));
            }
        }
        let (commit, next) = mvcc::plan_deletion(view, &self.rest, self.start_ts)?;
        self.next = next;
        Ok(match commit {
            Some(commit) => Evaluation::NeedsTimestamp(commit),
            None => Evaluation::Done(WriteBatch::new(), ResponseCmd::DeleteRange(Box::default())),
        })
    }

    /// Advances to the next page. Returns true if there is one.
    pub(super) fn next_page(&mut self) -> bool {
        let Some(next) = self.next.take() else { return false };
        self.rest = next;
        true
    }
}
