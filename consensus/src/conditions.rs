//! What is wrong with the machine under a process: samples in, conditions and incidents out.
//!
//! A *condition* lasts, and ends well away from where it begins, so that it does not flap. An *incident*
//! is told once. A process that gets no processor time has no condition: time in which no sample was
//! taken is not held against its disk.

#[cfg(test)]
#[path = "conditions_tests.rs"]
mod tests;

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use quorate_proto::NodeId;
use quorate_proto::wire::placement::incident::Level;
use quorate_proto::wire::placement::{Condition, Incident};

use crate::engine::Space;
use crate::time::Instant;

/// Between two samples.
pub const SAMPLE_EVERY: Duration = Duration::from_millis(250);
/// Incidents that wait for placement; beyond, the oldest are only in the log.
pub const MAX_INCIDENTS: usize = 64;
/// Samples in a row without a step of some raft worker that make a stall: five seconds or more.
const STALLED_SAMPLES: u32 = 20;
/// Samples that find all workers further, and end it.
const MOVING_SAMPLES: u32 = 4;
/// So long between two samples is a pause.
pub const PAUSE: Duration = Duration::from_secs(10);
/// A step of the wall clock that is told, in milliseconds: a leap second is one.
const JUMP_MS: u64 = 500;
/// With fewer free descriptors they are low, until twice as many are free.
const FEW_DESCRIPTORS: u64 = 128;
/// A process whose disk was full and that is silent for so long is sent nothing any more: it does not
/// stand in the way of writes.
const FORGOTTEN: Duration = Duration::from_secs(5);

/// One look at the machine. What the system does not say is `None`, and changes nothing.
#[derive(Debug, Clone, Copy, Default)]
pub struct MachineSample {
    /// By the clock that goes on while the machine is suspended.
    pub now: Instant,
    /// Milliseconds by which the wall clock is ahead of that one.
    pub wall_offset_ms: Option<i64>,
    /// Of the data folder's disk.
    pub space: Option<Space>,
    /// Of the process.
    pub descriptors: Option<Descriptors>,
    /// The last step of the raft worker that has been still for longest.
    pub moved: Option<Instant>,
}

/// File descriptors of a process.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Descriptors {
    /// In use.
    pub open: u64,
    /// Allowed.
    pub limit: u64,
}

/// What can last.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ConditionKind {
    /// No more than the reserve is free.
    DiskFull,
    /// A raft worker does not come back from the engine.
    DiskStalled,
    /// Few more files can be opened.
    DescriptorsLow,
    /// Stored data is damaged and not repaired yet.
    DataDamaged,
}

impl ConditionKind {
    /// All of them.
    pub const ALL: [Self; 4] =
        [Self::DiskFull, Self::DiskStalled, Self::DescriptorsLow, Self::DataDamaged];

    /// In events and metrics.
    pub const fn name(self) -> &'static str {
        match self {
            Self::DiskFull => "disk-full",
            Self::DiskStalled => "disk-stalled",
            Self::DescriptorsLow => "descriptors-low",
            Self::DataDamaged => "data-damaged",
        }
    }
}

/// See the module.
#[derive(Debug, Default)]
pub struct FaultDetector {
    wanted_reserve: u64,
    /// The newest of everything that is known.
    last: MachineSample,
    holds: [bool; ConditionKind::ALL.len()],
    /// Descriptions of unrepaired damage, by the component that found it.
    damage: BTreeMap<&'static str, String>,
    still: u32,
    moving: u32,
    incidents: VecDeque<Incident>,
    number: u64,
    /// Steps of the wall clock so far.
    pub clock_jumps: u64,
    /// Pauses of the process so far.
    pub pauses: u64,
}

impl FaultDetector {
    /// For a process that wants so many bytes of its disk to stay free.
    pub fn new(reserve: u64) -> Self {
        Self { wanted_reserve: reserve, ..Self::default() }
    }

