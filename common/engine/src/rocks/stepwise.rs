//! Compacts in steps that fit into little disk space. See `docs/design/engine.md#compactions`.
//!
//! RocksDB's own compactions take all of level 0, and every file that a sparse file overlaps. Here
//! a step moves only as many files down as fit, and first cuts a file that overlaps too much into
//! pieces. Automatic compactions pause meanwhile, so that a step has the space to itself. A step
//! starts only if its output is known to fit, because RocksDB is slow to cancel one.

use std::collections::BTreeSet;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use rocksdb::properties;

use super::damage::{self, LiveSst};
use super::{RocksShared, blob_gc, ffi, output_size};
use crate::{Cf, EngineError, space};

const LAST_LEVEL: i32 = 6;
/// Maximum input of a step that combines several files of a level.
pub(super) const STEP_BYTES: u64 = 512 << 20;
/// Maximum number of steps per family in one call, so that other maintenance is not held up.
const MAX_STEPS: usize = 64;
/// A file that cannot be cut at block boundaries is cut into single keys, up to this size.
const MAX_SINGLE_KEYS_BYTES: u64 = 128 << 10;
/// The disk space that a file with a single key takes, with a margin.
const SINGLE_KEY_FILE_BYTES: u64 = 8 << 10;
/// A step leaves at least a quarter of the free space. It is cancelled if other writers leave less
/// than `1 / CANCEL_DIVISOR` of it, and less than [`MAX_CANCEL_BYTES`].
const CANCEL_DIVISOR: u64 = 8;
const MAX_CANCEL_BYTES: u64 = 256 << 20;
/// Files that could not be compacted are tried again after this many calls of [`compact`].
const RETRY_CALLS: u32 = 20;

/// The state kept between calls. Its lock admits one [`Pause`] at a time.
#[derive(Default)]
pub(super) struct Stepwise(Mutex<StepwiseState>);

#[derive(Default)]
struct StepwiseState {
    calls: u32,
    /// The files that could not be compacted.
    skipped: BTreeSet<u64>,
    /// The pieces of cut files. All are moved down, so that no tiny files remain.
    pieces: BTreeSet<u64>,
    /// The files that cutting has not made smaller.
    indivisible: BTreeSet<u64>,
}

/// Exclusive use of the free space. Automatic compactions stop at [`Pause::begin`], and resume
/// when this is dropped.
pub(super) struct Pause<'a> {
    shared: &'a RocksShared,
    state: MutexGuard<'a, StepwiseState>,
    has_begun: bool,
}

impl<'a> Pause<'a> {
    pub(super) fn new(shared: &'a RocksShared) -> Self {
        Self { shared, state: shared.stepwise.0.lock(), has_begun: false }
    }

    /// Stops automatic compactions and blob collection, and waits for those that are running.
    pub(super) fn begin(&mut self) -> Result<(), EngineError> {
        if !std::mem::replace(&mut self.has_begun, true) {
            self.disable_compactions(true)?;
            blob_gc::stop(self.shared)?;
            while self.shared.property(Cf::Data, properties::NUM_RUNNING_COMPACTIONS) > 0 {
                std::thread::sleep(Duration::from_millis(10));
            }
            self.shared.compaction_limit.set_lifted(true);
        }
        Ok(())
    }

    fn disable_compactions(&self, is_disabled: bool) -> Result<(), EngineError> {
        let option = || [("disable_auto_compactions", is_disabled.to_string())];
        // A failure in one family must not skip the others.
        Cf::ALL.map(|cf| self.shared.set_options(cf, option())).into_iter().collect()
    }

    /// Compacts files into files of `file_bytes` in `level`. The output must fit on the disk. The
    /// error is RocksDB's message.
    pub(super) fn run(
        &self,
        files: &[&LiveSst],
        level: i32,
        file_bytes: u64,
    ) -> Result<(), String> {
        let (database, family) = (self.shared.database(), files[0].family(self.shared));
        let numbers: Vec<_> = files.iter().map(|file| file.number).collect();
        let free = || space(database.path()).map(|it| it.available);
        let floor = (free().unwrap_or(0) / CANCEL_DIVISOR).min(MAX_CANCEL_BYTES);
        let is_running_out = || free().is_some_and(|free| free < floor);
        ffi::compact_files(database, family, &numbers, level, file_bytes, &is_running_out)
    }
}

impl Drop for Pause<'_> {
    fn drop(&mut self) {
        if self.has_begun {
            self.shared.compaction_limit.set_lifted(false);
            // RocksDB applies an option even if it cannot write its OPTIONS file.
            let _ = self.disable_compactions(false);
        }
    }
}

