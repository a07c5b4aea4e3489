//! Independent random number streams, one per component.
//!
//! Each stream derives from the seed and its own name. An extra message on one link, a new setting
//! or a new fault therefore does not shift what other components draw, which keeps saved regression
//! cases valid for longer.

use std::collections::BTreeMap;

use quorate_consensus::api::Plane;
use quorate_proto::NodeId;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::trace::fnv;

/// An inclusive range.
pub(crate) type Span = (u64, u64);

/// Identifies a random stream. Its `Debug` output seeds the stream, so renaming a variant (also of
/// [`LinkLane`]) changes every run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum StreamId {
    /// A process's Raft worker scheduling and its clock.
    Process(NodeId),
    /// A process's disk faults and latencies.
    Disk(NodeId),
    /// The scheduling of a process's services.
    Services(NodeId),
    /// The delay and loss of messages from one process to another.
    Link(NodeId, NodeId, LinkLane),
    /// A client of the raw key-value API.
    Client(u64),
    /// A timestamp client.
    Stamper(u64),
    /// A transactional client.
    Transactor(u64),
    /// The choice and timing of faults.
    Nemesis,
    /// Replica moves that the simulator starts.
    Mover,
    /// Region merges that the simulator starts.
    Merger,
    /// A process's delays in reading and writing snapshots and in detecting a broken transfer.
    Transfers(NodeId),
}

/// A FIFO channel within a link, for one class of messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum LinkLane {
    Raft(Plane),
    /// Liveness heartbeats.
    Beats,
    /// Requests and responses of clients, stores and placement.
    Services,
    /// Readings of the wall clocks of placement members.
    Clocks,
}

/// The random streams of one run, created on first use.
#[derive(Debug)]
pub(crate) struct RandomStreams {
    seed: u64,
    streams: BTreeMap<StreamId, SmallRng>,
}

impl RandomStreams {
    pub(crate) fn new(seed: u64) -> Self {
        Self { seed, streams: BTreeMap::new() }
    }

    /// Returns the stream for `id`.
    pub(crate) fn of(&mut self, id: StreamId) -> &mut SmallRng {
        let seed = self.seed;
        self.streams.entry(id).or_insert_with(|| stream(seed, &format!("{id:?}")))
    }
}

/// Creates the stream for `seed` and `name`.
pub(crate) fn stream(seed: u64, name: &str) -> SmallRng {
    SmallRng::seed_from_u64(fnv(&[&seed.to_le_bytes(), name.as_bytes()]))
}

pub(crate) fn pick<T: Copy>(rng: &mut SmallRng, choices: &[T]) -> T {
    choices[rng.random_range(0..choices.len())]
}

pub(crate) fn random_in(rng: &mut SmallRng, (low, high): Span) -> u64 {
    rng.random_range(low..=high)
}

/// Returns true with probability `probability`.
pub(crate) fn happens(rng: &mut SmallRng, probability: f64) -> bool {
    probability > 0.0 && rng.random_bool(probability)
}
