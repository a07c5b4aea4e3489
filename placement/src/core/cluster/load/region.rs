//! The estimate of one region's load, and its cost to the stores of its replicas.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_proto::{Role, StoreId};

use super::rate::{Average, RegionLoad, Step, TIME_CONSTANT};
use super::store::StoreLoad;
use crate::core::cluster::heat::KeyTraffic;
use crate::core::cluster::tree::RegionStatus;

/// How long a new range is measured before its load counts as known.
const MEASURE_FOR: Duration = Duration::from_millis(1_500);

/// How long a region has been measured since its range changed.
#[derive(Clone, Copy, Debug, PartialEq)]
enum RangeAge {
    /// The next period still includes traffic of the former range.
    Changed,
    Young(Duration),
    Old,
}

/// A region's averages, and the replicas to which they are attributed.
#[derive(Clone, Debug, PartialEq)]
pub struct RegionEstimate {
    leader: Option<StoreId>,
    replicas: Vec<StoreId>,
    voters: usize,
    learners: Vec<StoreId>,
    /// All writes, and the reads that the leader serves.
    led: Option<Average>,
    /// The reads that other replicas serve.
    follower_reads: BTreeMap<StoreId, Average>,
    age: RangeAge,
}

impl RegionEstimate {
    pub(super) fn new(info: &RegionStatus) -> Self {
        let (led, follower_reads, age) = (None, BTreeMap::new(), RangeAge::Old);
        let (replicas, learners) = (Vec::new(), Vec::new());
        let mut estimate =
            Self { leader: None, replicas, voters: 1, learners, led, follower_reads, age };
        estimate.follow(info, false);
        estimate
    }

    /// Attributes the load to the region's current leader and replicas.
    pub(super) fn follow(&mut self, info: &RegionStatus, has_new_range: bool) {
        let peers = &info.region.peers;
        self.leader = info.leader.map(|leader| leader.store);
        self.replicas = peers.iter().map(|peer| peer.store).collect();
        let voters = peers.iter().filter(|it| matches!(it.role, Role::Voter | Role::IncomingVoter));
        self.voters = voters.count().max(1);
        let learners = peers.iter().filter(|peer| peer.role == Role::Learner);
        self.learners = learners.map(|peer| peer.store).collect();
        self.follower_reads.retain(|store, _| {
            !has_new_range && Some(*store) != self.leader && self.replicas.contains(store)
        });
        if has_new_range {
            // The old rates stay until the next period, in which the other parts report theirs.
            (self.led, self.age) = (Some(self.led.unwrap_or_default()), RangeAge::Changed);
        }
    }

    /// Adds the traffic that `store` has served in one period.
    pub(super) fn count(&mut self, store: StoreId, counts: KeyTraffic, step: &Step) {
        if Some(store) == self.leader {
            let (step, age) = match self.age {
                RangeAge::Changed => (Step::new(step.period, Duration::ZERO), Duration::ZERO),
                RangeAge::Young(age) => (Step::new(step.period, age), age + step.period),
                RangeAge::Old => (*step, TIME_CONSTANT),
            };
            self.led = self.led.unwrap_or_default().after(counts, &step);
            let is_young = age < TIME_CONSTANT && self.led.is_some();
            self.age = if is_young { RangeAge::Young(age) } else { RangeAge::Old };
        } else if self.replicas.contains(&store) {
            let reads = counts.reads();
            let before = self.follower_reads.remove(&store).unwrap_or_default();
            self.follower_reads.extend(before.after(reads, step).map(|after| (store, after)));
        }
    }

    /// Drops the traffic that `store` has served.
    pub(super) fn forget(&mut self, store: StoreId) {
        self.led = self.led.filter(|_| Some(store) != self.leader);
        self.follower_reads.remove(&store);
    }

    pub(super) fn is_metered_by(&self, store: StoreId) -> bool {
        (Some(store) == self.leader && self.led.is_some())
            || self.follower_reads.contains_key(&store)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.led.is_none() && self.follower_reads.is_empty()
    }

    /// Returns false just after a split or a merge, until the new range has been measured.
    pub fn is_measured(&self) -> bool {
        match self.age {
            RangeAge::Changed => false,
            RangeAge::Young(age) => age >= MEASURE_FOR,
            RangeAge::Old => true,
        }
    }

    /// Returns whether the region was split or merged in the last seconds.
    pub fn has_new_range(&self) -> bool {
        self.age != RangeAge::Old
    }

    fn sum(&self, rates: fn(&Average) -> RegionLoad, without: &[StoreId]) -> RegionLoad {
        let followers = self.follower_reads.iter().filter(|(store, _)| !without.contains(store));
        let averages = self.led.iter().chain(followers.map(|(_, average)| average));
        averages.fold(RegionLoad::default(), |sum, average| sum.plus(&rates(average), 1.0))
    }

    /// Returns the sustained rates of all voters together. Moving or splitting the region would not
    /// relieve a learner of its reads.
    pub fn sustained(&self) -> RegionLoad {
        self.sum(Average::sustained, &self.learners)
    }

    /// Returns the rates of all replicas together, in a form that rises quickly and falls slowly.
    pub fn peak(&self) -> RegionLoad {
        self.sum(Average::peak, &[])
    }

    /// Returns the rates that the replica on `store` serves.
    fn served_by(&self, store: StoreId) -> RegionLoad {
        let is_leader = Some(store) == self.leader;
        let average = if is_leader { self.led.as_ref() } else { self.follower_reads.get(&store) };
        average.map(Average::sustained).unwrap_or_default()
    }

    /// Returns the load that a replica brings to any store, apart from the requests that it serves.
    pub fn replica_cost(&self) -> StoreLoad {
        self.replica_cost_of(&self.sustained())
    }

    fn replica_cost_of(&self, load: &RegionLoad) -> StoreLoad {
        let work = load.writes() + load.reads() / self.voters as f64;
        StoreLoad { writes: load.writes(), work, served: 0.0 }
    }

    /// Returns the whole cost of the replica on `store`.
    pub fn cost_on(&self, store: StoreId) -> StoreLoad {
        StoreLoad { served: self.served_by(store).work(), ..self.replica_cost() }
    }

    /// Returns the load that moves with the leadership to `to`. Reads that a client spreads over
    /// all replicas do not move, so only the leader's surplus counts.
    pub fn leader_cost(&self, to: StoreId) -> StoreLoad {
        let led = self.led.as_ref().map(Average::sustained).unwrap_or_default();
        let served = led.writes() + (led.reads() - self.served_by(to).reads()).max(0.0);
        StoreLoad { served, ..StoreLoad::default() }
    }

    /// Iterates over the replicas' stores and their costs.
    pub(super) fn costs(&self) -> impl Iterator<Item = (StoreId, StoreLoad)> + '_ {
        let (total, has_one_server) = (self.sustained(), self.follower_reads.is_empty());
        let (cost, is_idle) = (self.replica_cost_of(&total), has_one_server && total.work() == 0.0);
        let served = move |store| match has_one_server && Some(store) == self.leader {
            true => total.work(),
            false => self.served_by(store).work(),
        };
        // An estimate outlasts its region's sustained load by about a minute.
        let replicas = if is_idle { &[][..] } else { &self.replicas };
        replicas.iter().map(move |store| (*store, StoreLoad { served: served(*store), ..cost }))
    }
}