/// Moves the files for which `is_due` is true towards the last level. It is called with a file and
/// all files of its family. `space` returns the bytes that a step may use; 0 ends the work. Returns
/// true if nothing is left to do.
pub(super) fn compact(
    shared: &RocksShared,
    is_due: &dyn Fn(&LiveSst, &[LiveSst]) -> bool,
    space: &dyn Fn() -> u64,
) -> Result<bool, EngineError> {
    let (mut pause, mut families) = (Pause::new(shared), Cf::ALL.to_vec());
    pause.state.calls += 1;
    if pause.state.calls >= RETRY_CALLS {
        let (live, mut pieces) = (damage::live_files(shared)?, pause.state.pieces.clone());
        pieces.retain(|number| live.contains_key(number));
        *pause.state = StepwiseState { pieces, ..StepwiseState::default() };
    }
    for _ in 0..MAX_STEPS {
        for cf in std::mem::take(&mut families) {
            let (files, space) = (list(shared, cf)?, space());
            if space == 0 {
                return Ok(false);
            }
            let state = &*pause.state;
            let is_due =
                |file: &LiveSst| state.pieces.contains(&file.number) || is_due(file, &files);
            let fits = |step: &Step<'_>| step.fits(shared, space);
            match plan(&files, &is_due, state, space, &fits) {
                None => continue,
                Some(Plan::Skip(files)) => {
                    tracing::debug!(family = cf.name(), space, "a compaction does not fit");
                    pause.state.skipped.extend(files.iter().map(|file| file.number));
                }
                Some(Plan::Run(step)) if pause.has_begun => {
                    execute(&mut pause, cf, &files, &step, space)?;
                }
                // Running compactions change the files, so plan again.
                Some(Plan::Run(_)) => pause.begin()?,
            }
            families.push(cf);
        }
    }
    Ok(families.is_empty())
}

/// Lists a family's files by level: level 0 from the oldest file on, other levels in key order.
pub(super) fn list(shared: &RocksShared, cf: Cf) -> Result<Vec<LiveSst>, EngineError> {
    let mut files = damage::files_by_level(shared)?;
    files.retain(|file| file.cf == Some(cf));
    let level_0 = files.partition_point(|file| file.level == 0);
    files[..level_0].reverse();
    Ok(files)
}

/// A compaction of adjacent files of one level.
pub(super) struct Step<'a> {
    pub(super) files: Vec<&'a LiveSst>,
    pub(super) level: i32,
    /// The files of `level` that are merged with `files`.
    overlapped: Vec<&'a LiveSst>,
    /// If set, the files are only cut into about this many pieces.
    pieces: Option<u64>,
}

impl<'a> Step<'a> {
    /// Returns the step that rewrites files within their level.
    pub(super) fn in_place(run: &'a [LiveSst], all: &'a [LiveSst]) -> Self {
        let (level, run): (_, Vec<_>) = (run[0].level, run.iter().collect());
        let files = if level == 0 { run } else { overlapping(&run, level, all) };
        Self { files, level, overlapped: Vec::new(), pieces: None }
    }

    /// Returns the step that merges files into the next level that overlaps them.
    pub(super) fn down(run: &'a [LiveSst], all: &'a [LiveSst]) -> Self {
        let mut step = Self::in_place(run, all);
        while step.level < LAST_LEVEL && step.overlapped.is_empty() {
            step.level += 1;
            step.overlapped = overlapping(&step.files, step.level, all);
        }
        step
    }

    pub(super) fn input_bytes(&self) -> u64 {
        self.files.iter().chain(&self.overlapped).map(|file| file.size).sum()
    }

    /// Returns true if the output takes at most `space` bytes.
    fn fits(&self, shared: &RocksShared, space: u64) -> bool {
        // Level 0 is listed from the oldest file on.
        let newest_first = self.files.iter().rev().chain(&self.overlapped).copied();
        self.input_bytes() <= space
            || output_size::fits(shared, &newest_first.collect::<Vec<_>>(), space)
    }
}

/// What to do next in a family.
enum Plan<'a> {
    Run(Step<'a>),
    /// No step for these files fits.
    Skip(&'a [LiveSst]),
}

/// Returns the files of a level that RocksDB adds to a compaction of `files`: those that overlap
/// them, and their neighbours that share a boundary key.
fn overlapping<'a>(files: &[&LiveSst], level: i32, all: &'a [LiveSst]) -> Vec<&'a LiveSst> {
    let start = files.iter().map(|file| &file.smallest).min();
    let end = files.iter().map(|file| &file.largest).max();
    let all = &all[all.partition_point(|file| file.level < level)..];
    let all = &all[..all.partition_point(|file| file.level == level)];
    let mut from = all.partition_point(|file| Some(&file.largest) < start);
    let mut to = all.partition_point(|file| Some(&file.smallest) <= end);
    let touch = |at: usize| at > 0 && at < all.len() && all[at - 1].largest == all[at].smallest;
    while from < to && (touch(from) || touch(to)) {
        (from, to) = (from - usize::from(touch(from)), to + usize::from(touch(to)));
    }
    all[from..to].iter().collect()
}

