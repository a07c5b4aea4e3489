//! Limits the running writes to the bytes that the stores have completed within a target latency.
//!
//! By Little's law, a write then takes about that long if the stores are saturated. If they are
//! not, each completed write makes room for two, so the window doubles with each round trip.
//!
//! A write with a short timeout needs a lower latency, and so starts only in a smaller window.

use std::{
    collections::{BTreeMap, VecDeque},
    time::{Duration, Instant},
};

/// The bounds of the latency at which the window stops growing. Between them, it is twice that of
/// the fastest write, so that long links stay full.
const MIN_TARGET: Duration = Duration::from_secs(1);
const MAX_TARGET: Duration = Duration::from_secs(3);
/// A write's timeout should cover this many latencies.
const LATENCIES_PER_TIMEOUT: u32 = 3;
/// After this many targets, a write no longer counts: it probably waits for a lock or a leader.
const OVERDUE_FACTOR: u32 = 3;
/// Just under the SDK's deadline. A write that takes longer is no sign of progress.
const STALL_TIMEOUT: Duration = Duration::from_secs(9);
/// Writes that end within this time share an entry, which bounds the memory of a connection.
const RESOLUTION: Duration = Duration::from_millis(50);

#[derive(Debug, Default)]
pub(super) struct Window {
    /// The writes that count, by their numbers.
    running: BTreeMap<u64, Ticket>,
    running_bytes: usize,
    last_number: u64,
    /// The ends and sizes of the writes that ended within the target.
    completed: VecDeque<(Instant, usize)>,
    completed_bytes: usize,
    progress_at: Option<Instant>,
    /// The lowest latency since the window was last idle.
    fastest: Option<Duration>,
    /// A moving average of the latency since then.
    latency: Option<Duration>,
    /// When a write last found the window full after a timeout had reduced it.
    reduced_at: Option<Instant>,
    /// When a write last began to wait.
    queued_at: Option<Instant>,
}

/// How long a client waits for a call.
#[derive(Clone, Copy, Debug)]
pub struct Deadline {
    /// When the call arrived.
    pub arrival: Instant,
    /// The time after `arrival` at which the client gives up.
    pub timeout: Duration,
}

/// Identifies a write that has started.
#[derive(Clone, Copy, Debug)]
pub(super) struct Ticket {
    number: u64,
    start: Instant,
    bytes: usize,
    timeout: Duration,
}

impl Window {
    /// Starts a write of any size, unless the window is full. It holds at least `min_bytes`,
    /// unless writes take too long for `timeout`.
    pub(super) fn try_start(
        &mut self,
        bytes: usize,
        min_bytes: usize,
        timeout: Duration,
        now: Instant,
    ) -> Option<Ticket> {
        self.expire(now);
        let reduced = self.reduced_bytes(timeout, now);
        // A single stuck write must not close a reduced window, unless many connections share the disks.
        let floor = (2 * bytes).min(min_bytes / 4);
        if self.running_bytes >= self.completed_bytes.max(min_bytes)
            || reduced.is_some_and(|it| self.running_bytes > it.max(floor))
        {
            self.reduced_at = reduced.and(Some(now));
            return None;
        }
        self.last_number += 1;
        let ticket = Ticket { number: self.last_number, start: now, bytes, timeout };
        self.running.insert(ticket.number, ticket);
        self.running_bytes += bytes;
        Some(ticket)
    }

    /// Ends a write, whatever its result.
    pub(super) fn finish(&mut self, ticket: Ticket, now: Instant) {
        if self.running.remove(&ticket.number).is_some() {
            self.running_bytes -= ticket.bytes;
        }
        let latency = now - ticket.start;
        if latency < STALL_TIMEOUT {
            match self.completed.back_mut().filter(|(end, _)| now - *end < RESOLUTION) {
                Some((_, bytes)) => *bytes += ticket.bytes,
                None => self.completed.push_back((now, ticket.bytes)),
            }
            self.completed_bytes += ticket.bytes;
            self.progress_at = Some(now);
            self.fastest = Some(self.fastest.map_or(latency, |it| it.min(latency)));
            self.latency = Some(self.latency.map_or(latency, |it| (it * 7 + latency) / 8));
        }
    }

    /// Records that another write has begun to wait.
    pub(super) fn record_queued(&mut self, now: Instant) {
        self.queued_at = Some(now);
    }