    /// Takes a sample in.
    pub fn observe(&mut self, sample: MachineSample) {
        let before = self.last;
        self.last = MachineSample {
            wall_offset_ms: sample.wall_offset_ms.or(before.wall_offset_ms),
            space: sample.space.filter(|space| space.capacity > 0).or(before.space),
            descriptors: sample.descriptors.or(before.descriptors),
            ..sample
        };
        self.compare_clocks(&before);
        if sample.moved.is_some() && sample.moved == before.moved {
            self.still = self.still.saturating_add(1);
        } else {
            (self.still, self.moving) = (0, self.moving.saturating_add(1));
        }
        if self.still >= STALLED_SAMPLES {
            self.moving = 0;
        }
        ConditionKind::ALL.into_iter().for_each(|kind| self.update(kind));
    }

    /// Sets or clears the damage that one component knows of. The text follows the name of the process.
    pub fn set_damage(&mut self, source: &'static str, text: Option<String>) {
        match text {
            Some(text) => self.damage.insert(source, text),
            None => self.damage.remove(source),
        };
        self.update(ConditionKind::DataDamaged);
    }

    fn update(&mut self, kind: ConditionKind) {
        let holds = self.judge(kind);
        if std::mem::replace(&mut self.holds[kind as usize], holds) != holds {
            self.tell_change(kind);
        }
    }

    /// The storage has failed, and the process ends.
    pub fn failed(&mut self, reason: &str) {
        self.tell(Level::Critical, "disk-failed", format!("stopped: {reason}"));
    }

    /// The same happened to the process before this one, which could not tell anybody.
    pub fn had_failed(&mut self, reason: &str) {
        self.tell(Level::Critical, "disk-failed", format!("is back; it had stopped: {reason}"));
    }

    /// True while that condition holds.
    pub fn holds(&self, kind: ConditionKind) -> bool {
        self.holds[kind as usize]
    }

    /// Those that hold, in words.
    pub fn conditions(&self) -> Vec<Condition> {
        let holding = ConditionKind::ALL.into_iter().filter(|kind| self.holds(*kind));
        let condition = |kind: ConditionKind| Condition {
            kind: kind.name().to_owned(),
            text: self.describe(kind),
            process: String::new(),
        };
        holding.map(condition).collect()
    }

    /// What placement has not confirmed, oldest first.
    pub fn incidents(&self) -> Vec<Incident> {
        self.incidents.iter().cloned().collect()
    }

    /// Placement has all incidents up to that one.
    pub fn confirmed(&mut self, number: u64) {
        self.incidents.retain(|incident| incident.number > number);
    }

    /// The newest of everything that is known.
    pub fn last(&self) -> &MachineSample {
        &self.last
    }

    /// Bytes that stay free. What flushes and compactions need does not grow with the disk; a small
    /// one gives a quarter.
    pub fn reserve(&self) -> u64 {
        self.last.space.map_or(0, |space| self.wanted_reserve.min(space.capacity / 4))
    }

    /// True where so many bytes more leave the reserve alone.
    pub fn has_room_for(&self, bytes: u64) -> bool {
        let fits = |space: Space| space.available >= self.reserve().saturating_add(bytes);
        !self.holds(ConditionKind::DiskFull) && self.last.space.is_none_or(fits)
    }

    /// True where what was deleted should give its space back now. That takes some space first.
    pub fn should_reclaim(&self) -> bool {
        let can_work = |space: Space| space.available >= self.reserve() / 4;
        self.holds(ConditionKind::DiskFull) && self.last.space.is_some_and(can_work)
    }

    /// Free bytes with which a disk is not full any more.
    fn enough(&self) -> u64 {
        self.reserve() + self.reserve() / 4
    }

