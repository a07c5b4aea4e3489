//! Regions, peers and epochs, validated from their protobuf forms.

use bytes::Bytes;
use thiserror::Error;

use crate::ids::{PeerId, RegionId, StoreId};
use crate::key;
use crate::limits::SENTINEL_START;
use crate::wire::metapb;

/// A peer's role in its Raft group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Role {
    /// Votes and counts in the quorum.
    Voter,
    /// Replicates without a vote.
    Learner,
    /// Votes only in the incoming half of a joint configuration. Becomes a plain voter when the
    /// group leaves joint consensus.
    IncomingVoter,
    /// Votes only in the outgoing half of a joint configuration. Becomes a learner when the group
    /// leaves joint consensus.
    DemotingVoter,
}

/// One replica of a region.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Peer {
    /// The peer's id, which is never reused, even after removal.
    pub id: PeerId,
    /// The store that hosts the peer.
    pub store: StoreId,
    /// Its role in the configuration.
    pub role: Role,
}

/// The version of a region descriptor. Neither counter ever decreases.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Epoch {
    /// Increases with every configuration change, and with `PrepareMerge`.
    pub conf_ver: u64,
    /// Increases with every split, merge step and SST ingestion, possibly by more than one.
    pub version: u64,
}

impl Epoch {
    /// Returns true if either counter is lower than that of `other`.
    pub fn is_stale_against(self, other: Epoch) -> bool {
        self.conf_ver < other.conf_ver || self.version < other.version
    }
}

/// A half-open key range, `[start, end)`. An empty end is unbounded.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct KeyRange {
    /// The inclusive start.
    pub start: Bytes,
    /// The exclusive end, or empty for no bound.
    pub end: Bytes,
}

/// Returns the lower of two end keys. An empty end key is unbounded.
pub fn lower_end<'a, K: AsRef<[u8]> + ?Sized>(one: &'a K, other: &'a K) -> &'a K {
    let (left, right) = (one.as_ref(), other.as_ref());
    if right.is_empty() || (!left.is_empty() && left <= right) { one } else { other }
}

impl KeyRange {
    /// Returns the range of all keys that start with `prefix`.
    pub fn with_prefix(prefix: &[u8]) -> Self {
        let mut end = prefix.to_vec();
        while end.pop_if(|last| *last == u8::MAX).is_some() {}
        if let Some(last) = end.last_mut() {
            *last += 1;
        }
        Self::new(prefix.to_vec(), end)
    }
    /// Returns the range from `first` up to and including `last`.
    pub fn inclusive(first: impl Into<Bytes>, last: &[u8]) -> Self {
        Self::new(first, [last, &[0]].concat())
    }
    /// Creates the range `[start, end)`.
    pub fn new(start: impl Into<Bytes>, end: impl Into<Bytes>) -> Self {
        Self { start: start.into(), end: end.into() }
    }
    /// Returns true if the range contains `key`.
    pub fn contains(&self, key: &[u8]) -> bool {
        key >= self.start.as_ref() && (self.end.is_empty() || key < self.end.as_ref())
    }
    /// Returns true if `key` is strictly between the bounds, so that a split there yields two
    /// ranges.
    pub fn can_split_at(&self, key: &[u8]) -> bool {
        key > self.start.as_ref() && self.contains(key)
    }
    /// Returns true if the ranges share a key.
    pub fn overlaps(&self, other: &KeyRange) -> bool {
        (self.end.is_empty() || other.start < self.end)
            && (other.end.is_empty() || self.start < other.end)
    }
    /// Returns the range of keys common to both, if any.
    pub fn intersection(&self, other: &KeyRange) -> Option<KeyRange> {
        let start = (&self.start).max(&other.start).clone();
        let end = lower_end(&self.end, &other.end).clone();
        (end.is_empty() || start < end).then_some(Self { start, end })
    }
    /// Returns true if the range contains every key of `other`.
    pub fn covers(&self, other: &KeyRange) -> bool {
        other.start >= self.start
            && (self.end.is_empty() || (!other.end.is_empty() && other.end <= self.end))
    }
    /// Returns the first key of this range that `ranges` do not cover. `ranges` must be in key
    /// order.
    pub fn first_hole<'a>(&self, ranges: impl IntoIterator<Item = &'a KeyRange>) -> Option<Bytes> {
        self.holes(ranges).next().map(|hole| hole.start)
    }
    /// Lazily yields, in key order, the parts of this range that `ranges` do not cover. `ranges`
    /// must be in key order.
    pub fn holes<'a>(
        &self,
        ranges: impl IntoIterator<Item = &'a KeyRange>,
    ) -> impl Iterator<Item = KeyRange> {
        let mut ranges = ranges.into_iter();
        // The part of `self` after all ranges seen so far.
        let mut rest = self.intersection(self);
        std::iter::from_fn(move || {
            loop {
                let open = rest.take()?;
                let Some(range) = ranges.next() else { return Some(open) };
                if !range.end.is_empty() {
                    rest = open.intersection(&KeyRange::new(range.end.clone(), Bytes::new()));
                }
                if range.start > open.start {
                    return open.intersection(&KeyRange::new(Bytes::new(), range.start.clone()));
                }
            }
        })
    }
}

