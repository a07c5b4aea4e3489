//! Detects host faults: turns periodic samples into conditions and incidents.
//!
//! A *condition* is a lasting state, with hysteresis so that it does not flap. An *incident* is
//! reported once. A paused process raises no condition: time without samples does not count as a
//! disk stall.

#[cfg(test)]
#[path = "conditions_tests.rs"]
mod tests;

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use quorate_engine::Space;
use quorate_proto::NodeId;
use quorate_proto::wire::placement::incident::Level;
use quorate_proto::wire::placement::{Condition, Incident};

use crate::time::Instant;

/// Interval between samples.
pub const SAMPLE_INTERVAL: Duration = Duration::from_millis(250);
/// Maximum number of incidents queued for placement. Older ones remain only in the process log.
pub const MAX_INCIDENTS: usize = 64;
/// The incident kind that reports a data directory restored from an older copy.
pub const DATA_LOST: &str = "data-lost";
/// Consecutive samples without progress of some Raft worker that count as a stall (5 s or more).
const STALLED_SAMPLES: u32 = 20;
/// Samples with progress of all workers that end a stall.
const RECOVERY_SAMPLES: u32 = 4;
/// Minimum gap between samples that counts as a process pause.
pub const PAUSE: Duration = Duration::from_secs(10);
/// Minimum time without running that counts as a freeze. Placement counts those of each store.
pub(crate) const FREEZE: Duration = Duration::from_millis(500);
/// Minimum wall clock jump that is reported, in milliseconds. A leap second exceeds it.
const JUMP_MS: u64 = 500;
/// The descriptors-low condition starts below this many free file descriptors, and ends at twice
/// as many.
const MIN_FREE_DESCRIPTORS: u64 = 128;
/// A node's disk-full report expires after this long without a heartbeat. A node that is down is
/// sent no data, so its disk must not block writes.
pub(crate) const FULL_DISK_EXPIRY: Duration = Duration::from_secs(5);
/// The smallest difference between two estimates of a region's size that counts as freed space.
pub(crate) const MIN_GAIN_BYTES: u64 = 1 << 20;
/// Inodes to keep free for the files of flushes and compactions.
const RESERVED_INODES: u64 = 256;

/// One sample of the host. Values that the OS does not report are `None` and change nothing.
#[derive(Debug, Clone, Copy, Default)]
pub struct MachineSample {
    /// Sample time, by a monotonic clock that keeps running during suspend.
    pub now: Instant,
    /// Offset of the wall clock from that monotonic clock, in milliseconds.
    pub wall_offset_ms: Option<i64>,
    /// Space on the data directory's disk.
    pub space: Option<Space>,
    /// Inodes on that disk.
    pub inodes: Option<Space>,
    /// File descriptor usage of the process.
    pub descriptors: Option<Descriptors>,
    /// Time of the last progress of the Raft worker that has been stalled longest.
    pub last_progress: Option<Instant>,
}

/// File descriptors of a process.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Descriptors {
    /// Number of open descriptors.
    pub open: u64,
    /// Limit on open descriptors.
    pub limit: u64,
}

/// The kinds of lasting fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ConditionKind {
    /// Free space or free inodes are below the amount reserved for flushes and compactions.
    DiskFull,
    /// A Raft worker is blocked in the engine.
    DiskStalled,
    /// The process is close to its limit on open files.
    DescriptorsLow,
    /// Stored data is damaged and not repaired yet.
    DataDamaged,
    /// The store keeps the data of a disputed replica that it has overwritten or removed.
    ReplicaSaved,
}

impl ConditionKind {
    /// All kinds.
    pub const ALL: [Self; 5] = [
        Self::DiskFull,
        Self::DiskStalled,
        Self::DescriptorsLow,
        Self::DataDamaged,
        Self::ReplicaSaved,
    ];

    /// Returns the name used in events and metrics.
    pub const fn name(self) -> &'static str {
        match self {
            Self::DiskFull => "disk-full",
            Self::DiskStalled => "disk-stalled",
            Self::DescriptorsLow => "descriptors-low",
            Self::DataDamaged => "data-damaged",
            Self::ReplicaSaved => "replica-saved",
        }
    }
}

/// How much of its reserve a disk has left.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum DiskLevel {
    /// The reserve is unused.
    #[default]
    HasSpace,
    /// Only the reserve is free.
    Full,
    /// Less than half of the reserve is free. The rest is needed to compact deleted data away.
    Critical,
}

