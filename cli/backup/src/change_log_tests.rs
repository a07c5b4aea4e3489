//! Runs log backups (*streams*), full backups, prunes and restores on the in-memory repository of
//! the protocol tests, and compares every restore with the history of a model cluster.

use std::time::Duration;

use quorate_proto::{KeyRange, Tso};

use super::*;
use crate::change_log::{self, ChangeLogs};
use crate::replay::ReplayBatch;
use crate::restore::CHECKPOINT_KEY;
use crate::segment::{LoggedChange, SEGMENT_FORMAT, Segment, SegmentName};
use crate::timeline::{ReplayPlan, Timeline};

const LOG_SEEDS: u64 = 300;
const KEYS: [&str; 4] = ["a", "b", "c", "d"];

type Contents = BTreeMap<Bytes, Bytes>;

/// A deliberate bug.
#[derive(Clone, Copy, Debug, PartialEq)]
enum LogMutant {
    /// A stream continues its log after it has lost changes.
    GapIsIgnored,
    /// A full backup records its start as its finish time.
    BaseIsInstantaneous,
    /// A segment claims to be complete up to a time that only its transactional changes reach.
    ProgressIsOverstated,
    /// Readers do not see the floors, the times up to which prunes have deleted segments.
    FloorsAreUnlisted,
    /// A prune keeps only half of the retention period.
    PruneKeepsTooLittle,
}

struct LogModel {
    files: Model,
    mutant: Option<LogMutant>,
    /// Every change, in order. Range deletions apply only to raw keys; other changes apply to both
    /// raw and transactional keys.
    history: RefCell<Vec<LoggedChange>>,
    /// The raw keys of each full backup.
    scans: RefCell<BTreeMap<Tso, Contents>>,
    restores: Cell<usize>,
    violation: RefCell<Option<String>>,
}

impl LogModel {
    fn now(&self) -> Tso {
        Tso::of_ms(self.files.new_id() + 1)
    }

    fn require(&self, holds: bool, what: &str) {
        if !holds {
            self.violation.borrow_mut().get_or_insert_with(|| what.to_owned());
        }
    }

    fn write_to_cluster(&self) {
        let (at, key) = (self.now().0, KEYS[self.files.random_below(KEYS.len())]);
        let (key, value, range_end) = match self.files.random_below(20) {
            0 => (key, None, Some("".into())),
            1 => ("", None, Some(key.into())),
            2..5 => (key, None, None),
            _ => (key, Some(at.to_string().into()), None),
        };
        self.history.borrow_mut().push(LoggedChange {
            at,
            key: key.into(),
            value,
            range_end,
            expires_ms: None,
        });
    }

    fn contents(&self, kind: DataKind, at: Tso) -> Contents {
        let mut contents = Contents::new();
        for change in self.history.borrow().iter().take_while(|change| change.at <= at.0).cloned() {
            match change.range_end.map(|end| KeyRange::new(change.key.clone(), end)) {
                Some(range) => {
                    contents.retain(|key, _| kind != DataKind::Raw || !range.contains(key))
                }
                None => set(&mut contents, change.key, change.value),
            }
        }
        contents
    }

    /// Returns the changes from `position` to a random later time, and moves `position` there.
    fn fetch(&self, position: &mut u64) -> Vec<LoggedChange> {
        let end =
            Tso::of_ms(self.now().physical_ms().saturating_sub(self.files.random_below(12) as u64));
        let after = *position;
        *position = end.0.max(after);
        self.history.borrow().iter().filter(|it| after < it.at && it.at <= end.0).cloned().collect()
    }

    async fn stream(&self) -> BackupResult {
        let head =
            ChangeLogs::read(&self.files, &[]).await?.timelines.get(&0).and_then(Timeline::head);
        let mut last = head.unwrap_or_else(|| SegmentName::origin(0, self.now()));
        let (mut feed_position, mut revision) = (last.origin.0, last.origin.0);
        if head.is_some() {
            let segment = change_log::read_segment(&self.files, &last).await??;
            (feed_position, revision) =
                (segment.feed_position, segment.watch_revision.parse().unwrap());
        }
        for _ in 0..8 {
            if self.files.random_below(30) == 0 {
                let origin = self.now();
                (feed_position, revision) = (origin.0, origin.0);
                if self.mutant != Some(LogMutant::GapIsIgnored) {
                    last = SegmentName::origin(0, origin);
                }
            }
            let (mut transactional, raw) =
                (self.fetch(&mut feed_position), self.fetch(&mut revision));
            transactional.retain(|change| change.range_end.is_none());
            self.files.step().await?;
            let is_overstated = self.mutant == Some(LogMutant::ProgressIsOverstated);
            last = last.next(
                self.now(),
                Tso(if is_overstated { feed_position } else { feed_position.min(revision) }),
            );
            let (format, watch_revision, keyspaces) =
                (SEGMENT_FORMAT, revision.to_string(), Vec::new());
            let segment = Segment {
                format,
                transactional,
                raw,
                feed_position,
                watch_revision,
                keyspaces,
                ..Segment::default()
            };
            self.files.create(&last.path(), segment.to_file(&last)).await?;
        }
        Ok(())
    }

