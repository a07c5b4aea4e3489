//! Counts majorities of a region's voters, also in a joint configuration.

use quorate_proto::{Peer, Role};

use crate::core::cluster::tree::RegionStatus;

/// Returns the voters of the new configuration and those of the old one. They differ only in a
/// joint configuration, which needs a majority of both.
pub(crate) fn voter_sets(info: &RegionStatus) -> [impl Iterator<Item = &Peer> + Clone; 2] {
    [Role::IncomingVoter, Role::DemotingVoter].map(|role| {
        info.region.peers.iter().filter(move |peer| peer.role == Role::Voter || peer.role == role)
    })
}

pub(crate) fn majority(voters: usize) -> usize {
    voters / 2 + 1
}

/// Returns whether a majority of the voters satisfies `counts`. A joint configuration needs a
/// majority of both the old and the new voters.
pub(crate) fn has_majority(info: &RegionStatus, counts: impl Fn(&Peer) -> bool) -> bool {
    let mut voter_sets = voter_sets(info).into_iter();
    voter_sets
        .all(|half| half.clone().filter(|peer| counts(peer)).count() >= majority(half.count()))
}
