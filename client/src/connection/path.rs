//! Chooses the path to a server: direct, or through a *relay*, which is another store or placement
//! member (`docs/design/routing.md#relays`). **Not part of the stable API.**
//!
//! A new connection tries the direct path, and after [`HEAD_START`] also [some
//! relays](select_relays). It takes the first path on which the server responds. A [`PathMonitor`]
//! then decides when to probe that path and when to leave it. Nothing is remembered from one
//! connection to the next. [`link`](crate::connection::link) runs this on sockets, and the
//! simulator on its own network.
//!
//! A path is probed only while a caller waits for a response on it, so a quiet client costs the
//! server no work.

use std::time::Duration;

/// The interval of [`PathMonitor::tick`]. The monitor counts ticks instead of reading a clock, so
/// a pause of this process is not mistaken for a silent server.
pub const TICK: Duration = Duration::from_millis(100);
/// How long a new connection waits for the direct handshake before it also tries relays.
pub const HEAD_START: Duration = Duration::from_millis(250);
/// The longest time that a caller waits for a responsive server before the path is probed.
pub(crate) const PROBE_DELAY: Duration = TICK.saturating_mul(QUIET_TICKS + 1);
/// Maximum number of relays that one connection attempt tries.
const MAX_RELAYS: usize = 3;
/// Ticks without received data before a path on which a caller waits is probed.
const QUIET_TICKS: u32 = 3;
/// Ticks without a response to a probe before a path is suspect, and before it is silent.
const SUSPECT_TICKS: u32 = 2;
const SILENT_TICKS: u32 = 10;
/// Ticks after which a probe without a response is repeated.
const REPEAT_TICKS: u32 = 20;
/// Ticks for which the round trips of probes are remembered.
const MEMORY_TICKS: u32 = 100;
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
    /// The server has not responded for a second. New calls need a new connection.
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
    /// The ticks for which a caller has waited without any data.
    waiting_ticks: Option<u32>,
    /// The age in ticks of the probe that awaits its response.
    probe_age: Option<u32>,
    /// True if that probe follows an idle period. The caller's request has then had no response
    /// for a tick, which counts towards the server's silence.
    follows_idle_period: bool,
    /// The last two round trips in ticks, and the age of the newer one.
    round_trips: [u32; 2],
    round_trip_age: u32,
}

impl PathMonitor {
    /// Creates the monitor of a path on which the server has just responded.
    pub fn new(is_relayed: bool) -> Self {
        Self { is_relayed, ..Self::default() }
    }

    /// Records that a caller waits for a response. That holds until data arrives.
    pub fn on_use(&mut self) {
        self.waiting_ticks.get_or_insert(0);
    }

    /// Records that data has arrived, whether or not it is the response to a probe.
    pub fn on_data(&mut self) {
        (self.quiet_ticks, self.waiting_ticks, self.probe_age) = (0, None, None);
    }

    /// Returns true if ticks would change nothing until the next use, so they may be left out.
    pub fn is_idle(&self) -> bool {
        self.waiting_ticks.is_none() || self.health() == PathHealth::Silent
    }

    /// Records that the ticks of an [idle](Self::is_idle) period were left out.
    pub fn on_idle(&mut self, time: Duration) {
        let ticks = time.div_duration_f32(TICK) as u32;
        self.ticks = self.ticks.saturating_add(ticks).min(RETURN_TICKS - 1);
        self.quiet_ticks = self.quiet_ticks.saturating_add(ticks);
        self.round_trip_age = self.round_trip_age.saturating_add(ticks);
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
        self.waiting_ticks = self.waiting_ticks.map(|ticks| ticks.saturating_add(1));
        self.round_trip_age = self.round_trip_age.saturating_add(1);
        if self.round_trip_age > MEMORY_TICKS {
            self.round_trips = [0; 2];
        }
        let extra = self.extra_ticks();
        if let Some(age) = &mut self.probe_age {
            *age = age.saturating_add(1);
        } else if self.waiting_ticks > Some(extra) && self.quiet_ticks > QUIET_TICKS + extra {
            self.probe_age = Some(0);
            self.follows_idle_period = self.quiet_ticks > QUIET_TICKS + extra + 1;
        }
        let current = self.probe_age.is_some_and(|age| age.is_multiple_of(REPEAT_TICKS));
        Probes { current, direct: self.is_relayed && self.ticks == 0 }
    }

    /// Returns true at the one tick at which a probe first appears to be late. The caller's other
    /// paths should then be probed too, so that an operation that needs several paths to a failed
    /// host does not detect their failures one after another.
    pub fn should_probe_others(&self) -> bool {
        self.probe_age == Some(1 + self.extra_ticks())
    }

    /// Returns whether the server responds.
    pub fn health(&self) -> PathHealth {
        let silent_ticks = SILENT_TICKS - u32::from(self.follows_idle_period);
        match self.probe_age.map(|age| age.saturating_sub(self.extra_ticks())) {
            Some(age) if age >= silent_ticks => PathHealth::Silent,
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
            let silent_at = (1..MEMORY_TICKS).find(|_| {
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
        for tick in 0..3 * MEMORY_TICKS {
            if tick < MEMORY_TICKS {
                monitor.on_data();
            }
            assert_eq!(monitor.tick(), Probes { current: false, direct: false });
        }
        monitor.on_use();
        assert!(monitor.tick().current);
    }

    #[test]
    fn a_path_is_not_probed_after_its_request_is_answered() {
        let mut monitor = PathMonitor::new(false);
        monitor.on_use();
        assert!(!monitor.is_idle());
        monitor.on_data();
        assert!(monitor.is_idle());
        assert!((0..MEMORY_TICKS).all(|_| !monitor.tick().current));
    }

    #[test]
    fn the_first_request_after_an_idle_period_waits_one_second_for_a_silent_server() {
        let mut monitor = PathMonitor::new(false);
        monitor.on_idle(Duration::from_secs(30));
        monitor.on_use();
        let ticks: Vec<_> = (1..=30)
            .map(|at| (at, monitor.tick().current, monitor.should_probe_others(), monitor.health()))
            .collect();
        let probes: Vec<_> = ticks.iter().filter(|it| it.1).map(|it| it.0).collect();
        let alarms: Vec<_> = ticks.iter().filter(|it| it.2).map(|it| it.0).collect();
        let first = |health| ticks.iter().find(|it| it.3 == health).map(|it| it.0);
        assert_eq!((probes, alarms), (vec![1, 21], vec![2]));
        assert_eq!((first(PathHealth::Suspect), first(PathHealth::Silent)), (Some(3), Some(10)));
    }

    #[test]
    fn a_relayed_path_tries_the_direct_one_right_after_an_idle_period() {
        let mut monitor = PathMonitor::new(true);
        monitor.on_idle(Duration::from_secs(30));
        assert!(monitor.tick().direct);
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
