//! Decides, for one cluster, which times can be restored and which log segments can be deleted
//! (`docs/design/feeds.md#continuous-backup`). Does no IO.
//!
//! Each segment names its parent, so segments form *chains*. Concurrent log backups (*streams*)
//! fork a chain, and each branch is valid by itself. A time can be restored from a full backup (a
//! *base*) that had finished by then, and an unbroken chain from the start of that backup to that
//! time. Copies of a cluster share its id, so the base must also belong to the log's history.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_proto::{Tso, history::TimestampHistory};

use crate::segment::SegmentName;

/// The full backups and log segments of one cluster.
#[derive(Clone, Debug, Default)]
pub(crate) struct Timeline {
    /// Segments sealed up to this time may have been pruned, and earlier backups are not bases.
    pub(crate) floor: Tso,
    /// The segments, by the timestamp at which each was closed (`sealed_ts`).
    pub(crate) segments: BTreeMap<Tso, SegmentName>,
    /// The `sealed_ts` of the segments that [`Self::discard`] has removed from `segments`.
    pub(crate) damaged: BTreeSet<Tso>,
    pub(crate) bases: Vec<BaseBackup>,
    /// The timestamps of unfinished backups.
    pub(crate) unfinished_backups: Vec<Tso>,
    /// The history that each log has followed, by its `origin`. Older releases recorded none.
    pub(crate) histories: BTreeMap<Tso, TimestampHistory>,
}

/// A complete backup that records when it finished.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct BaseBackup {
    pub(crate) name: String,
    pub(crate) snapshot_ts: Tso,
    /// The backup may contain changes to raw keys up to this time.
    pub(crate) finished_ts: Tso,
}

/// A period that can be restored, including both ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Window {
    /// The first time that can be restored.
    pub from: Tso,
    /// The last time that can be restored.
    pub until: Tso,
}

/// The files that restore the time `target_ts`.
#[derive(Clone, Debug)]
pub(crate) struct ReplayPlan {
    pub(crate) target_ts: Tso,
    pub(crate) base: BaseBackup,
    /// Oldest first.
    pub(crate) segments: Vec<SegmentName>,
}

/// The part of a log that a prune deletes.
#[derive(Debug)]
pub(crate) struct LogTrim {
    pub(crate) floor: Tso,
    pub(crate) segments: Vec<SegmentName>,
}

impl Timeline {
    /// Returns the segment from which a stream resumes.
    pub(crate) fn head(&self) -> Option<SegmentName> {
        self.segments.values().max_by_key(|segment| (segment.until_ts, segment.sealed_ts)).copied()
    }

    /// Leaves a damaged segment out of all further decisions.
    pub(crate) fn discard(&mut self, segment: &SegmentName) {
        self.segments.remove(&segment.sealed_ts);
        self.damaged.insert(segment.sealed_ts);
    }

    /// Returns the minimum `snapshot_ts` of a base for the chain that ends with segment `sealed`.
    pub(crate) fn chain_start(&self, sealed: Tso) -> Tso {
        self.ancestry(sealed).last().map_or(sealed, |first| first.parent).max(self.floor)
    }

    /// Returns the bases for a chain of the log `origin` whose [`Self::chain_start`] is `start`.
    pub(crate) fn bases_from(&self, start: Tso, origin: Tso) -> impl Iterator<Item = &BaseBackup> {
        self.bases
            .iter()
            .filter(move |base| base.snapshot_ts >= start && !self.is_forked(base, origin))
    }

    /// Returns the backups that were taken while a log was written, but in another history.
    pub(crate) fn forked_backups(&self) -> impl Iterator<Item = &BaseBackup> {
        self.bases.iter().filter(|base| self.is_forked_from_its_log(base))
    }

