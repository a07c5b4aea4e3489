//! Chooses the path to a server: direct, or through a *relay*, which is another store or placement
//! member (ADR 82). **Not part of the stable API.**
//!
//! A new connection tries the direct path, and after [`HEAD_START`] also [some
//! relays](select_relays). It takes the first path on which the server responds. A [`PathMonitor`]
//! then decides when to probe that path and when to leave it. Nothing is remembered from one
//! connection to the next. [`link`](crate::connection::link) runs this on sockets, and the
//! simulator on its own network.

use std::time::Duration;

/// The interval of [`PathMonitor::tick`]. The monitor counts ticks instead of reading a clock, so
/// a pause of this process is not mistaken for a silent server.
pub const TICK: Duration = Duration::from_millis(100);
/// How long a new connection waits for the direct handshake before it also tries relays.
pub const HEAD_START: Duration = Duration::from_millis(250);
/// Maximum number of relays that one connection attempt tries.
const MAX_RELAYS: usize = 3;
/// Ticks without received data before a path is probed.
const QUIET_TICKS: u32 = 3;
/// Ticks without a response to a probe before a path is suspect, and before it is silent.
const SUSPECT_TICKS: u32 = 2;
const SILENT_TICKS: u32 = 10;
/// Ticks after its last use during which a path is probed. An operation that needs several paths
/// to a failed host then does not have to detect their failures one after another.
const ACTIVE_TICKS: u32 = 100;
/// Ticks between two attempts to return from a relay to the direct path.
const RETURN_TICKS: u32 = 20;
/// A slow server gets this many of its round trips more for each of the three limits on silence.
const SLOW_ROUND_TRIPS: u32 = 3;
/// The maximum of that extension, in ticks.
const MAX_EXTRA_TICKS: u32 = 15;

/// Returns the relays to try for `target`, out of the `servers` of its kind. `random` spreads
/// callers and their attempts over a large cluster.
pub fn select_relays<N: PartialEq>(target: &N, mut servers: Vec<N>, random: u64) -> Vec<N> {
    servers.retain(|server| server != target);
    let first = random.checked_rem(servers.len() as u64).unwrap_or(0);
    servers.rotate_left(first as usize);
    servers.truncate(MAX_RELAYS);
    servers
}

/// Whether a server responds on a path.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum PathHealth {
    /// No probe is overdue.
    #[default]
    Responsive,
    /// A probe is late. The path stays in use, but the caller may look for a new leader.
    Suspect,
    /// A probe has had no response for a second. New calls need a new connection.
    Silent,
}

/// The probes that are due.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Probes {
    /// Probe the path that is in use.
    pub current: bool,
    /// Probe the direct path, and leave the relay if the server responds.
    pub direct: bool,
}

/// The failure detector of one connection.
#[derive(Debug, Default)]
pub struct PathMonitor {
    is_relayed: bool,
    ticks: u32,
    quiet_ticks: u32,
    active_ticks_left: u32,
    /// The age in ticks of the probe that awaits its response.
    probe_age: Option<u32>,
    /// The last two round trips in ticks, and the age of the newer one.
    round_trips: [u32; 2],
    round_trip_age: u32,
}

impl PathMonitor {
    /// Creates the monitor of a path on which the server has just responded.
    pub fn new(is_relayed: bool) -> Self {
        Self { is_relayed, ..Self::default() }
    }

    /// Records that a caller uses the path.
    pub fn on_use(&mut self) {
        self.active_ticks_left = ACTIVE_TICKS;
    }

    /// Records that data has arrived, whether or not it is the response to a probe.
    pub fn on_data(&mut self) {
        (self.quiet_ticks, self.probe_age) = (0, None);
    }

    /// Records how long a successful probe took.
    pub fn on_round_trip(&mut self, time: Duration) {
        let ticks = time.div_duration_f32(TICK) as u32;
        (self.round_trips, self.round_trip_age) = ([self.round_trips[1], ticks], 0);
    }

    /// Returns the extra time for a server that responds, but slowly. Probes, leader discovery and
    /// new connections would slow it further. One late response, as after a pause, does not count.
    fn extra_ticks(&self) -> u32 {
        let [older, newer] = self.round_trips;
        older.min(newer).saturating_mul(SLOW_ROUND_TRIPS).min(MAX_EXTRA_TICKS)
    }

    /// Advances the time by one [`TICK`].
    pub fn tick(&mut self) -> Probes {
        self.ticks = (self.ticks + 1) % RETURN_TICKS;
        self.quiet_ticks = self.quiet_ticks.saturating_add(1);
        self.active_ticks_left = self.active_ticks_left.saturating_sub(1);
        self.round_trip_age = self.round_trip_age.saturating_add(1);
        if self.round_trip_age > ACTIVE_TICKS {
            self.round_trips = [0; 2];
        }
        let current = self.probe_age.is_none()
            && self.active_ticks_left > 0
            && self.quiet_ticks > QUIET_TICKS + self.extra_ticks();
        self.probe_age = self.probe_age.map(|age| age.saturating_add(1)).or(current.then_some(0));
        Probes { current, direct: self.is_relayed && self.ticks == 0 }
    }

    /// Returns whether the server responds.
    pub fn health(&self) -> PathHealth {
        match self.probe_age.map(|age| age.saturating_sub(self.extra_ticks())) {
            Some(SILENT_TICKS..) => PathHealth::Silent,
            Some(SUSPECT_TICKS..) => PathHealth::Suspect,
            Some(_) | None => PathHealth::Responsive,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_server_that_is_repeatedly_slow_gets_more_time() {
        for (round_trips_ms, expected) in
            [([1, 900], 14), ([900, 1], 14), ([250, 250], 26), ([4_000, 4_000], 44)]
        {
            let mut monitor = PathMonitor::new(false);
            monitor.on_use();
            for ms in round_trips_ms {
                monitor.on_round_trip(Duration::from_millis(ms));
            }
            let silent_at = (1..ACTIVE_TICKS).find(|_| {
                monitor.tick();
                monitor.health() == PathHealth::Silent
            });
            assert_eq!(silent_at, Some(expected));
        }
    }

    #[test]
    fn a_path_in_use_is_silent_within_1400_ms_and_recovers() {
        let mut monitor = PathMonitor::new(false);
        monitor.on_use();
        assert_eq!((0..13).filter(|_| monitor.tick().current).count(), 1);
        assert_eq!(monitor.health(), PathHealth::Suspect);
        monitor.tick();
        assert_eq!(monitor.health(), PathHealth::Silent);
        monitor.on_data();
        assert_eq!(monitor.health(), PathHealth::Responsive);
    }

    #[test]
    fn busy_and_unused_paths_are_not_probed() {
        let mut monitor = PathMonitor::new(false);
        monitor.on_use();
        for tick in 0..3 * ACTIVE_TICKS {
            if tick < ACTIVE_TICKS {
                monitor.on_data();
            }
            assert_eq!(monitor.tick(), Probes { current: false, direct: false });
        }
        monitor.on_use();
        assert!(monitor.tick().current);
    }

    #[test]
    fn a_relayed_path_keeps_trying_the_direct_one() {
        let mut monitor = PathMonitor::new(true);
        assert_eq!((0..100).filter(|_| monitor.tick().direct).count(), 5);
    }

    #[test]
    fn relays_are_a_few_of_the_other_servers() {
        assert!(select_relays(&1, vec![1], 7).is_empty());
        assert_eq!(select_relays(&2, (1..=6).collect(), 0), [1, 3, 4]);
        assert_eq!(select_relays(&2, (1..=6).collect(), 8), [5, 6, 1]);
    }
}