    /// Returns true if a write has waited so long that it is no longer worth starting.
    pub(super) fn would_miss(
        &mut self,
        Deadline { arrival, timeout }: Deadline,
        now: Instant,
    ) -> bool {
        self.expire(now);
        let (waited, latency) = (now - arrival, self.latency.unwrap_or_default());
        // At the end of a burst, no write has a better chance than this one.
        let has_rivals = self.queued_at.is_some_and(|at| now - at < waited / 2);
        let needed = if has_rivals { 2 * latency + timeout / 20 } else { latency / 2 };
        // The cap lets a new write start however slow others were.
        waited + needed.min(timeout / 8 * 7) > timeout
    }

    /// Returns true if a write that has waited since `arrival` should fail.
    pub(super) fn has_stalled(&self, arrival: Instant, now: Instant) -> bool {
        now - self.progress_at.map_or(arrival, |at| at.max(arrival)) >= STALL_TIMEOUT
    }

    /// Returns the smaller window that a write needs, if recent ones were too slow for its timeout.
    fn reduced_bytes(&self, timeout: Duration, now: Instant) -> Option<usize> {
        // Beside more patient writes, it would only wait here for what it would otherwise follow.
        let timeout = timeout.max(self.running.values().next()?.timeout);
        let wanted = (timeout / LATENCIES_PER_TIMEOUT).max(2 * self.fastest?);
        let continues = self.reduced_at.is_some_and(|at| now - at < self.target());
        let share = wanted.div_duration_f64(self.target()).min(1.0);
        (wanted <= MAX_TARGET
            && !self.completed.is_empty()
            && (continues || self.latency? > wanted))
            .then_some((self.completed_bytes as f64 * share) as usize)
    }

    fn target(&self) -> Duration {
        (2 * self.fastest.unwrap_or_default()).clamp(MIN_TARGET, MAX_TARGET)
    }