    fn judge(&self, kind: ConditionKind) -> bool {
        let held = self.holds(kind);
        match kind {
            ConditionKind::DiskFull => {
                let wanted = if held { self.enough() } else { self.reserve() };
                self.last.space.is_some_and(|space| space.available < wanted)
            }
            ConditionKind::DataDamaged => !self.damage.is_empty(),
            ConditionKind::DiskStalled if held => self.moving < MOVING_SAMPLES,
            ConditionKind::DiskStalled => self.still >= STALLED_SAMPLES,
            ConditionKind::DescriptorsLow => {
                let wanted = if held { 2 * FEW_DESCRIPTORS } else { FEW_DESCRIPTORS };
                self.last.descriptors.is_some_and(|it| it.limit.saturating_sub(it.open) < wanted)
            }
        }
    }

    fn describe(&self, kind: ConditionKind) -> String {
        let free = self.last.space.unwrap_or_default().available >> 20;
        let Descriptors { open, limit } = self.last.descriptors.unwrap_or_default();
        match (kind, self.holds(kind)) {
            (ConditionKind::DiskFull, true) => {
                let needed = self.enough().div_ceil(1 << 20);
                format!("has a full disk ({free} MiB free, needs {needed})")
            }
            (ConditionKind::DiskFull, false) => format!("has room again ({free} MiB free)"),
            (ConditionKind::DiskStalled, true) => "has a disk that does not answer".to_owned(),
            (ConditionKind::DiskStalled, false) => "has a disk that answers again".to_owned(),
            (ConditionKind::DataDamaged, true) => {
                Vec::from_iter(self.damage.values().map(String::as_str)).join("; ")
            }
            (ConditionKind::DataDamaged, false) => "has no damaged data any more".to_owned(),
            (ConditionKind::DescriptorsLow, _) => {
                format!("uses {open} of its {limit} file descriptors")
            }
        }
    }

    fn tell_change(&mut self, kind: ConditionKind) {
        let (name, text) = (kind.name(), self.describe(kind));
        let (level, advice) = match kind {
            ConditionKind::DiskFull => (Level::Critical, "free some space or grow the disk"),
            ConditionKind::DiskStalled | ConditionKind::DataDamaged => {
                (Level::Critical, "check the disk")
            }
            ConditionKind::DescriptorsLow => (Level::Warning, "raise its limit on open files"),
        };
        match self.holds(kind) {
            true => self.tell(level, name, format!("{text}; {advice}")),
            false => self.tell(Level::Info, &format!("{name}-ended"), text),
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
            self.tell(Level::Warning, "process-paused", text);
        }
        if let (Some(old), Some(new)) = (before.wall_offset_ms, self.last.wall_offset_ms)
            && old.abs_diff(new) >= JUMP_MS
        {
            self.clock_jumps += 1;
            let way = if new > old { "ahead" } else { "back" };
            let seconds = (old.abs_diff(new) + 500) / 1_000;
            let text =
                format!("saw its wall clock jump {way} by {seconds} s; check its time service");
            self.tell(Level::Warning, "clock-jumped", text);
        }
    }

    pub(crate) fn tell(&mut self, level: Level, kind: &str, text: String) {
        match level {
            Level::Info => tracing::info!(kind, "this process {text}"),
            Level::Warning | Level::Critical => tracing::warn!(kind, "this process {text}"),
        }
        if self.incidents.len() == MAX_INCIDENTS {
            self.incidents.pop_front();
        }
        self.number += 1;
        let (number, level, kind) = (self.number, level.into(), kind.to_owned());
        self.incidents.push_back(Incident { number, level, kind, text });
    }
}

/// Processes whose disks are full, this one included, and when they said so last.
#[derive(Debug, Default)]
pub struct FullDisks(BTreeMap<NodeId, Instant>);

impl FullDisks {
    /// A process says whether its disk is full.
    pub fn heard(&mut self, node: NodeId, is_full: bool, now: Instant) {
        self.0.retain(|other, at| *other != node && now.since(*at) < FORGOTTEN);
        self.0.extend(is_full.then_some((node, now)));
    }

    /// Who they are.
    pub fn nodes(&self) -> Vec<NodeId> {
        self.0.keys().copied().collect()
    }

    /// True without any.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}
