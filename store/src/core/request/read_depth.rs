//! Decides how many reads may wait for the disk at once (`docs/design/overload.md#reads`).
//!
//! A disk with many IOPS needs a deep queue to deliver them. On a disk with few, the same queue only
//! delays the fsyncs of the Raft log, which wait in it too. The store cannot know which disk it has,
//! so two measurements bound the depth:
//!
//! - **Completions.** The queue holds no more reads than the disk has just completed in 25 ms.
//!   A sudden burst therefore delays an fsync by at most that much more than [`MIN_DEPTH`] reads do.
//! - **Fsyncs.** If one takes much longer than it does without a deep queue, the depth shrinks in
//!   proportion. If the reads were not the cause, fsyncs stay slow at the smallest depth. That
//!   becomes their usual latency, and the depth grows again.

use std::time::Duration;

use quorate_consensus::time::Instant;

/// The depth that is always allowed.
pub const MIN_DEPTH: usize = 8;
/// The period in which completions are counted. It exceeds the latency of any working disk, so the
/// depth can grow on all that serve reads in parallel.
const HORIZON: Duration = Duration::from_millis(25);
/// An fsync may take twice its usual time, plus this.
const TOLERATED_DELAY: Duration = Duration::from_millis(2);

/// The allowed depth of a store's queue of disk reads.
#[derive(Debug)]
pub struct ReadDepth {
    /// The configured maximum.
    most: usize,
    /// The depth that fsyncs tolerate.
    tolerated: usize,
    /// The average latency of fsyncs without a deep queue, once there has been one.
    usual_fsync: Option<Duration>,
    period_start: Instant,
    completed: usize,
    completed_in_previous_period: usize,
}

impl ReadDepth {
    /// Creates a depth that never exceeds `most`.
    pub fn new(most: usize) -> Self {
        Self {
            most,
            tolerated: most,
            usual_fsync: None,
            period_start: Instant(0),
            completed: 0,
            completed_in_previous_period: 0,
        }
    }

    /// Returns the number of point reads that may run.
    pub fn allowed(&self) -> usize {
        let recent = self.completed.max(self.completed_in_previous_period);
        self.tolerated.min(MIN_DEPTH + recent)
    }

    /// Returns the depth that fsyncs tolerate, however few reads have completed.
    pub fn tolerated(&self) -> usize {
        self.tolerated
    }

    /// Records that a point read has completed.
    pub fn on_read(&mut self, now: Instant) {
        self.advance(now);
        self.completed += 1;
    }

    /// Records an fsync that has shared the disk with `running` reads.
    pub fn on_fsync(&mut self, latency: Duration, running: usize, now: Instant) {
        self.advance(now);
        // Other kinds of reads have minimums of their own, so the smallest depth can allow more.
        if running <= MIN_DEPTH || self.tolerated <= MIN_DEPTH {
            let average = self.usual_fsync.map_or(latency, |usual| (usual * 3 + latency) / 4);
            self.usual_fsync = Some(average);
        }
        let acceptable = self.usual_fsync.unwrap_or_default() * 2 + TOLERATED_DELAY;
        let wanted = if running > MIN_DEPTH && latency > acceptable {
            let depth = running.min(self.tolerated);
            (depth as f64 * acceptable.div_duration_f64(latency)) as usize
        } else {
            self.tolerated + self.tolerated / 4
        };
        self.tolerated = wanted.max(MIN_DEPTH).min(self.most);
    }

    fn advance(&mut self, now: Instant) {
        let age = now.since(self.period_start);
        if age >= HORIZON {
            let completed = std::mem::take(&mut self.completed);
            self.completed_in_previous_period = if age < HORIZON * 2 { completed } else { 0 };
            self.period_start = now;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MOST: usize = 256;

    /// A disk that serves its queue in order, `iops` operations a second.
    #[derive(Clone, Copy)]
    struct Disk {
        iops: u32,
        read: Duration,
        fsync: Duration,
    }

    /// What a probe has found.
    struct Probe {
        depth: usize,
        fsync: Duration,
    }

    fn disk(iops: u32, read_ms: u64, fsync_ms: u64) -> Disk {
        Disk { iops, read: Duration::from_millis(read_ms), fsync: Duration::from_millis(fsync_ms) }
    }

    /// Keeps the queue full for 20 s, and probes four times a second. The idle disk was probed with
    /// the latency `idle_fsync`.
    fn flood(disk: Disk, idle_fsync: Duration) -> Vec<Probe> {
        let mut depth = ReadDepth::new(MOST);
        let mut now = Instant::from_millis(1_000);
        depth.on_fsync(idle_fsync, 0, now);
        let mut probes = Vec::new();
        while probes.len() < 80 {
            let probe_at = now + Duration::from_millis(250);
            let queueing = |reads: usize| Duration::from_secs(reads as u64) / disk.iops;
            while now < probe_at {
                let running = depth.allowed();
                now = now + disk.read.max(queueing(running)) / running as u32;
                depth.on_read(now);
            }
            let running = depth.allowed();
            let fsync = disk.fsync + queueing(running);
            depth.on_fsync(fsync, running, now);
            probes.push(Probe { depth: running, fsync });
        }
        probes
    }

    #[test]
    fn a_disk_with_many_iops_gets_the_whole_depth_whatever_its_latency() {
        for disk in [disk(1_000_000, 0, 0), disk(500_000, 1, 1), disk(500_000, 10, 20)] {
            assert!(flood(disk, disk.fsync).iter().all(|probe| probe.depth == MOST));
        }
    }

    #[test]
    fn reads_do_not_starve_the_fsyncs_of_a_disk_with_few_iops() {
        for disk in [disk(200, 5, 5), disk(3_000, 1, 1), disk(16_000, 1, 1)] {
            let at_min_depth = disk.fsync + Duration::from_secs(MIN_DEPTH as u64) / disk.iops;
            let probes = flood(disk, disk.fsync);
            assert!(probes[0].fsync <= at_min_depth + HORIZON * 5 / 4, "{:?}", probes[0].fsync);
            let slowest = probes[3..].iter().map(|probe| probe.fsync).max().unwrap();
            assert!(slowest <= at_min_depth * 3 + TOLERATED_DELAY * 2, "{slowest:?}");
        }
    }

    #[test]
    fn the_depth_recovers_if_reads_are_not_why_fsyncs_became_slow() {
        let probes = flood(disk(500_000, 1, 30), Duration::from_millis(1));
        assert!(probes.iter().any(|probe| probe.depth == MIN_DEPTH));
        assert!(probes[40..].iter().all(|probe| probe.depth == MOST));
    }

    #[test]
    fn the_depth_recovers_although_other_reads_keep_the_queue_above_the_minimum() {
        let mut depth = ReadDepth::new(MOST);
        for probe in 1..=60 {
            let running = depth.tolerated() + 5;
            depth.on_fsync(Duration::from_millis(30), running, Instant::from_millis(250 * probe));
        }
        assert_eq!(depth.tolerated(), MOST);
    }

    #[test]
    fn a_pause_forgets_the_completions_and_the_maximum_always_holds() {
        let mut depth = ReadDepth::new(MOST);
        (0..100).for_each(|_| depth.on_read(Instant::from_millis(100)));
        assert_eq!(depth.allowed(), MIN_DEPTH + 100);
        depth.on_fsync(Duration::ZERO, 0, Instant::from_millis(350));
        assert_eq!(depth.allowed(), MIN_DEPTH);

        let mut depth = ReadDepth::new(2);
        depth.on_fsync(Duration::from_secs(1), 20, Instant::from_millis(1));
        assert_eq!(depth.allowed(), 2);
    }
}