    async fn back_up(&self) -> BackupResult {
        let (at, mut raw) = (self.now(), Contents::new());
        let mut manifest = new_manifest(0, at.physical_ms());
        self.files.step().await?;
        self.files.write("pending/0", manifest.encode().into());
        for key in KEYS {
            self.files.step().await?;
            raw.extend(self.contents(DataKind::Raw, Tso::MAX).remove_entry(key.as_bytes()));
        }
        let is_instantaneous = self.mutant == Some(LogMutant::BaseIsInstantaneous);
        manifest.finished = Some(if is_instantaneous { at.0 } else { self.now().0 });
        self.scans.borrow_mut().insert(at, raw);
        publish(&self.files, &manifest, self.files.new_id()).await?;
        self.files.remove(&["pending/0"]).await
    }

    async fn prune(&self) -> BackupResult {
        let mut backups = Inventory::read(&self.files, &[]).await?.backups;
        backups.retain(|_| self.files.random_below(5) == 0);
        delete_backups(&self.files, &backups).await?;
        let keep_ms =
            (self.files.random_below(2) == 0).then(|| self.files.random_below(150) as u64);
        let divisor = if self.mutant == Some(LogMutant::PruneKeepsTooLittle) { 2 } else { 1 };
        let logs = ChangeLogs::read(&self.files, &[]).await?;
        let trims =
            logs.plan_trims(keep_ms.map(|ms| Duration::from_millis(ms / divisor)), self.now());
        for (_, trim) in &trims {
            let before = &logs.timelines[&0];
            let mut after = Timeline { floor: trim.floor, ..before.clone() };
            after.segments.retain(|_, segment| !trim.segments.contains(segment));
            self.require(
                after.head() == before.head(),
                "a prune deletes the segment from which a stream resumes",
            );
            let end_ms = before.head().unwrap().until_ts.physical_ms();
            let kept = (keep_ms.map_or(0, |ms| end_ms.saturating_sub(ms))..=end_ms).map(Tso::of_ms);
            let restorable = |timeline: &Timeline| {
                let windows = timeline.windows();
                kept.clone()
                    .filter(|at| windows.iter().any(|it| (it.from..=it.until).contains(at)))
                    .count()
            };
            self.require(
                restorable(before) == restorable(&after),
                "a prune shortens the retained period",
            );
        }
        change_log::delete_segments(&self.files, &trims).await
    }

    /// Restores both ends of each restorable period and some random times.
    async fn restore_samples(&self, expects_loss: bool) -> BackupResult {
        let logs = ChangeLogs::read(&self.files, &[]).await?;
        self.require(
            logs.missing_segment_messages(&self.files).is_empty() != expects_loss,
            "wrong report of lost segments",
        );
        let windows: Vec<_> = logs.windows().map(|(_, it)| it.from..=it.until).collect();
        let ends = windows
            .iter()
            .flat_map(|it| [it.start().prev(), *it.start(), *it.end(), it.end().next()]);
        let random = (0..4)
            .map(|_| Tso::of_ms(self.files.random_below(self.now().physical_ms() as usize) as u64));
        for at in ends.chain(random) {
            let plan = logs.plan(&self.files, at, None);
            self.require(
                plan.is_ok() == windows.iter().any(|it| it.contains(&at)),
                "restore planning disagrees with the listed restorable periods",
            );
            if let Ok(plan) = plan {
                self.restore(&plan).await?;
            }
        }
        Ok(())
    }