/// Derives conditions and incidents from samples of the host.
#[derive(Debug, Default)]
pub struct FaultDetector {
    configured_reserve: u64,
    /// The latest known value of each field.
    last: MachineSample,
    /// Whether each condition is active, indexed by its kind.
    active: [bool; ConditionKind::ALL.len()],
    /// Descriptions of unrepaired damage, by the component that found it.
    damage: BTreeMap<&'static str, String>,
    /// The description of the saved replicas, if there are any.
    saved_replicas: Option<String>,
    stalled_samples: u32,
    progress_samples: u32,
    incidents: VecDeque<Incident>,
    /// The sequence number of the latest incident.
    last_incident_number: u64,
    /// Number of wall clock jumps detected.
    pub clock_jumps: u64,
    /// Number of process pauses detected.
    pub pauses: u64,
    /// Number of freezes, which include the pauses.
    pub(crate) freezes: u64,
}

impl FaultDetector {
    /// Creates a detector that reports a full disk below `reserve` free bytes.
    pub fn new(reserve: u64) -> Self {
        Self { configured_reserve: reserve, ..Self::default() }
    }

    /// Processes a sample.
    pub fn observe(&mut self, sample: MachineSample) {
        let before = self.last;
        self.last = MachineSample {
            wall_offset_ms: sample.wall_offset_ms.or(before.wall_offset_ms),
            space: sample.space.filter(|space| space.capacity > 0).or(before.space),
            inodes: sample.inodes.or(before.inodes),
            descriptors: sample.descriptors.or(before.descriptors),
            ..sample
        };
        self.compare_clocks(&before);
        if sample.last_progress.is_some() && sample.last_progress == before.last_progress {
            self.stalled_samples = self.stalled_samples.saturating_add(1);
        } else {
            (self.stalled_samples, self.progress_samples) =
                (0, self.progress_samples.saturating_add(1));
        }
        if self.stalled_samples >= STALLED_SAMPLES {
            self.progress_samples = 0;
        }
        ConditionKind::ALL.into_iter().for_each(|kind| self.update(kind));
    }

    /// Sets or clears the damage reported by the component `source`. `text` is displayed after the
    /// process name, so it starts with a verb ("has ...").
    pub fn set_damage(&mut self, source: &'static str, text: Option<String>) {
        match text {
            Some(text) => self.damage.insert(source, text),
            None => self.damage.remove(source),
        };
        self.update(ConditionKind::DataDamaged);
    }

    /// Sets or clears the description of saved replicas, which starts with a verb too.
    pub fn set_saved_replicas(&mut self, text: Option<String>) {
        self.saved_replicas = text;
        self.update(ConditionKind::ReplicaSaved);
    }

    fn update(&mut self, kind: ConditionKind) {
        let is_active = self.evaluate(kind);
        if std::mem::replace(&mut self.active[kind as usize], is_active) != is_active {
            self.record_change(kind);
        }
    }

    /// Records a storage failure that stops the process.
    pub fn record_failure(&mut self, reason: &str) {
        self.record_incident(Level::Critical, "disk-failed", format!("stopped: {reason}"));
    }

    /// Records that another process rejected this one's data directory as an older copy. `has_run`
    /// is true if this process had already taken part in Raft since its start.
    pub fn refused_as_older_copy(&mut self, has_run: bool) {
        let text = match has_run {
            true => {
                "ran on an older copy of its data directory before it was refused; if it voted, \
                 acknowledged writes may be lost: run `quorate region check all`"
            }
            false => "was started on an older copy of its data directory and was refused",
        };
        self.record_incident(Level::Critical, DATA_LOST, text.to_owned());
    }

    /// Records a storage failure that stopped the previous run before it could be reported.
    pub fn previous_run_failed(&mut self, reason: &str) {
        self.record_incident(
            Level::Critical,
            "disk-failed",
            format!("restarted after a storage failure: {reason}"),
        );
    }

    /// Returns true if the condition is active.
    pub fn is_active(&self, kind: ConditionKind) -> bool {
        self.active[kind as usize]
    }

    /// Returns the active conditions with their descriptions.
    pub fn conditions(&self) -> Vec<Condition> {
        let active = ConditionKind::ALL.into_iter().filter(|kind| self.is_active(*kind));
        let condition = |kind: ConditionKind| Condition {
            kind: kind.name().to_owned(),
            text: self.describe(kind),
            process: String::new(),
        };
        active.map(condition).collect()
    }

    /// Returns the incidents that placement has not acknowledged, oldest first.
    pub fn incidents(&self) -> Vec<Incident> {
        self.incidents.iter().cloned().collect()
    }

    /// Drops the incidents up to `number`, which placement has acknowledged.
    pub fn acknowledge_incidents(&mut self, number: u64) {
        self.incidents.retain(|incident| incident.number > number);
    }

    /// Returns the latest known value of each sampled field.
    pub fn last(&self) -> &MachineSample {
        &self.last
    }

