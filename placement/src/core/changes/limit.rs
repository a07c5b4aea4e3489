//! Store limits: rate limits for adding replicas to a store and removing them.
//!
//! Every addition sends and ingests a snapshot, and every removal deletes a range; too many at once
//! take disk and network from client requests. Each store therefore has two token buckets, one for
//! additions and one for removals. A full-size region ([`FULL_REGION_BYTES`]) costs one token and
//! a smaller one proportionally less, but at least [`MIN_COST`], because even an empty region
//! needs a configuration change. A bucket's capacity is [`BURST`] worth of tokens, at least one.
//!
//! A bucket with any tokens left may go into debt by less than one region, so that small regions
//! cannot starve a large one. Tokens are taken when an operator that adds or removes a replica
//! starts; checkers and schedulers only read them.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_consensus::time::Instant;
use quorate_proto::StoreId;
use quorate_proto::rate_limit::{Rate, TokenBucket};

use super::operators::OperatorGoal;
use crate::core::cluster::policy::FULL_REGION_BYTES;

/// The minimum cost in tokens, which even an empty region has.
pub const MIN_COST: f64 = 0.005;
/// A bucket holds the tokens that accrue in this time.
pub const BURST: Duration = Duration::from_secs(10);

/// The per-store limits on replica movement.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct LimitRates {
    /// Full-size regions per minute that may be added to a store.
    pub additions: f64,
    /// Full-size regions per minute that may be removed from a store.
    pub removals: f64,
    /// Whether `additions` is the default, which a store's scale multiplies.
    pub scales_additions: bool,
    /// The same for `removals`.
    pub scales_removals: bool,
    /// Maximum number of snapshots in flight to or from a store.
    pub snapshots: u32,
    /// Maximum number of replicas being added to a store at once.
    pub max_incoming: usize,
}

impl Default for LimitRates {
    /// 15 per minute is the default of TiKV's PD. With full-size regions that is 25 MB/s.
    fn default() -> Self {
        Self {
            additions: 15.0,
            removals: 15.0,
            scales_additions: true,
            scales_removals: true,
            snapshots: 8,
            max_incoming: 16,
        }
    }
}

impl LimitRates {
    /// Returns the full-size regions per minute for a store that has reported this `scale`.
    pub fn per_minute(&self, kind: LimitKind, scale: u32) -> f64 {
        let (rate, is_scaled) = match kind {
            LimitKind::Addition => (self.additions, self.scales_additions),
            LimitKind::Removal => (self.removals, self.scales_removals),
        };
        if is_scaled { rate * f64::from(scale.max(1)) } else { rate }
    }
}

/// Selects one of a store's two token buckets.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum LimitKind {
    /// Adding a replica.
    Addition,
    /// Removing a replica.
    Removal,
}

/// The token buckets of all stores.
#[derive(Debug, Default)]
pub struct StoreLimits {
    rates: LimitRates,
    /// What each store has last reported.
    scales: BTreeMap<StoreId, u32>,
    buckets: BTreeMap<(StoreId, LimitKind), TokenBucket>,
}

/// Returns the cost in tokens of a replica of `bytes` bytes.
pub fn cost(bytes: u64) -> f64 {
    (bytes as f64 / FULL_REGION_BYTES as f64).clamp(MIN_COST, 1.0)
}

impl StoreLimits {
    /// Creates the limits with full buckets.
    pub fn new(rates: LimitRates) -> Self {
        Self { rates, ..Self::default() }
    }

    /// Returns the current rates.
    pub fn rates(&self) -> LimitRates {
        self.rates
    }

    /// Changes the rates. Tokens that were already taken are not refunded.
    pub fn set_rates(&mut self, rates: LimitRates) {
        self.rates = rates;
    }

    /// Records how many times faster than a small machine a store may copy replicas.
    pub fn set_scale(&mut self, store: StoreId, scale: u32) {
        self.scales.insert(store, scale);
    }

    fn rate(&self, store: StoreId, kind: LimitKind) -> Rate {
        let scale = self.scales.get(&store).copied().unwrap_or(1);
        let per_minute = self.rates.per_minute(kind, scale);
        let per_second = per_minute.max(0.0) / 60.0;
        Rate { per_second, burst: (per_second * BURST.as_secs_f64()).max(1.0) }
    }

    /// Returns the tokens in a store's bucket. It may be drawn from while the result is positive.
    pub fn tokens(&self, store: StoreId, kind: LimitKind, now: Instant) -> f64 {
        self.buckets
            .get(&(store, kind))
            .unwrap_or(&TokenBucket::FULL)
            .tokens(self.rate(store, kind), now)
    }

    fn take(&mut self, store: StoreId, kind: LimitKind, bytes: u64, now: Instant) {
        let rate = self.rate(store, kind);
        self.buckets.entry((store, kind)).or_insert(TokenBucket::FULL).take(rate, cost(bytes), now);
    }

    /// Takes the tokens for an operator that starts on a region of `bytes` bytes.
    pub fn consume(&mut self, goal: &OperatorGoal, bytes: u64, now: Instant) {
        let (from, to) = goal.moves_replica();
        if let Some(from) = from {
            self.take(from, LimitKind::Removal, bytes, now);
        }
        if let Some(to) = to {
            self.take(to, LimitKind::Addition, bytes, now);
        }
    }
}