    async fn restore(&self, plan: &ReplayPlan) -> BackupResult {
        let mut transactional = self.contents(DataKind::Transactional, plan.base.snapshot_ts);
        let mut raw = self.scans.borrow()[&plan.base.snapshot_ts].clone();
        raw.insert(CHECKPOINT_KEY.into(), Bytes::new());
        // The restore is killed once, and resumes from an earlier checkpoint.
        let killed_at = self.files.random_below(plan.segments.len() + 1);
        for name in plan.segments[..killed_at]
            .iter()
            .chain(&plan.segments[self.files.random_below(killed_at + 1)..])
        {
            let batch =
                ReplayBatch::new(change_log::read_segment(&self.files, name).await??, plan, b"");
            raw.retain(|key, _| !batch.deleted_ranges.iter().any(|range| range.contains(key)));
            batch.raw.into_iter().for_each(|(key, put)| set(&mut raw, key, put.map(|it| it.value)));
            batch
                .transactional
                .into_iter()
                .for_each(|(key, value)| set(&mut transactional, key, value));
        }
        self.require(raw.remove(CHECKPOINT_KEY).is_some(), "the replay deletes its checkpoint");
        self.require(raw == self.contents(DataKind::Raw, plan.target_ts), "raw keys differ");
        self.require(
            transactional == self.contents(DataKind::Transactional, plan.target_ts),
            "transactional keys differ",
        );
        self.restores.update(|count| count + 1);
        Ok(())
    }

    /// Runs four processes at a time, and pauses and crashes them between file operations.
    fn interleave(&self) {
        let start = || match self.files.random_below(8) {
            0..3 => self.stream().boxed_local(),
            3..5 => self.back_up().boxed_local(),
            5..7 => self.prune().boxed_local(),
            _ => self.restore_samples(false).boxed_local(),
        };
        let mut processes = [(); 4].map(|()| start());
        let mut context = Context::from_waker(Waker::noop());
        self.files.has_faults.set(true);
        for _ in 0..60 {
            let process = &mut processes[self.files.random_below(4)];
            for _ in 0..self.files.random_below(16) {
                if self.files.random_below(3) == 0 {
                    self.write_to_cluster();
                }
                if process.poll_unpin(&mut context).is_ready() || self.files.random_below(80) == 0 {
                    *process = start();
                }
            }
        }
        self.files.has_faults.set(false);
    }

    /// Checks the final repository, and then again without one of its segments.
    async fn check_with_loss(&self) -> BackupResult {
        self.restore_samples(false).await?;
        let Timeline { segments, floor, .. } =
            ChangeLogs::read(&self.files, &[]).await?.timelines.remove(&0).unwrap_or_default();
        let parents = segments.values().filter_map(|child| segments.get(&child.parent));
        let parents: Vec<_> = parents.filter(|parent| parent.sealed_ts > floor).collect();
        if !parents.is_empty() {
            self.files.remove(&[&parents[self.files.random_below(parents.len())].path()]).await?;
            self.restore_samples(true).await?;
        }
        Ok(())
    }
}

fn set(contents: &mut Contents, key: Bytes, value: Option<Bytes>) {
    match value {
        Some(value) => contents.insert(key, value),
        None => contents.remove(&key),
    };
}

/// Returns the number of completed restores, or the first violation.
fn simulate(seed: u64, mutant: Option<LogMutant>) -> Result<usize, String> {
    let unlisted =
        (mutant == Some(LogMutant::FloorsAreUnlisted)).then_some(Mutant::Unlisted("floors"));
    let (history, scans, restores, violation) = Default::default();
    let model =
        LogModel { files: Model::new(seed, unlisted), mutant, history, scans, restores, violation };
    model.interleave();
    model.check_with_loss().now_or_never().unwrap().map_err(|failure| failure.message)?;
    model.violation.take().map_or(Ok(model.restores.get()), Err)
}

#[test]
fn restores_are_exact_despite_crashes_concurrent_streams_gaps_and_prunes() {
    let run = |seed| simulate(seed, None).unwrap_or_else(|why| panic!("seed {seed}: {why}"));
    let restores: usize = (0..LOG_SEEDS).map(run).sum();
    assert!(restores as u64 > 3 * LOG_SEEDS, "only {restores} restores");
}

#[test]
fn the_log_model_detects_each_injected_bug() {
    use LogMutant::*;
    for mutant in [
        GapIsIgnored,
        BaseIsInstantaneous,
        ProgressIsOverstated,
        FloorsAreUnlisted,
        PruneKeepsTooLittle,
    ] {
        assert!((0..LOG_SEEDS).any(|seed| simulate(seed, Some(mutant)).is_err()), "{mutant:?}");
    }
}
