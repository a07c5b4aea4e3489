//! Parses region errors (`errorpb::Error`) and classifies them for retrying.

use std::time::Duration;

use quorate_proto::wire::errorpb;
use quorate_proto::{Peer, Region, reason};

/// A parsed region error.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum RegionError {
    /// The peer is not the leader. Holds the leader, if known.
    NotLeader(Option<Peer>),
    /// The region was split or merged, or its membership changed. Holds the current regions.
    EpochNotMatch(Vec<Region>),
    /// The cached region metadata is wrong and must be fetched from placement again.
    WrongRegion(&'static str),
    /// The store's address now belongs to another store.
    WrongStore,
    /// The store is overloaded. Holds the requested backoff and the store's message.
    Busy(Duration, String),
    /// An older transaction has reserved a key. Holds the store's message.
    Reserved(String),
    /// The store cannot reach a quorum of the region. Holds the store's message.
    NoQuorum(String),
    /// The replica is briefly unavailable, for example awaiting a lease, a merge or initialization.
    NotReady(&'static str),
    /// The replica lags by more than the stale read allows. The leader can serve the read.
    DataIsNotReady,
    /// The command was dropped after it was proposed, and may have been applied.
    StaleCommand,
    /// The request or its response exceeds the size limit.
    TooLarge(String),
    /// The issue time of the operation id (a write's idempotency key) is too far from the region's
    /// replicated clock. Holds the region's time in milliseconds.
    OperationIdOutOfWindow(u64),
    /// The store lacks placement's time, and so cannot check the age of an operation id.
    NoOperationIds,
    /// A permanent error, which a retry cannot fix.
    Permanent(String),
    /// An error that this client does not recognize.
    Unknown(String),
}

impl RegionError {
    /// Returns true if the region certainly did not apply the command and never will.
    pub(crate) fn is_definite(&self) -> bool {
        match self {
            Self::StaleCommand | Self::Unknown(_) => false,
            Self::NotLeader(_)
            | Self::EpochNotMatch(_)
            | Self::WrongRegion(_)
            | Self::WrongStore
            | Self::Busy(..)
            | Self::Reserved(_)
            | Self::NoQuorum(_)
            | Self::NotReady(_)
            | Self::DataIsNotReady
            | Self::OperationIdOutOfWindow(_)
            | Self::NoOperationIds
            | Self::TooLarge(_)
            | Self::Permanent(_) => true,
        }
    }

    /// Returns a description for error messages.
    pub(crate) fn reason(&self) -> String {
        match self {
            Self::NotLeader(Some(peer)) => {
                format!("not the leader; the leader is {} on {}", peer.id, peer.store)
            }
            Self::NotLeader(None) => "the region has no leader at the moment".to_owned(),
            Self::EpochNotMatch(_) => "the region epoch has changed".to_owned(),
            Self::WrongRegion(why) | Self::NotReady(why) => (*why).to_owned(),
            Self::DataIsNotReady => "the replica is too stale for the read".to_owned(),
            Self::WrongStore => "the address now belongs to another store".to_owned(),
            Self::OperationIdOutOfWindow(_) => {
                "the operation id is too old, the client has already acknowledged the response, \
                 or the client's clock is wrong"
                    .to_owned()
            }
            Self::NoOperationIds => "the store cannot check the operation id, because it \
                 has not received the current time from placement"
                .to_owned(),
            Self::Busy(_, why) => format!("the store is busy: {why}"),
            Self::StaleCommand => "the command was dropped after it was proposed".to_owned(),
            Self::NoQuorum(why)
            | Self::Reserved(why)
            | Self::TooLarge(why)
            | Self::Permanent(why)
            | Self::Unknown(why) => why.clone(),
        }
    }
}

impl From<errorpb::Error> for RegionError {
    fn from(wire: errorpb::Error) -> Self {
        // Check this first: another field is also set, for clients that do not know this one.
        if wire.no_quorum.is_some() {
            return Self::NoQuorum(wire.message);
        }
        if let Some(not_leader) = wire.not_leader {
            // Treat an unparsable peer as a missing hint.
            return Self::NotLeader(not_leader.leader.and_then(|peer| Peer::try_from(peer).ok()));
        }
        if let Some(changed) = wire.epoch_not_match {
            let regions = changed.current_regions.into_iter();
            return Self::EpochNotMatch(regions.filter_map(|r| Region::try_from(r).ok()).collect());
        }
        if wire.region_not_found.is_some() {
            return Self::WrongRegion("the store does not have the region");
        }
        if wire.key_not_in_region.is_some() {
            return Self::WrongRegion("the key is not in the region");
        }
        if wire.mismatch_peer_id.is_some() {
            return Self::WrongRegion("the store's replica of the region has a different peer id");
        }
        if wire.store_not_match.is_some() {
            return Self::WrongStore;
        }
        if let Some(busy) = wire.server_is_busy {
            return Self::Busy(Duration::from_millis(busy.backoff_ms), busy.reason);
        }
        if wire.stale_command.is_some() {
            return Self::StaleCommand;
        }
        if wire.key_is_reserved {
            return Self::Reserved(wire.message);
        }
        if wire.read_index_not_ready.is_some() {
            return Self::NotReady("the replica cannot serve reads yet");
        }
        if wire.proposal_in_merging_mode.is_some() {
            return Self::NotReady("the region is being merged");
        }
        if wire.data_is_not_ready.is_some() {
            return Self::DataIsNotReady;
        }
        if wire.region_not_initialized.is_some() {
            return Self::NotReady("the replica is not initialised yet");
        }
        if wire.max_timestamp_not_synced.is_some() {
            return Self::NotReady("the leader has just changed");
        }
        if let Some(large) = wire.raft_entry_too_large {
            // Prefer the store's own message, which has more detail.
            return Self::TooLarge(match wire.message.as_str() {
                "" => format!(
                    "{} bytes exceed the size limit; use smaller requests",
                    large.entry_size
                ),
                message => message.to_owned(),
            });
        }
        if let Some(full) = wire.disk_full {
            return Self::Permanent(reason::disk_full_with_advice(&full.reason));
        }
        if let Some(refused) = wire.operation_out_of_time {
            return Self::OperationIdOutOfWindow(refused.time_ms);
        }
        if wire.no_operation_ids.is_some() {
            return Self::NoOperationIds;
        }
        Self::Unknown(wire.message)
    }
}
