//! Region errors, and their conversion to TiKV's `errorpb::Error`.

use std::sync::Arc;

use bytes::Bytes;
use quorate_consensus::view::LostQuorum;
use quorate_proto::wire::{errorpb, metapb};
use quorate_proto::{Peer, PeerId, Region, RegionId, StoreId, Tso, key, keys, reason};
use thiserror::Error;

/// A rejection that guarantees that the request had no effect. Sent as a response's `region_error`.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum RegionError {
    /// The request names another store.
    #[error("this is {actual}, not {requested}: look the region up again")]
    StoreNotMatch {
        /// The requested store.
        requested: StoreId,
        /// This store.
        actual: StoreId,
    },
    /// This store has no replica of the region.
    #[error("{0} is not on this store: refresh its route and retry")]
    RegionNotFound(RegionId),
    /// The local peer is not the requested one.
    #[error("this store has peer {actual}, not {requested}: look the region up again")]
    MismatchPeer {
        /// The requested peer.
        requested: PeerId,
        /// The local peer.
        actual: PeerId,
    },
    /// The local replica has no data yet.
    #[error("{0} has no data on this store yet: try another replica")]
    NotInitialized(RegionId),
    /// The region was split or merged since the client looked it up.
    #[error("{} has epoch version {}: refresh the route", current[0].id, current[0].epoch.version)]
    EpochNotMatch {
        /// The current region, then the regions split off since. Never empty.
        current: Vec<Arc<Region>>,
    },
    /// The key is outside the region.
    #[error(
        "{} is not in {} {}: look the key up again",
        keys::show(key), region.id, keys::show_range(&region.range)
    )]
    KeyNotInRegion {
        /// The requested key.
        key: Bytes,
        /// The region's current metadata.
        region: Arc<Region>,
    },
    /// Another replica leads the region.
    #[error("not leader of {region}, {}", leader_hint(leader))]
    NotLeader {
        /// The requested region.
        region: RegionId,
        /// The leader, if known.
        leader: Option<Peer>,
    },
    /// This store cannot reach a majority of the voters. They may be down, or may have elected a
    /// leader without it.
    #[error(
        "{region} has no quorum on this store: {} of its {voters} voters are unreachable ({}); \
         check the network, or start those stores again; stale reads still work",
        silent.len(), stores(silent)
    )]
    NoQuorum {
        /// The region that has lost its quorum.
        region: RegionId,
        /// The number of voters.
        voters: usize,
        /// The stores of the unreachable voters.
        silent: Vec<StoreId>,
    },
    /// Too few of the region's voters have disk space.
    #[error("{}", reason::disk_full(*region, full))]
    DiskFull {
        /// The region that rejected the write.
        region: RegionId,
        /// The stores whose disks are full.
        full: Vec<StoreId>,
    },
    /// The term of the request is outdated.
    #[error("stale command: the request's term is outdated; retry")]
    StaleCommand,
    /// The operation id is outside the deduplication window, or its client has already acknowledged
    /// the response. Its record may be gone, so a retry could be applied twice.
    #[error(
        "the operation id is too old, its client has already acknowledged the response, or its \
         client's clock is wrong"
    )]
    OperationIdOutOfWindow {
        /// The region's clock: the time of its last applied command, in milliseconds.
        time_ms: u64,
    },
    /// The write cannot be deduplicated by its operation id: this store needs placement's time to
    /// check the id's age.
    #[error(
        "cannot check the operation id, because this store is waiting for placement's time: send \
         the write without an id"
    )]
    NoOperationIds,
    /// A resource limit was reached (backpressure).
    #[error("{0}; try again later")]
    Busy(&'static str),
    /// The write waited behind others, and was not logged.
    #[error(
        "writes arrive faster than it can log them; send fewer at once, or see `quorate status`"
    )]
    Overloaded {
        /// How long the client should wait before it sends the write again.
        backoff_ms: u64,
    },
    /// Like [`Self::Overloaded`], for a write that waited for a store with compaction debt.
    #[error("writes are throttled until compaction catches up; retry later")]
    Throttled {
        /// How long the client should wait before it sends the write again.
        backoff_ms: u64,
    },
    /// An older transaction has reserved a key that the request writes or locks.
    #[error(
        "{} is reserved by the serializable transaction that began at {}; try again later, or see \
         `quorate reservation list`",
        key::display(key), by.0
    )]
    Reserved {
        /// The user key.
        key: Bytes,
        /// The start of that transaction's first attempt.
        by: Tso,
    },
    /// The replica is staler than a stale read allows, or its staleness is unknown.
    #[error("{peer} of {region} is staler than the read allows: read from the leader")]
    DataIsNotReady {
        /// The requested region.
        region: RegionId,
        /// The stale replica.
        peer: PeerId,
        /// The replica's closed timestamp in milliseconds by placement's clock, or 0 if unknown.
        fresh_ms: u64,
    },
    /// The leader could not confirm its leadership for the read (ReadIndex).
    #[error("the leader of {0} could not confirm the read in time: retry")]
    ReadNotReady(RegionId),
    /// The command does not fit into a log entry.
    #[error("a command of {bytes} bytes does not fit into a log entry: use smaller requests")]
    EntryTooLarge {
        /// The requested region.
        region: RegionId,
        /// The size of the command, in bytes.
        bytes: usize,
    },
    /// The response does not fit into a message.
    #[error("the response is over the limit of {limit} bytes: request fewer keys, or keys only")]
    ResponseTooLarge {
        /// The requested region.
        region: RegionId,
        /// The limit in bytes.
        limit: usize,
    },
    /// A compare-and-swap names the empty key. The Java client sends one when it connects, and
    /// retries any other kind of error until its timeout.
    #[error("{}", quorate_proto::limits::OutOfBounds::EmptyKey)]
    EmptyKey,
    /// A scan or batch asks for more items than allowed.
    #[error("{items} items in one request exceed the limit of {limit}: split the request")]
    TooManyItems {
        /// The requested region.
        region: RegionId,
        /// The number of requested items.
        items: usize,
        /// The maximum number of items.
        limit: usize,
    },
    /// The region is frozen as the source of a merge.
    #[error("{0} is being merged with its neighbour: wait a moment, then look it up again")]
    Merging(RegionId),
    /// A merge command is invalid for the region's state.
    #[error("{region} cannot be merged as requested: {reason}")]
    BadMerge {
        /// The region that rejected the command.
        region: RegionId,
        /// The violated rule.
        reason: &'static str,
    },
    /// A membership change is invalid for the region's state.
    #[error("the replicas of {region} cannot change as requested: {reason}")]
    BadPeers {
        /// The region that rejected the change.
        region: RegionId,
        /// The violated rule.
        reason: String,
    },
    /// A split is invalid for the region's state.
    #[error("{region} cannot be split as requested: {reason}")]
    BadSplit {
        /// The region that rejected the split.
        region: RegionId,
        /// The violated rule.
        reason: &'static str,
    },
}

