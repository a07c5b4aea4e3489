//! The distribution of replicas and leaders over stores, computed from a region listing.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use quorate_client::placement::RegionInfo;
use quorate_commands::screen;
use quorate_proto::{Role, StoreId};

/// Replicas and leaders of each store, without the sentinel region (the empty last region).
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Spread {
    stores: BTreeMap<StoreId, StoreCounts>,
}

/// The replica and leader counts of one store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct StoreCounts {
    /// Number of voters.
    pub(super) voters: u64,
    /// Number of learners.
    pub(super) learners: u64,
    /// Number of leaders.
    pub(super) leaders: u64,
}

impl Spread {
    /// Counts replicas and leaders on `stores`, including stores that have none.
    pub(super) fn of(regions: &[RegionInfo], stores: &[StoreId]) -> Self {
        let mut counts: BTreeMap<StoreId, StoreCounts> =
            stores.iter().map(|store| (*store, StoreCounts::default())).collect();
        for info in data_regions(regions) {
            for peer in &info.region.peers {
                let Some(count) = counts.get_mut(&peer.store) else { continue };
                match peer.role {
                    Role::Voter | Role::IncomingVoter | Role::DemotingVoter => count.voters += 1,
                    Role::Learner => count.learners += 1,
                }
            }
            if let Some(count) = info.leader.and_then(|leader| counts.get_mut(&leader.store)) {
                count.leaders += 1;
            }
        }
        Self { stores: counts }
    }

    /// Returns the counts of one store.
    pub(super) fn on(&self, store: StoreId) -> StoreCounts {
        self.stores.get(&store).copied().unwrap_or_default()
    }

    /// Returns the largest minus the smallest voter count, in percent of the mean.
    pub(super) fn replica_skew(&self) -> f64 {
        skew(self.stores.values().map(|counts| counts.voters))
    }

    /// Returns the largest minus the smallest leader count, in percent of the mean.
    pub(super) fn leader_skew(&self) -> f64 {
        skew(self.stores.values().map(|counts| counts.leaders))
    }

    /// Returns whether the stores' voter counts and leader counts each differ by at most one, or by
    /// at most a tenth of the mean.
    pub(super) fn is_even(&self) -> bool {
        self.is_even_in(|counts| counts.voters) && self.is_even_in(|counts| counts.leaders)
    }

    /// Returns whether the voter counts are even and every store leads. With few regions on many
    /// stores, the leader counts can stay uneven: the store with the most may lead no region that
    /// has a voter on the store with the fewest.
    pub(super) fn is_shared(&self) -> bool {
        self.is_even_in(|counts| counts.voters) && self.stores.values().all(|it| it.leaders > 0)
    }

    fn is_even_in(&self, field: fn(&StoreCounts) -> u64) -> bool {
        let counts = self.stores.values().map(field);
        let (min, max) = (counts.clone().min(), counts.clone().max());
        let difference = max.unwrap_or(0) - min.unwrap_or(0);
        difference <= (counts.sum::<u64>() / self.stores.len().max(1) as u64 / 10).max(1)
    }

    /// Renders one row of bars per store.
    pub(super) fn rows(&self) -> Vec<String> {
        let max =
            |field: fn(&StoreCounts) -> u64| self.stores.values().map(field).max().unwrap_or(0);
        let (replicas, leaders) = (max(|c| c.voters + c.learners), max(|c| c.leaders));
        self.stores
            .iter()
            .map(|(store, counts)| {
                let all = counts.voters + counts.learners;
                let learners_text = match counts.learners {
                    0 => String::new(),
                    some => format!(" ({some} learners)"),
                };
                format!(
                    "{store:<4} replicas {} {all:>4}{learners_text}   leaders {} {:>4}",
                    screen::bar(all, replicas),
                    screen::bar(counts.leaders, leaders),
                    counts.leaders
                )
            })
            .collect()
    }

    /// Returns a short summary of all counts.
    pub(super) fn summary(&self) -> String {
        let each = |field: fn(&StoreCounts) -> u64| {
            let counts = self.stores.values().map(|counts| field(counts).to_string());
            counts.collect::<Vec<_>>().join("/")
        };
        format!("replicas {}, leaders {}", each(|c| c.voters), each(|c| c.leaders))
    }
}

fn skew(counts: impl Iterator<Item = u64> + Clone) -> f64 {
    let (min, max) = (counts.clone().min().unwrap_or(0), counts.clone().max().unwrap_or(0));
    let (sum, count) = counts.fold((0, 0), |(sum, count), value| (sum + value, count + 1));
    if sum == 0 {
        return 0.0;
    }
    (max - min) as f64 * 100.0 * f64::from(count) / sum as f64
}