impl std::fmt::Display for KeyRange {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let end = if self.end.is_empty() { "∞".to_owned() } else { key::display(&self.end) };
        write!(f, "[{}, {end})", key::display(&self.start))
    }
}

/// A region descriptor: a key range and its replicas.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Region {
    /// The region's id, which is unique in the cluster and never reused.
    pub id: RegionId,
    /// The keys it holds.
    pub range: KeyRange,
    /// The version of this descriptor.
    pub epoch: Epoch,
    /// Its replicas.
    pub peers: Vec<Peer>,
}

impl Region {
    /// Returns true for the sentinel, the cluster's last region, which is kept empty. It is
    /// excluded from balancing, merging and the schedulers' region counts.
    pub fn is_sentinel(&self) -> bool {
        self.range.end.is_empty() && self.range.start.as_ref() >= SENTINEL_START
    }
    /// Returns the peer on `store`, if any.
    pub fn peer_on(&self, store: StoreId) -> Option<&Peer> {
        self.peers.iter().find(|peer| peer.store == store)
    }
    /// Returns the peer with this id, if any.
    pub fn peer(&self, id: PeerId) -> Option<&Peer> {
        self.peers.iter().find(|peer| peer.id == id)
    }
    /// Returns the numbers of voters in the old and the new configuration. They are equal outside
    /// joint consensus.
    pub fn voters(&self) -> (usize, usize) {
        let count = |joint_role| {
            let is_voter = |peer: &&Peer| peer.role == Role::Voter || peer.role == joint_role;
            self.peers.iter().filter(is_voter).count()
        };
        (count(Role::DemotingVoter), count(Role::IncomingVoter))
    }
}

/// The reason that a protobuf region is invalid.
#[derive(Debug, Error, PartialEq, Eq)]
pub enum InvalidRegion {
    /// The id is 0.
    #[error("region without an id")]
    NoId,
    /// The epoch is missing.
    #[error("{0} has no epoch")]
    NoEpoch(RegionId),
    /// The start key is not below the end key.
    #[error("{0} has an empty key range")]
    EmptyRange(RegionId),
    /// A peer without an id or a store, an unknown role, or two peers on one store.
    #[error("{0} has a bad peer list: {1}")]
    BadPeer(RegionId, &'static str),
}

impl TryFrom<metapb::Region> for Region {
    type Error = InvalidRegion;