    /// Returns the restorable periods, which are disjoint and sorted.
    pub(crate) fn windows(&self) -> Vec<Window> {
        let mut windows: Vec<Window> = Vec::new();
        for ((start, origin), until) in self.chain_ends() {
            let from = self.bases_from(start, origin).map(|base| base.finished_ts).min();
            let Some(from) = from.filter(|from| *from <= until) else { continue };
            match windows.last_mut() {
                Some(last) if from <= last.until => last.until = last.until.max(until),
                Some(_) | None => windows.push(Window { from, until }),
            }
        }
        windows
    }

    /// Returns the last time that can be restored from the base called `name`, or else from any.
    pub(crate) fn latest(&self, name: Option<&str>) -> Option<Tso> {
        self.chain_ends().into_values().filter(|end| self.plan(*end, name).is_some()).max()
    }

    /// Plans a restore from the base called `name`, or else from the newest suitable one.
    pub(crate) fn plan(&self, at: Tso, name: Option<&str>) -> Option<ReplayPlan> {
        let is_suitable = |base: &&BaseBackup| {
            base.finished_ts <= at && name.is_none_or(|name| name == base.name)
        };
        let chains = self.chain_ends().into_iter().filter(|(_, until)| *until >= at);
        let bases = chains.flat_map(|((start, origin), _)| self.bases_from(start, origin));
        let base = bases.filter(is_suitable).max_by_key(|base| base.snapshot_ts)?.clone();
        let (_, last) = self.with_chain_starts().find(|(start, last)| {
            *start <= base.snapshot_ts && last.until_ts >= at && !self.is_forked(&base, last.origin)
        })?;
        let needed = self
            .ancestry(last.sealed_ts)
            .take_while(|segment| segment.sealed_ts > base.snapshot_ts);
        let mut segments: Vec<_> = needed.copied().collect();
        segments.reverse();
        Some(ReplayPlan { target_ts: at, base, segments })
    }

    /// Plans a restore of the time at which the newest base inside a window finished. If those
    /// segments are intact, no older base can restore a later time than that base.
    pub(crate) fn plan_newest_base(&self) -> Option<ReplayPlan> {
        let mut bases = Vec::from_iter(&self.bases);
        bases.sort_by_key(|base| base.snapshot_ts);
        bases.iter().rev().find_map(|base| self.plan(base.finished_ts, Some(base.name.as_str())))
    }

    /// Returns the bases that retention must keep: the newest one inside a window, and the newest
    /// one of the head's chain, whose finish time the log may not cover yet. They are usually the
    /// same.
    pub(crate) fn newest_bases(&self) -> impl Iterator<Item = &BaseBackup> {
        let restorable =
            self.plan_newest_base().and_then(|plan| self.bases.iter().find(|it| **it == plan.base));
        let current = self.head().and_then(|head| {
            self.bases_from(self.chain_start(head.sealed_ts), head.origin)
                .max_by_key(|base| base.snapshot_ts)
        });
        restorable.into_iter().chain(current)
    }

    /// Returns the bases of the log's last `keep`: in each chain, the newest one before that period
    /// and all later ones. Without the later ones, the start of the log could never advance.
    pub(crate) fn bases_within(&self, keep: Duration, now: Tso) -> Vec<&BaseBackup> {
        let (cutoff, mut kept) = (self.cutoff(keep, now), Vec::new());
        for ((start, origin), until) in self.chain_ends() {
            if until >= cutoff {
                let bases = self.bases_from(start, origin).filter(|it| it.finished_ts <= until);
                let (before, inside): (Vec<_>, Vec<_>) =
                    bases.partition(|it| it.finished_ts <= cutoff);
                kept.extend(before.into_iter().max_by_key(|base| base.snapshot_ts));
                kept.extend(inside);
            }
        }
        kept
    }

    /// Returns the `sealed_ts` of parents that are absent although no prune deleted them.
    pub(crate) fn missing_segments(&self) -> BTreeSet<Tso> {
        let children = self.segments.values().filter(|it| it.parent > it.origin.max(self.floor));
        let is_absent = |it: &Tso| !self.segments.contains_key(it) && !self.damaged.contains(it);
        children.map(|it| it.parent).filter(is_absent).collect()
    }

