//! The load of a store.

use std::fmt;

/// One aspect of a store's load. Each is in writes per second.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Measure {
    /// The writes to all its replicas, which its disk must take.
    Writes,
    /// Those writes, and for each replica an equal share of its region's reads. This is the work
    /// that the store can expect wherever the leaders are.
    Work,
    /// The work of the requests that it serves: writes as the leader, and reads as any replica.
    Served,
}

impl Measure {
    /// All measures. Moving replicas changes the first two, and moving leaders only the last.
    pub const ALL: [Self; 3] = [Self::Writes, Self::Work, Self::Served];
}

impl fmt::Display for Measure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Measure::Writes => "write load",
            Measure::Work => "replica load",
            Measure::Served => "request load",
        })
    }
}

/// A store's load, or the part of it that one replica causes.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct StoreLoad {
    /// See [`Measure::Writes`].
    pub writes: f64,
    /// See [`Measure::Work`].
    pub work: f64,
    /// See [`Measure::Served`].
    pub served: f64,
}

impl StoreLoad {
    /// Returns one measure.
    pub fn of(&self, measure: Measure) -> f64 {
        match measure {
            Measure::Writes => self.writes,
            Measure::Work => self.work,
            Measure::Served => self.served,
        }
    }

    /// Adds `other` times `factor`. Rounding does not make the result negative.
    pub fn add(&mut self, other: &Self, factor: f64) {
        self.writes = (self.writes + other.writes * factor).max(0.0);
        self.work = (self.work + other.work * factor).max(0.0);
        self.served = (self.served + other.served * factor).max(0.0);
    }
}