    fn try_from(wire: metapb::Region) -> Result<Self, InvalidRegion> {
        let id = RegionId(wire.id);
        if wire.id == 0 {
            return Err(InvalidRegion::NoId);
        }
        let epoch = wire.region_epoch.ok_or(InvalidRegion::NoEpoch(id))?.into();
        if !wire.end_key.is_empty() && wire.start_key >= wire.end_key {
            return Err(InvalidRegion::EmptyRange(id));
        }
        let mut peers = Vec::with_capacity(wire.peers.len());
        for peer in wire.peers {
            let peer = Peer::try_from(peer).map_err(|why| InvalidRegion::BadPeer(id, why))?;
            if peers.iter().any(|other: &Peer| other.store == peer.store || other.id == peer.id) {
                return Err(InvalidRegion::BadPeer(id, "two peers have the same store or id"));
            }
            peers.push(peer);
        }
        Ok(Self { id, range: KeyRange::new(wire.start_key, wire.end_key), epoch, peers })
    }
}

impl From<&Region> for metapb::Region {
    fn from(region: &Region) -> Self {
        Self {
            id: region.id.0,
            start_key: region.range.start.clone(),
            end_key: region.range.end.clone(),
            region_epoch: Some(region.epoch.into()),
            peers: region.peers.iter().map(|peer| (*peer).into()).collect(),
        }
    }
}

impl TryFrom<metapb::Peer> for Peer {
    type Error = &'static str;

    fn try_from(wire: metapb::Peer) -> Result<Self, &'static str> {
        if wire.id == 0 || wire.store_id == 0 {
            return Err("a peer without an id or a store");
        }
        let role = match metapb::PeerRole::try_from(wire.role).map_err(|_| "an unknown role")? {
            metapb::PeerRole::Voter => Role::Voter,
            metapb::PeerRole::Learner => Role::Learner,
            metapb::PeerRole::IncomingVoter => Role::IncomingVoter,
            metapb::PeerRole::DemotingVoter => Role::DemotingVoter,
        };
        Ok(Self { id: PeerId(wire.id), store: StoreId(wire.store_id), role })
    }
}

impl From<Peer> for metapb::Peer {
    fn from(peer: Peer) -> Self {
        let role = match peer.role {
            Role::Voter => metapb::PeerRole::Voter,
            Role::Learner => metapb::PeerRole::Learner,
            Role::IncomingVoter => metapb::PeerRole::IncomingVoter,
            Role::DemotingVoter => metapb::PeerRole::DemotingVoter,
        };
        Self { id: peer.id.0, store_id: peer.store.0, role: role.into() }
    }
}

impl From<metapb::RegionEpoch> for Epoch {
    fn from(wire: metapb::RegionEpoch) -> Self {
        Self { conf_ver: wire.conf_ver, version: wire.version }
    }
}

impl From<Epoch> for metapb::RegionEpoch {
    fn from(epoch: Epoch) -> Self {
        Self { conf_ver: epoch.conf_ver, version: epoch.version }
    }
}

#[cfg(test)]
mod tests {
    use super::KeyRange;

    #[test]
    fn first_hole_finds_a_gap_at_any_position() {
        let ranges = [("", "g"), ("g", "p"), ("p", "")].map(|(from, to)| KeyRange::new(from, to));
        assert_eq!(KeyRange::default().first_hole(&ranges), None);
        for omitted in &ranges {
            let others = ranges.iter().filter(|range| *range != omitted);
            assert_eq!(KeyRange::default().first_hole(others), Some(omitted.start.clone()));
        }
        assert_eq!(KeyRange::new("a", "g").first_hole(&ranges[..1]), None);
    }

    #[test]
    fn holes_are_clipped_to_the_range_and_allow_overlaps() {
        let ranges = |ends: &[(&'static str, &'static str)]| -> Vec<KeyRange> {
            ends.iter().map(|(from, to)| KeyRange::new(*from, *to)).collect()
        };
        let held = ranges(&[("b", "e"), ("c", "d"), ("g", "h"), ("h", "k")]);
        let holes = |from, to| Vec::from_iter(KeyRange::new(from, to).holes(&held));
        assert_eq!(holes("", ""), ranges(&[("", "b"), ("e", "g"), ("k", "")]));
        assert_eq!(holes("c", "f"), ranges(&[("e", "f")]));
        assert_eq!(holes("g", "j"), []);
        assert_eq!(holes("z", "y"), []);
    }
}
