//! Write pressure: how close each node's engine is to a write stall.
//!
//! A node samples its own flush and compaction debt and reports it in its liveness heartbeats.
//! Leaders throttle writes by the pressure of the nodes that will store them
//! (`docs/design/overload.md`).

#[cfg(test)]
#[path = "pressure_tests.rs"]
mod tests;

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_engine::WriteDebt;
use quorate_proto::NodeId;
use quorate_proto::wire::peer::Beat;

use crate::time::Instant;

/// Interval between samples of the local engine.
pub const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);
/// A node that stays at [`Pressure::STALL`] or above for this long is overloaded.
pub const OVERLOAD_TIMEOUT: Duration = Duration::from_secs(10);
/// A node is no longer overloaded once its pressure is below this.
const RECOVERED: Pressure = Pressure(50);
/// A report expires after this long. A node that is down is sent no data, so it must not throttle
/// writes.
const REPORT_EXPIRY: Duration = Duration::from_secs(2);
/// How long a silent node is remembered as overloaded. A stalled node may miss heartbeats. If it
/// were forgotten, leaders would throttle writes for it for another [`OVERLOAD_TIMEOUT`] each time
/// it returned.
const OVERLOAD_EXPIRY: Duration = Duration::from_secs(60);

/// An engine's flush and compaction debt in percent: 0 while flushes and compactions keep up, and
/// 100 where the engine starts to stall writers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Pressure(u8);

impl Pressure {
    /// Flushes and compactions keep up.
    pub const NONE: Self = Self(0);
    /// The engine starts to stall writers.
    pub const STALL: Self = Self(100);
    /// The highest value.
    pub const MAX: Self = Self(150);

    /// Creates a pressure, limited to [`Self::MAX`].
    pub fn from_percent(percent: u64) -> Self {
        Self(u8::try_from(percent).unwrap_or(u8::MAX)).min(Self::MAX)
    }

    /// Returns the pressure in percent.
    pub const fn percent(self) -> u8 {
        self.0
    }

    /// Adds the pressure to an outgoing heartbeat.
    pub fn attach(self, heartbeat: &mut Beat) {
        heartbeat.write_pressure = self.0.into();
    }

    /// Returns the pressure that a heartbeat reports.
    pub fn reported_by(heartbeat: &Beat) -> Self {
        Self::from_percent(heartbeat.write_pressure)
    }
}

impl From<WriteDebt> for Pressure {
    fn from(debt: WriteDebt) -> Self {
        Self::from_percent(debt.percent())
    }
}

/// A node's ability to absorb writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WriteLoad {
    /// The node has not reported recently.
    Unknown,
    /// The node keeps up if writes are throttled according to this pressure.
    Paced(Pressure),
    /// The node's engine has stalled for [`OVERLOAD_TIMEOUT`] despite throttling, and has not
    /// recovered yet.
    Overloaded(Pressure),
}

/// The pressure of this node and of those that share a group with it.
#[derive(Debug, Default)]
pub struct NodePressures {
    /// The time of each node's last report.
    reported_at: BTreeMap<NodeId, Instant>,
    /// The nodes whose last report was not [`Pressure::NONE`].
    pressured: BTreeMap<NodeId, PressuredNode>,
}

#[derive(Debug, Default)]
struct PressuredNode {
    pressure: Pressure,
    stalled_since: Option<Instant>,
    is_overloaded: bool,
}

impl NodePressures {
    /// Records a node's report.
    pub fn record(&mut self, node: NodeId, pressure: Pressure, now: Instant) {
        self.reported_at.insert(node, now);
        if pressure == Pressure::NONE {
            self.pressured.remove(&node);
            return;
        }
        let state = self.pressured.entry(node).or_default();
        state.pressure = pressure;
        state.stalled_since =
            (pressure >= Pressure::STALL).then(|| state.stalled_since.unwrap_or(now));
        state.is_overloaded = (state.is_overloaded && pressure >= RECOVERED)
            || state.stalled_since.is_some_and(|since| now.since(since) >= OVERLOAD_TIMEOUT);
    }

    /// Forgets the nodes that have been silent for `OVERLOAD_EXPIRY`. Call it periodically.
    pub fn forget_silent(&mut self, now: Instant) {
        self.reported_at.retain(|_, at| now.since(*at) < OVERLOAD_EXPIRY);
        self.pressured.retain(|node, _| self.reported_at.contains_key(node));
    }

    /// Returns true if no node is under pressure.
    pub fn is_empty(&self) -> bool {
        self.pressured.is_empty()
    }

    /// Returns a node's last reported pressure, however old the report is.
    pub fn last(&self, node: NodeId) -> Pressure {
        self.pressured.get(&node).map_or(Pressure::NONE, |state| state.pressure)
    }

    /// Returns a node's current load.
    pub fn load(&self, node: NodeId, now: Instant) -> WriteLoad {
        if self.reported_at.get(&node).is_none_or(|at| now.since(*at) >= REPORT_EXPIRY) {
            return WriteLoad::Unknown;
        }
        match self.pressured.get(&node) {
            None => WriteLoad::Paced(Pressure::NONE),
            Some(state) if state.is_overloaded => WriteLoad::Overloaded(state.pressure),
            Some(state) => WriteLoad::Paced(state.pressure),
        }
    }

    /// Returns the nodes whose last report was not [`Pressure::NONE`].
    pub fn pressured(&self) -> impl Iterator<Item = NodeId> {
        self.pressured.keys().copied()
    }
}