/// Returns the regions other than the sentinel.
pub(super) fn data_regions(regions: &[RegionInfo]) -> impl Iterator<Item = &RegionInfo> {
    regions.iter().filter(|info| !info.region.is_sentinel())
}

/// Returns whether the regions cover the whole key space without gaps or overlaps.
pub(super) fn covers(regions: &[RegionInfo]) -> bool {
    let mut end = Bytes::new();
    for (number, info) in regions.iter().enumerate() {
        let range = &info.region.range;
        if range.start != end || (number > 0 && end.is_empty()) {
            return false;
        }
        end = range.end.clone();
    }
    !regions.is_empty() && end.is_empty()
}

/// Returns the indexes of the keys in `ranges` whose region `store` leads. `regions` must be in
/// key order.
pub(super) fn led_by(store: StoreId, regions: &[RegionInfo], ranges: &[Bytes]) -> BTreeSet<usize> {
    let leader_of = |range: &Bytes| {
        let after = regions.partition_point(|info| info.region.range.start <= *range);
        after.checked_sub(1).and_then(|at| regions[at].leader)
    };
    let led =
        |(_, range): &(usize, &Bytes)| leader_of(range).is_some_and(|peer| peer.store == store);
    ranges.iter().enumerate().filter(led).map(|(number, _)| number).collect()
}

#[cfg(test)]
mod tests {
    use quorate_proto::limits::SENTINEL_START;
    use quorate_proto::{Epoch, KeyRange, Peer, PeerId, Region, RegionId};

    use super::*;

    fn region(start: &'static [u8], peers: &[(u64, Role)]) -> RegionInfo {
        let peers: Vec<Peer> = peers
            .iter()
            .map(|(store, role)| Peer { id: PeerId(*store), store: StoreId(*store), role: *role })
            .collect();
        let leader = peers.first().copied();
        let range = KeyRange::new(start, Bytes::new());
        let epoch = Epoch { conf_ver: 1, version: 1 };
        RegionInfo { region: Region { id: RegionId(1), range, epoch, peers }, leader }
    }

    #[test]
    fn skew_is_the_widest_difference_over_the_mean() {
        let voters = |stores: &[u64]| -> Vec<(u64, Role)> {
            stores.iter().map(|store| (*store, Role::Voter)).collect()
        };
        let regions = [
            region(b"a", &voters(&[1, 2, 3])),
            region(b"b", &voters(&[2, 1, 3])),
            region(b"c", &[(3, Role::Voter), (1, Role::Voter), (4, Role::Learner)]),
            region(SENTINEL_START, &voters(&[1, 2, 3])),
        ];
        let stores: Vec<StoreId> = (1..=4).map(StoreId).collect();
        let spread = Spread::of(&regions, &stores);
        assert_eq!(spread.summary(), "replicas 3/2/3/0, leaders 1/1/1/0");
        assert_eq!(spread.on(StoreId(4)), StoreCounts { learners: 1, ..StoreCounts::default() });
        assert_eq!(spread.replica_skew(), 150.0);
        assert_eq!(Spread::of(&regions, &stores[..3]).leader_skew(), 0.0);
        assert_eq!(spread.rows().len(), 4);
        assert!(!spread.is_even() && Spread::of(&regions, &stores[..3]).is_even());
    }

    #[test]
    fn stores_share_the_data_if_all_have_their_voters_and_a_leader() {
        let spread = |counts: [(u64, u64); 3]| {
            let counts =
                counts.map(|(voters, leaders)| StoreCounts { voters, learners: 0, leaders });
            Spread { stores: (1..).map(StoreId).zip(counts).collect() }
        };
        assert!(spread([(6, 3), (6, 2), (6, 1)]).is_shared());
        assert!(!spread([(6, 3), (6, 3), (6, 0)]).is_shared());
        assert!(!spread([(7, 2), (6, 2), (5, 2)]).is_shared());
    }

    #[test]
    fn a_key_range_counts_for_the_leader_of_its_region() {
        let led = |start: &'static [u8], store| region(start, &[(store, Role::Voter)]);
        let regions = [led(b"", 1), led(b"d", 2), led(b"m", 1)];
        let ranges = ["a", "d", "k", "x"].map(Bytes::from);
        assert_eq!(led_by(StoreId(1), &regions, &ranges), [0, 3].into());
        assert_eq!(led_by(StoreId(2), &regions, &ranges), [1, 2].into());
        assert_eq!(led_by(StoreId(3), &regions, &ranges), [].into());
    }

    #[test]
    fn both_sides_of_a_joint_change_are_counted() {
        let joint = region(
            b"",
            &[
                (1, Role::Voter),
                (2, Role::Voter),
                (3, Role::DemotingVoter),
                (4, Role::IncomingVoter),
                (5, Role::Learner),
            ],
        );
        assert_eq!(joint.region.voters(), (3, 3));
    }
}