    /// Returns the bytes to keep free for flushes and compactions. The reserve does not grow with
    /// the disk, and is at most a quarter of its capacity.
    pub fn reserved_bytes(&self) -> u64 {
        self.last.space.map_or(0, |space| self.configured_reserve.min(space.capacity / 4))
    }

    /// Returns true if `bytes` more can be written without using the reserve.
    pub fn has_space_for(&self, bytes: u64) -> bool {
        let fits = |space: Space| space.available >= self.reserved_bytes().saturating_add(bytes);
        !self.is_active(ConditionKind::DiskFull) && self.last.space.is_none_or(fits)
    }

    /// Returns true if `bytes` more leave half of the reserve. A replica that its group needs for a
    /// majority may use the other half.
    pub fn fits_reserve(&self, bytes: u64) -> bool {
        let fits =
            |space: Space| space.available >= bytes.saturating_add(self.reserved_bytes() / 2);
        self.last.space.is_none_or(fits) && !self.has_fewer_inodes_than(self.reserved_inodes() / 2)
    }

    /// Returns the bytes that all Raft logs may take: a quarter of the space beyond the reserve, or
    /// else an eighth of the reserve. It is rounded down to a power of two, so that it rarely changes.
    pub fn log_budget(&self) -> Option<u64> {
        let reserve = self.reserved_bytes();
        let spare = self.last.space?.available.saturating_sub(reserve);
        Some(1 << (spare / 4).max(reserve / 8).max(1).ilog2())
    }

    /// Returns true if a full disk should take a snapshot of `bytes` because it replaces clearly
    /// more. That is how a replica that has fallen behind gets rid of deleted data. `needed` also
    /// counts the other transfers in progress.
    pub fn gains_space_from(&self, bytes: u64, replaced: u64, needed: u64) -> bool {
        let fits =
            |space: Space| space.available >= needed.saturating_add(self.reserved_bytes() / 4);
        bytes.saturating_add(MIN_GAIN_BYTES.max(replaced / 8)) <= replaced
            && self.last.space.is_some_and(fits)
            && !self.has_fewer_inodes_than(self.reserved_inodes() / 4)
    }

    /// Returns how much of its reserve the disk has left.
    pub fn disk_level(&self) -> DiskLevel {
        match (self.is_active(ConditionKind::DiskFull), !self.fits_reserve(0)) {
            (false, _) => DiskLevel::HasSpace,
            (true, false) => DiskLevel::Full,
            (true, true) => DiskLevel::Critical,
        }
    }

    /// Returns true if the disk is full but has enough space left to compact deleted data away.
    pub fn should_reclaim(&self) -> bool {
        let has_minimum_space = |space: Space| space.available >= self.reserved_bytes() / 4;
        self.is_active(ConditionKind::DiskFull)
            && self.last.space.is_some_and(has_minimum_space)
            && !self.has_fewer_inodes_than(self.reserved_inodes() / 4)
    }

    /// Returns the free bytes at which the disk-full condition ends.
    pub(crate) fn recovery_threshold(&self) -> u64 {
        self.reserved_bytes() + self.reserved_bytes() / 4
    }

    fn reserved_inodes(&self) -> u64 {
        let inodes = self.last.inodes.filter(|_| self.configured_reserve > 0);
        inodes.map_or(0, |inodes| RESERVED_INODES.min(inodes.capacity / 4))
    }

    /// Returns the free inodes below which the disk becomes, or stays, full.
    fn wanted_inodes(&self) -> u64 {
        let reserve = self.reserved_inodes();
        if self.is_active(ConditionKind::DiskFull) { reserve + reserve / 4 } else { reserve }
    }

    fn has_fewer_inodes_than(&self, wanted: u64) -> bool {
        self.last.inodes.is_some_and(|inodes| inodes.available < wanted)
    }

    fn lacks_inodes(&self) -> bool {
        self.has_fewer_inodes_than(self.wanted_inodes())
    }

    fn evaluate(&self, kind: ConditionKind) -> bool {
        let was_active = self.is_active(kind);
        match kind {
            ConditionKind::DiskFull => {
                let wanted =
                    if was_active { self.recovery_threshold() } else { self.reserved_bytes() };
                self.last.space.is_some_and(|space| space.available < wanted) || self.lacks_inodes()
            }
            ConditionKind::DataDamaged => !self.damage.is_empty(),
            ConditionKind::ReplicaSaved => self.saved_replicas.is_some(),
            ConditionKind::DiskStalled if was_active => self.progress_samples < RECOVERY_SAMPLES,
            ConditionKind::DiskStalled => self.stalled_samples >= STALLED_SAMPLES,
            ConditionKind::DescriptorsLow => {
                let wanted =
                    if was_active { 2 * MIN_FREE_DESCRIPTORS } else { MIN_FREE_DESCRIPTORS };
                self.last.descriptors.is_some_and(|it| it.limit.saturating_sub(it.open) < wanted)
            }
        }
    }

