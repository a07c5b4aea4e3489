//! An engine's flush and compaction backlogs, and the thresholds at which they stall writes.

/// One backlog of flush or compaction work.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Backlog {
    /// The current amount.
    pub current: u64,
    /// The largest amount that is expected while background work keeps up.
    pub normal: u64,
    /// The amount at which a write stall is imminent, or 0 if the engine never stalls.
    pub stall_threshold: u64,
}

impl Backlog {
    /// Returns how far the backlog has grown from `normal` (0) towards `stall_threshold` (100). The
    /// result exceeds 100 beyond the stall threshold.
    pub fn percent(self) -> u64 {
        let excess = self.current.saturating_sub(self.normal).saturating_mul(100);
        excess.checked_div(self.stall_threshold.saturating_sub(self.normal)).unwrap_or(0)
    }

    /// Returns the backlog that is closer to its stall threshold.
    pub(crate) fn worse(self, other: Self) -> Self {
        std::cmp::max_by_key(self, other, |backlog| (backlog.percent(), backlog.current))
    }
}

/// The backlogs that can cause a write stall. Each is that of the column family which is closest to
/// its threshold, because one family stalls the writes to all.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WriteDebt {
    /// Full memtables that wait for a flush.
    pub immutable_memtables: Backlog,
    /// SST files in level 0.
    pub level0_files: Backlog,
    /// Estimated bytes that compaction has to rewrite.
    pub pending_compaction_bytes: Backlog,
}

impl WriteDebt {
    /// Returns the highest [`Backlog::percent`].
    pub fn percent(self) -> u64 {
        let compaction = self.level0_files.worse(self.pending_compaction_bytes);
        compaction.worse(self.immutable_memtables).percent()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percent_runs_from_the_normal_level_to_the_stall_threshold() {
        let files = |current| Backlog { current, normal: 8, stall_threshold: 20 };
        assert_eq!([0, 8, 14, 20, 26].map(|it| files(it).percent()), [0, 0, 50, 100, 150]);
        assert_eq!(
            Backlog { stall_threshold: 0, ..files(99) }.percent(),
            0,
            "a backlog without a stall threshold must report 0"
        );

        let immutable_memtables = Backlog { current: 2, normal: 1, stall_threshold: 3 };
        let debt = |level0_files| WriteDebt { immutable_memtables, level0_files, ..<_>::default() };
        assert_eq!([9, 17].map(|it| debt(files(it)).percent()), [50, 75]);
    }
}