fn leader_hint(leader: &Option<Peer>) -> String {
    match leader {
        Some(peer) => format!("try {}", peer.store),
        None => "and no leader is known: try again".to_owned(),
    }
}

fn stores(stores: &[StoreId]) -> String {
    stores.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}

impl RegionError {
    /// Returns the error for a region that has lost its quorum.
    pub fn no_quorum(region: RegionId, lost: &LostQuorum) -> Self {
        let silent = lost.unreachable.iter().copied().map(StoreId::from).collect();
        Self::NoQuorum { region, voters: lost.voters, silent }
    }

    /// Converts the error to TiKV's wire form. Errors that must reach the user without a retry are
    /// sent as `raft_entry_too_large`, the only error that all of TiKV's clients treat that way.
    pub fn to_wire(&self) -> errorpb::Error {
        let mut error = errorpb::Error { message: self.to_string(), ..Default::default() };
        match self {
            RegionError::StoreNotMatch { requested, actual } => {
                error.store_not_match = Some(errorpb::StoreNotMatch {
                    request_store_id: requested.0,
                    actual_store_id: actual.0,
                });
            }
            RegionError::RegionNotFound(region) => {
                error.region_not_found = Some(errorpb::RegionNotFound { region_id: region.0 });
            }
            RegionError::MismatchPeer { requested, actual } => {
                error.mismatch_peer_id = Some(errorpb::MismatchPeerId {
                    request_peer_id: requested.0,
                    store_peer_id: actual.0,
                });
            }
            RegionError::NotInitialized(region) => {
                error.region_not_initialized =
                    Some(errorpb::RegionNotInitialized { region_id: region.0 });
            }
            RegionError::EpochNotMatch { current } => {
                let current_regions = current.iter().map(|region| region.as_ref().into()).collect();
                error.epoch_not_match = Some(errorpb::EpochNotMatch { current_regions });
            }
            RegionError::KeyNotInRegion { key, region } => {
                error.key_not_in_region = Some(errorpb::KeyNotInRegion {
                    key: key.clone(),
                    region_id: region.id.0,
                    start_key: region.range.start.clone(),
                    end_key: region.range.end.clone(),
                });
            }
            RegionError::NotLeader { region, leader } => {
                error.not_leader = Some(errorpb::NotLeader {
                    region_id: region.0,
                    leader: leader.map(metapb::Peer::from),
                });
            }
            RegionError::NoQuorum { region, silent, .. } => {
                // TiKV's clients then try the other replicas. After `server_is_busy` they would
                // keep retrying this one.
                error.not_leader = Some(errorpb::NotLeader { region_id: region.0, leader: None });
                error.no_quorum = Some(errorpb::NoQuorum {
                    region_id: region.0,
                    silent_store_ids: silent.iter().map(|store| store.0).collect(),
                });
            }
            RegionError::DiskFull { full, .. } => {
                error.disk_full = Some(errorpb::DiskFull {
                    store_id: full.iter().map(|store| store.0).collect(),
                    reason: error.message.clone(),
                });
            }
            RegionError::StaleCommand => error.stale_command = Some(errorpb::StaleCommand {}),
            &RegionError::OperationIdOutOfWindow { time_ms } => {
                error.operation_out_of_time = Some(errorpb::OperationOutOfTime { time_ms });
            }
            RegionError::NoOperationIds => {
                error.no_operation_ids = Some(errorpb::NoOperationIds {})
            }
            &(RegionError::Overloaded { backoff_ms } | RegionError::Throttled { backoff_ms }) => {
                let reason = error.message.clone();
                error.server_is_busy = Some(errorpb::ServerIsBusy { reason, backoff_ms });
            }
            RegionError::Busy(reason) => {
                let reason = (*reason).to_owned();
                error.server_is_busy = Some(errorpb::ServerIsBusy { reason, backoff_ms: 0 });
            }
            RegionError::DataIsNotReady { region, peer, fresh_ms } => {
                error.data_is_not_ready = Some(errorpb::DataIsNotReady {
                    region_id: region.0,
                    peer_id: peer.0,
                    // Convert to a TiKV timestamp, whose low 18 bits are the logical counter.
                    safe_ts: *fresh_ms << 18,
                });
            }
            RegionError::ReadNotReady(region) => {
                error.read_index_not_ready = Some(errorpb::ReadIndexNotReady {
                    reason: error.message.clone(),
                    region_id: region.0,
                });
            }
            RegionError::Reserved { .. } => {
                // TiKV's clients retry this error after a short backoff. After `server_is_busy`, the
                // Go client would sleep for seconds and the Rust client would fail.
                error.read_index_not_ready = Some(errorpb::ReadIndexNotReady::default());
                error.key_is_reserved = true;
            }
            RegionError::EmptyKey => error.raft_entry_too_large = Some(Default::default()),
            RegionError::EntryTooLarge { region, bytes: size }
            | RegionError::ResponseTooLarge { region, limit: size }
            | RegionError::TooManyItems { region, items: size, .. } => {
                error.raft_entry_too_large = Some(errorpb::RaftEntryTooLarge {
                    region_id: region.0,
                    entry_size: *size as u64,
                });
            }
            RegionError::Merging(region) => {
                error.proposal_in_merging_mode =
                    Some(errorpb::ProposalInMergingMode { region_id: region.0 });
            }
            RegionError::BadSplit { .. }
            | RegionError::BadPeers { .. }
            | RegionError::BadMerge { .. } => {}
        }
        error
    }
}