/// Picks the next step of a family. The deepest level comes first, because it frees space soonest.
fn plan<'a>(
    all: &'a [LiveSst],
    is_due: &dyn Fn(&LiveSst) -> bool,
    state: &StepwiseState,
    space: u64,
    fits: &dyn Fn(&Step<'_>) -> bool,
) -> Option<Plan<'a>> {
    let is_allowed = |file: &LiveSst| !state.skipped.contains(&file.number);
    let is_due = |file: &LiveSst| is_allowed(file) && is_due(file);
    let run = all.chunk_by(|file, next| file.level == next.level).rev().find_map(|level| {
        if level[0].level == 0 {
            // A file of level 0 must not overtake older ones.
            return Some(&level[..=level.iter().rposition(is_due)?])
                .filter(|it| is_allowed(&it[0]));
        }
        level.split(|file| !is_due(file)).find(|run| !run.is_empty())
    })?;
    let step = Step::down(&run[..1], all);
    if step.input_bytes() <= space {
        // Also add files that overlap nothing more, such as the pieces of a cut file.
        let limit = (space / 2).min(STEP_BYTES).max(step.input_bytes() / 4 * 5).min(space);
        let longer = (2..=run.len()).map(|count| Step::down(&run[..count], all));
        let longest = longer.take_while(|it| it.input_bytes() <= limit).last();
        return Some(Plan::Run(longest.unwrap_or(step)));
    }
    // The input may be mostly deleted, perhaps only by the tombstones of all files together.
    let whole = Step::down(run, all);
    if fits(&whole) {
        return Some(Plan::Run(whole));
    }
    if run.len() > 1 && fits(&step) {
        return Some(Plan::Run(step));
    }
    let is_small = Step::in_place(&run[..1], all).input_bytes() <= space;
    if is_small && !state.indivisible.contains(&run[0].number) {
        // RocksDB does not cut the files that it writes to level 0, so make room in level 1.
        if step.level == 1 {
            return plan(all, &|file| file.level == 1, state, space, fits);
        }
        let pieces = Some(4 * step.input_bytes().div_ceil(space));
        return Some(Plan::Run(Step {
            level: step.level - 1,
            overlapped: Vec::new(),
            pieces,
            ..step
        }));
    }
    Some(match run {
        // The oldest file of level 0 stays until enough of it is deleted. Merge the newer ones, or
        // their number would keep further deletions from being flushed.
        [oldest, newer @ ..] if oldest.level == 0 && !newer.is_empty() => {
            let merge = Step::in_place(newer, all);
            if newer.len() > 1 && fits(&merge) { Plan::Run(merge) } else { Plan::Skip(newer) }
        }
        _ => Plan::Skip(&run[..1]),
    })
}

fn execute(
    pause: &mut Pause<'_>,
    cf: Cf,
    before: &[LiveSst],
    step: &Step<'_>,
    space: u64,
) -> Result<(), EngineError> {
    let (shared, input) = (pause.shared, step.input_bytes());
    let known: BTreeSet<_> = before.iter().map(|file| file.number).collect();
    let outputs = || {
        let is_new = |file: &LiveSst| file.level == step.level && !known.contains(&file.number);
        list(shared, cf).map(|files| files.into_iter().filter(is_new).collect::<Vec<_>>())
    };
    let file_bytes = shared.sizing.current(cf).sst_file;
    let file_bytes = step.pieces.map_or(file_bytes, |pieces| file_bytes.min(input / pieces));
    if let Err(error) = pause.run(&step.files, step.level, file_bytes) {
        tracing::debug!(family = cf.name(), input, space, error, "skipped a compaction");
        pause.state.skipped.extend(step.files.iter().map(|file| file.number));
        return Ok(());
    }
    let mut files = outputs()?;
    if step.pieces.is_some() {
        // Files that share a boundary key can only be compacted together.
        let is_whole = |it: &[LiveSst]| it.windows(2).all(|it| it[0].largest == it[1].smallest);
        let keys: u64 = files.iter().map(|file| file.entries).sum();
        let is_small = input <= MAX_SINGLE_KEYS_BYTES && keys * SINGLE_KEY_FILE_BYTES <= space;
        if keys > 0 && is_whole(&files) && is_small {
            // After a failure the files count as indivisible.
            let _ = pause.run(&files.iter().collect::<Vec<_>>(), step.level, 0);
            files = outputs()?;
        }
        if is_whole(&files) {
            pause.state.indivisible.extend(files.iter().map(|file| file.number));
        }
        pause.state.pieces.extend(files.iter().map(|file| file.number));
    } else if step.level == LAST_LEVEL {
        // Tombstones that are left here are needed by a snapshot.
        pause.state.skipped.extend(files.iter().map(|file| file.number));
    }
    Ok(())
}