    fn describe(&self, kind: ConditionKind) -> String {
        let free = self.last.space.unwrap_or_default().available >> 20;
        let Descriptors { open, limit } = self.last.descriptors.unwrap_or_default();
        match (kind, self.is_active(kind)) {
            (ConditionKind::DiskFull, true) if self.lacks_inodes() => {
                let free = self.last.inodes.unwrap_or_default().available;
                format!("has a full disk ({free} inodes free, needs {})", self.wanted_inodes())
            }
            (ConditionKind::DiskFull, true) => {
                let needed = self.recovery_threshold().div_ceil(1 << 20);
                format!("has a full disk ({free} MiB free, needs {needed})")
            }
            (ConditionKind::DiskFull, false) => {
                format!("has free disk space again ({free} MiB free)")
            }
            (ConditionKind::DiskStalled, true) => "has a stalled disk".to_owned(),
            (ConditionKind::DiskStalled, false) => "has recovered from a disk stall".to_owned(),
            (ConditionKind::DataDamaged, true) => {
                Vec::from_iter(self.damage.values().map(String::as_str)).join("; ")
            }
            (ConditionKind::DataDamaged, false) => "has no damaged data any more".to_owned(),
            (ConditionKind::ReplicaSaved, _) => self
                .saved_replicas
                .clone()
                .unwrap_or_else(|| "has no saved replicas any more".to_owned()),
            (ConditionKind::DescriptorsLow, _) => {
                format!("uses {open} of its {limit} file descriptors")
            }
        }
    }

    fn record_change(&mut self, kind: ConditionKind) {
        let (name, text) = (kind.name(), self.describe(kind));
        let (level, advice) = match kind {
            ConditionKind::DiskFull if self.lacks_inodes() => {
                (Level::Critical, "delete other programs' files or grow the disk")
            }
            ConditionKind::DiskFull => (Level::Critical, "free some space or grow the disk"),
            ConditionKind::DiskStalled | ConditionKind::DataDamaged => {
                (Level::Critical, "check the disk")
            }
            ConditionKind::ReplicaSaved => (Level::Critical, "it may be the only right data"),
            ConditionKind::DescriptorsLow => (Level::Warning, "raise its limit on open files"),
        };
        match self.is_active(kind) {
            true => self.record_incident(level, name, format!("{text}; {advice}")),
            false => self.record_incident(Level::Info, &format!("{name}-ended"), text),
        }
    }

    fn compare_clocks(&mut self, before: &MachineSample) {
        let gap = self.last.now.since(before.now);
        if before.now != Instant::default() && gap >= PAUSE {
            self.pauses += 1;
            let text = format!(
                "did not run for {} s: it was suspended, stopped or swapped out",
                gap.as_secs()
            );
            self.record_incident(Level::Warning, "process-paused", text);
        }
        if let (Some(old), Some(new)) = (before.wall_offset_ms, self.last.wall_offset_ms)
            && old.abs_diff(new) >= JUMP_MS
        {
            self.clock_jumps += 1;
            let direction = if new > old { "ahead" } else { "back" };
            let seconds = (old.abs_diff(new) + 500) / 1_000;
            let text = format!(
                "saw its wall clock jump {direction} by {seconds} s; check its time service"
            );
            self.record_incident(Level::Warning, "clock-jumped", text);
        }
    }

    pub(crate) fn record_incident(&mut self, level: Level, kind: &str, text: String) {
        match level {
            Level::Info => tracing::info!(kind, "this process {text}"),
            Level::Warning | Level::Critical => tracing::warn!(kind, "this process {text}"),
        }
        if self.incidents.len() == MAX_INCIDENTS {
            self.incidents.pop_front();
        }
        self.last_incident_number += 1;
        let (number, level, kind) = (self.last_incident_number, level.into(), kind.to_owned());
        self.incidents.push_back(Incident { number, level, kind, text });
    }
}

/// Nodes with a full disk, including this one, and when each last reported it.
#[derive(Debug, Default)]
pub struct FullDisks(BTreeMap<NodeId, Instant>);

impl FullDisks {
    /// Records whether a node reports its disk as full.
    pub fn update(&mut self, node: NodeId, is_full: bool, now: Instant) {
        self.0.retain(|other, at| *other != node && now.since(*at) < FULL_DISK_EXPIRY);
        self.0.extend(is_full.then_some((node, now)));
    }

    /// Returns the nodes with a full disk.
    pub fn nodes(&self) -> Vec<NodeId> {
        self.0.keys().copied().collect()
    }

    /// Returns true if no node has a full disk.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}