    /// Selects the segments that precede every base. With `keep`, only that much time before the
    /// end of the log must stay restorable. The head always stays, so that a stream can resume,
    /// and so does the log of the last restorable time.
    pub(crate) fn plan_trim(&self, keep: Option<Duration>, now: Tso) -> Option<LogTrim> {
        let head = self.head()?;
        let mut log_ends: BTreeMap<_, _> =
            self.segments.values().map(|it| (it.origin, it.sealed_ts)).collect();
        log_ends.insert(head.origin, Tso::MAX);
        let is_logged =
            |at: &Tso| *at >= self.floor && log_ends.range(..=*at).any(|(_, end)| at < end);
        let cutoff = keep.map_or(Tso::ZERO, |keep| self.cutoff(keep, now));
        let bases = || {
            self.bases
                .iter()
                .filter(|base| is_logged(&base.snapshot_ts) && !self.is_forked_from_its_log(base))
        };
        let at_cutoff =
            bases().filter(|base| base.finished_ts <= cutoff).map(|base| base.snapshot_ts).max();
        let oldest = bases()
            .map(|base| base.snapshot_ts)
            .chain(self.unfinished_backups.iter().copied().filter(is_logged))
            .min();
        let needed = self.plan_newest_base().map_or(Tso::MAX, |plan| plan.base.snapshot_ts);
        let floor = at_cutoff.or(oldest).unwrap_or(head.sealed_ts).min(needed).max(self.floor);
        let old = self.segments.range(..=floor).map(|(_, segment)| *segment);
        Some(LogTrim { floor, segments: old.filter(|segment| *segment != head).collect() })
    }

    /// Counts `keep` back from the end of the log or from `now`, whichever is earlier, so that
    /// nothing expires early if only one of those times came from a clock that is ahead.
    fn cutoff(&self, keep: Duration, now: Tso) -> Tso {
        let end = self.head().map_or(now, |head| head.until_ts.min(now));
        Tso::of_ms(Duration::from_millis(end.physical_ms()).saturating_sub(keep).as_millis() as u64)
    }

    /// Returns whether `base` is known to belong to another history than the log `origin`.
    fn is_forked(&self, base: &BaseBackup, origin: Tso) -> bool {
        self.histories.get(&origin).is_some_and(|history| {
            base.finished_ts.physical_ms() <= history.now_ms && history.excludes(base.finished_ts)
        })
    }

    fn is_forked_from_its_log(&self, base: &BaseBackup) -> bool {
        let log = self.histories.range(..=base.snapshot_ts).next_back();
        log.is_some_and(|(origin, _)| self.is_forked(base, *origin))
    }

    /// Returns the highest `until_ts` for each [`Self::chain_start`] and `origin`.
    fn chain_ends(&self) -> BTreeMap<(Tso, Tso), Tso> {
        let mut ends = BTreeMap::<_, Tso>::new();
        for (start, segment) in self.with_chain_starts() {
            let end = ends.entry((start, segment.origin)).or_default();
            *end = segment.until_ts.max(*end);
        }
        ends
    }

    /// Returns a segment and its ancestors, newest first, up to the first absent one.
    fn ancestry(&self, sealed: Tso) -> impl Iterator<Item = &SegmentName> {
        std::iter::successors(self.segments.get(&sealed), |child| self.segments.get(&child.parent))
    }

    /// Returns every segment with its [`Self::chain_start`], oldest first.
    fn with_chain_starts(&self) -> impl Iterator<Item = (Tso, &SegmentName)> {
        let mut starts = BTreeMap::new();
        self.segments.values().map(move |segment| {
            let start =
                starts.get(&segment.parent).copied().unwrap_or(segment.parent.max(self.floor));
            starts.insert(segment.sealed_ts, start);
            (start, segment)
        })
    }
}

#[cfg(test)]
#[path = "timeline_tests.rs"]
mod tests;