    fn expire(&mut self, now: Instant) {
        let target = self.target();
        while let Some(oldest) = self.running.first_entry()
            && now - oldest.get().start >= OVERDUE_FACTOR * target
        {
            self.running_bytes -= oldest.remove().bytes;
        }
        while let Some(&(end, bytes)) = self.completed.front()
            && now - end >= target
        {
            self.completed.pop_front();
            self.completed_bytes -= bytes;
        }
        if self.running.is_empty() && self.completed.is_empty() {
            (self.fastest, self.latency) = (None, None);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::time_origin;

    const SECOND: Duration = Duration::from_secs(1);

    fn fill(window: &mut Window, bytes: usize, now: Instant) -> Vec<Ticket> {
        std::iter::from_fn(|| window.try_start(bytes, 512 << 10, Duration::MAX, now)).collect()
    }

    #[test]
    fn an_endless_burst_keeps_a_disk_busy_and_its_queue_short() {
        for (bandwidth, bytes, round_trip_ms, max_seconds) in [
            (500_000, 100_000, 1, 2),
            (2_000_000, 1_500_000, 1, 3),
            (400_000, 1_500_000, 1, 5),
            (2_000_000, 500, 1, 2),
            (200_000_000, 100_000, 1, 2),
            (50_000_000, 100_000, 300, 2),
            (10_000_000, 100_000, 1_200, 3),
        ] {
            let (origin, mut window) = (time_origin(), Window::default());
            let (mut idle_at, mut written) = (origin, 0);
            let mut disk = VecDeque::<(Ticket, Instant)>::new();
            for now in (0..100_000).step_by(5).map(|ms| origin + Duration::from_millis(ms)) {
                for (ticket, end) in disk.drain(..disk.partition_point(|it| it.1 <= now)) {
                    assert!(end - ticket.start < max_seconds * SECOND, "{bandwidth}, {bytes}");
                    window.finish(ticket, now);
                    written += bytes;
                }
                for ticket in fill(&mut window, bytes, now) {
                    idle_at = idle_at.max(now) + SECOND * bytes as u32 / bandwidth;
                    disk.push_back((ticket, idle_at + Duration::from_millis(round_trip_ms)));
                }
                assert!(!window.has_stalled(origin, now));
            }
            assert!(written > 90 * bandwidth as usize, "{bandwidth}, {bytes}: {written}");
        }
    }

    /// Offers writes to a disk that completes `per_second`, one every `interval_ms` and on each
    /// connection in turn. Returns how many meet their deadlines.
    fn offer(
        (writes, interval_ms, connections): (usize, usize, usize),
        (per_second, bytes): (u32, usize),
        timeout: Duration,
    ) -> u32 {
        let origin = time_origin();
        let mut lanes =
            Vec::from_iter((0..connections).map(|_| (Window::default(), VecDeque::new())));
        let (mut idle_at, mut in_time, min_bytes) = (origin, 0, (1 << 20) / connections);
        let mut disk = VecDeque::<(usize, Ticket, Instant)>::new();
        for ms in 0..writes * interval_ms + timeout.as_millis() as usize {
            let now = origin + Duration::from_millis(ms as u64);
            for (lane, ticket, _) in disk.drain(..disk.partition_point(|it| it.2 <= now)) {
                lanes[lane].0.finish(ticket, now);
            }
            if ms % interval_ms == 0 && ms / interval_ms < writes {
                let (window, waiting) = &mut lanes[ms / interval_ms % connections];
                window.record_queued(now);
                waiting.push_back(now);
            }
            for (lane, (window, waiting)) in lanes.iter_mut().enumerate() {
                while let Some(&arrival) = waiting.front() {
                    if !window.would_miss(Deadline { arrival, timeout }, now) {
                        let Some(ticket) = window.try_start(bytes, min_bytes, timeout, now) else {
                            break;
                        };
                        idle_at = idle_at.max(now) + SECOND / per_second;
                        in_time += u32::from(idle_at - arrival <= timeout);
                        disk.push_back((lane, ticket, idle_at));
                    }
                    waiting.pop_front();
                }
            }
        }
        in_time
    }

    #[test]
    fn under_overload_the_writes_that_start_meet_their_deadlines() {
        for disk @ (per_second, _) in [(20, 100_000), (100, 2_000), (200, 100_000)] {
            for (timeout_ms, connections) in
                [(500, 1), (1_000, 1), (7_000, 1), (1_000, 8), (3_000, 20)]
            {
                let interval_ms = 333 / per_second as usize;
                let load = (60_000 / interval_ms, interval_ms, connections);
                let in_time = offer(load, disk, Duration::from_millis(timeout_ms));
                assert!(
                    in_time >= 48 * per_second,
                    "{load:?}, {disk:?}, {timeout_ms} ms: {in_time}"
                );
            }
        }
    }

    #[test]
    fn a_burst_that_just_fits_its_deadline_completes() {
        for connections in [1, 4] {
            assert_eq!(offer((95, 5, connections), (20, 100_000), 5 * SECOND), 95);
        }
    }

    #[test]
    fn neither_a_past_delay_nor_patient_writes_keep_a_hurried_one_out() {
        for (others, pause) in [(Duration::MAX, Duration::ZERO), (SECOND, SECOND)] {
            let (origin, mut window) = (time_origin(), Window::default());
            let mut start = || window.try_start(100, 1 << 20, others, origin).unwrap();
            let tickets = [(); 40].map(|()| start());
            window.finish(tickets[0], origin);
            tickets[1..20].iter().for_each(|it| window.finish(*it, origin + SECOND));
            assert!(window.try_start(100, 1 << 20, SECOND, origin + SECOND + pause).is_some());

            let deadline = Deadline { arrival: origin + 60 * SECOND, timeout: 2 * SECOND };
            assert!(!window.would_miss(deadline, deadline.arrival + SECOND));
        }
    }

    #[test]
    fn stuck_writes_leave_the_window_and_their_timeouts_are_no_progress() {
        let (origin, mut window) = (time_origin(), Window::default());
        let stuck = fill(&mut window, 128 << 10, origin);
        assert_eq!(stuck.len(), 4);
        assert!(fill(&mut window, 1, origin + 2 * SECOND).is_empty());
        assert_eq!(fill(&mut window, 128 << 10, origin + 3 * SECOND).len(), 4);
        assert!(!window.has_stalled(origin, origin + 6 * SECOND));

        let now = origin + 10 * SECOND;
        stuck.into_iter().for_each(|ticket| window.finish(ticket, now));
        assert!(window.has_stalled(origin, now));
        assert!(!window.has_stalled(now - SECOND, now));
    }
}
