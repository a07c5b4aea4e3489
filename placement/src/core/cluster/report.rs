//! Store reports (heartbeats), parsed and validated once on receipt.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_proto::wire::{metapb, placement as wire};
use quorate_proto::{
    Epoch, InvalidRegion, LogIndex, Peer, PeerId, Region, RegionId, StoreId, Term, Tso,
};
use thiserror::Error;

use super::heat::KeyTraffic;
use super::tree::{RegionStats, RegionStatus, ReplicaProgress, ReportedMerge};

/// Maximum number of regions per report. A store with more sends several reports.
pub const MAX_REPORTED_REGIONS: usize = 50_000;

/// Maximum number of unreachable stores per report. The rest are ignored.
pub const MAX_UNREACHABLE: usize = 64;

/// Store-level statistics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StoreStats {
    /// Disk capacity in bytes.
    pub capacity_bytes: u64,
    /// Free disk space in bytes.
    pub available_bytes: u64,
    /// Identifies its file system, which other stores may share; 0 if not reported.
    pub disk_id: u64,
    /// Size of its data in bytes.
    pub used_bytes: u64,
    /// Number of regions that it hosts a peer of.
    pub regions: u32,
    /// Number of its saved copies, including those of replicas that `regions` no longer counts.
    pub saved_copies: u32,
    /// Number of regions that it leads.
    pub leaders: u32,
    /// Number of operations served since it started.
    pub operations: u64,
    /// Whether it is shutting down and transferring its leaders away.
    pub stopping: bool,
    /// Whether its free disk space is at or below the reserved minimum.
    pub disk_full: bool,
    /// That minimum in bytes; 0 if not reported.
    pub reserved_bytes: u64,
    /// CPU time since its process started, in microseconds.
    pub cpu_us: u64,
    /// How often its process has not run for half a second or more.
    pub pauses: u64,
    /// Whether writes to the regions that it leads keep waiting to enter Raft.
    pub saturated: bool,
    /// Number of snapshots that it is sending.
    pub snapshots_sending: u32,
    /// Number of snapshots that it is receiving.
    pub snapshots_receiving: u32,
    /// The size in bytes above which it splits a region that it leads; 0 if not reported.
    pub split_bytes: u64,
    /// The number of keys above which it splits a region.
    pub split_keys: u64,
    /// The newest cluster version that it supports.
    pub known_version: u32,
    /// The revision of the quotas that it enforces.
    pub quota_revision: u64,
    /// Whether its process refuses a volume without encryption.
    pub requires_encryption: bool,
    /// How many times faster than a small machine it may copy replicas.
    pub scale: u32,
}

/// An order (an operator step) that a store refused or failed to execute.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OrderRefusal {
    /// The id of the order's operator.
    pub operator: u64,
    /// The order's region.
    pub region: RegionId,
    /// Why the store refused the order, for display to users.
    pub reason: String,
}

/// A replica that a store hosts but does not lead.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HostedReplica {
    /// The replica's region.
    pub region: RegionId,
    /// The replica's peer id.
    pub peer: PeerId,
    /// The region's configuration version as the replica knows it.
    pub conf_ver: u64,
}

/// A store's report.
#[derive(Clone, Debug, PartialEq)]
pub struct ReceivedReport {
    /// The reporting store.
    pub store: StoreId,
    /// Identifies the current run of the store's process.
    pub incarnation: u64,
    /// Store-level statistics.
    pub stats: StoreStats,
    /// Regions that it leads and that changed.
    pub regions: Vec<RegionStatus>,
    /// Whether `regions` lists all regions that it leads.
    pub full: bool,
    /// The report's sequence number, echoed in the response.
    pub sequence: u64,
    /// The sequence number of the newest report for which the store had received a response; 0 for
    /// none.
    pub acked: u64,
    /// Orders that it could not execute since its last report.
    pub refusals: Vec<OrderRefusal>,
    /// Leaderless regions that the store hosts and that are missing from placement's region tree.
    pub leaderless: Vec<RegionStatus>,
    /// A rotating subset of the replicas that it does not lead.
    pub hosted: Vec<HostedReplica>,
    /// The traffic that its replicas have served since its last periodic report.
    pub traffic: Vec<(RegionId, KeyTraffic)>,
    /// Stores that share a region with it and that it cannot reach.
    pub unreachable: Vec<StoreId>,
    /// The unreachable stores to which it cannot connect.
    pub unconnected: Vec<StoreId>,
    /// Stores whose liveness heartbeats it receives.
    pub heard: Vec<StoreId>,
    /// How often the network has lost or delayed each store's heartbeats to this process.
    pub late_heartbeats: BTreeMap<StoreId, u64>,
    /// The addresses of the placement members that it cannot call directly.
    pub unreachable_members: Vec<String>,
    /// Its write queue, if it is saturated.
    pub saturation: Option<wire::Saturation>,
}

/// The reason why a report is rejected. The rejection ends the report stream.
#[derive(Debug, Error, PartialEq, Eq)]
#[allow(missing_docs, reason = "the error messages document the variants")]
pub enum BadReport {
    #[error("the report has no store id: the store must join the cluster first")]
    NoStore,
    #[error("a report carries {0} regions; send at most {MAX_REPORTED_REGIONS} in one")]
    TooManyRegions(usize),
    #[error("a reported region has no metadata")]
    NoRegion,
    #[error(transparent)]
    Region(#[from] InvalidRegion),
    #[error("{0} is reported as frozen for a merge without the target's id and epoch")]
    Merging(RegionId),
    #[error("{0} is reported by a store that does not lead it")]
    NotLeader(RegionId),
    #[error("{0} is reported by a store that is not in its peer list")]
    NotHosted(RegionId),
}

impl TryFrom<wire::StoreReport> for ReceivedReport {
    type Error = BadReport;

    fn try_from(wire: wire::StoreReport) -> Result<Self, BadReport> {
        if wire.store_id == 0 {
            return Err(BadReport::NoStore);
        }
        let count = wire.regions.len() + wire.unled.len() + wire.hosted.len();
        if count > MAX_REPORTED_REGIONS {
            return Err(BadReport::TooManyRegions(count));
        }
        let store = StoreId(wire.store_id);
        let stats = StoreStats {
            capacity_bytes: wire.capacity_bytes,
            available_bytes: wire.available_bytes,
            disk_id: wire.disk_id,
            used_bytes: wire.used_bytes,
            regions: wire.region_count,
            saved_copies: wire.saved_replicas.unwrap_or(0),
            leaders: wire.leader_count,
            operations: wire.operations,
            stopping: wire.stopping,
            disk_full: wire.disk_full,
            reserved_bytes: wire.reserved_bytes,
            cpu_us: wire.cpu_us,
            pauses: wire.pauses,
            saturated: wire.saturation.is_some(),
            snapshots_sending: wire.snapshots_sending,
            snapshots_receiving: wire.snapshots_receiving,
            split_bytes: wire.split_bytes,
            split_keys: wire.split_keys,
            known_version: wire.known_version,
            quota_revision: wire.quota_revision,
            requires_encryption: wire.requires_encryption,
            scale: wire.scale,
        };
        let refusals = wire.refusals.into_iter().map(|refusal| OrderRefusal {
            operator: refusal.operator_id,
            region: RegionId(refusal.region_id),
            reason: refusal.reason,
        });
        let regions = wire.regions.into_iter().map(|region| led_region_from_wire(store, region));
        let leaderless = wire.unled.into_iter().map(|region| leaderless_from_wire(store, region));
        let hosted = wire.hosted.into_iter().map(|replica| HostedReplica {
            region: RegionId(replica.region_id),
            peer: PeerId(replica.peer_id),
            conf_ver: replica.conf_ver,
        });
        let traffic = wire.traffic.into_iter();
        let traffic = traffic.map(|it| (RegionId(it.region_id), it.into()));
        Ok(Self {
            store,
            incarnation: wire.incarnation,
            stats,
            regions: regions.collect::<Result<_, _>>()?,
            full: wire.full,
            sequence: wire.sequence,
            acked: wire.answered.saturating_sub(1),
            refusals: refusals.collect(),
            leaderless: leaderless.collect::<Result<_, _>>()?,
            hosted: hosted.collect(),
            traffic: traffic.collect(),
            late_heartbeats: wire
                .late_heartbeats
                .iter()
                .map(|it| (StoreId(it.store_id), it.count))
                .collect(),
            heard: wire.heard_store_ids.into_iter().map(StoreId).collect(),
            unconnected: wire
                .unconnected_store_ids
                .into_iter()
                .take(MAX_UNREACHABLE)
                .map(StoreId)
                .collect(),
            unreachable_members: wire.unreachable_members,
            saturation: wire.saturation,
            unreachable: wire
                .unheard_store_ids
                .into_iter()
                .take(MAX_UNREACHABLE)
                .map(StoreId)
                .collect(),
        })
    }
}

fn led_region_from_wire(
    store: StoreId,
    wire: wire::RegionReport,
) -> Result<RegionStatus, BadReport> {
    let info = region_from_wire(wire)?;
    match info.leader {
        Some(leader) if leader.store == store => Ok(info),
        Some(_) | None => Err(BadReport::NotLeader(info.region.id)),
    }
}

/// Parses a leaderless region, discarding any leader and term in the report.
fn leaderless_from_wire(
    store: StoreId,
    wire: wire::RegionReport,
) -> Result<RegionStatus, BadReport> {
    let info = RegionStatus {
        leader: None,
        term: Term(0),
        leader_reported: false,
        ..region_from_wire(wire)?
    };
    match info.region.peer_on(store) {
        Some(_) => Ok(info),
        None => Err(BadReport::NotHosted(info.region.id)),
    }
}

fn region_from_wire(wire: wire::RegionReport) -> Result<RegionStatus, BadReport> {
    let region = Region::try_from(wire.region.ok_or(BadReport::NoRegion)?)?;
    let leader = leader_from_wire(&region, wire.leader)?;
    let merging = wire.merging.map(|wire| merging_from_wire(region.id, wire)).transpose()?;
    Ok(RegionStatus {
        region,
        leader,
        term: Term(wire.term),
        down: wire.down_peers.into_iter().map(Into::into).collect(),
        pending: wire.pending_peers.into_iter().map(Into::into).collect(),
        progress: wire.progress.into_iter().map(progress_from_wire).collect(),
        last_index: LogIndex(wire.last_index),
        merging,
        stats: RegionStats {
            bytes: wire.approximate_bytes,
            keys: wire.approximate_keys,
            is_unmeasured: wire.is_unmeasured,
            cannot_split: wire.cannot_split,
            unconfirmed_bytes: wire.unconfirmed_bytes,
            live_bytes: wire.live_bytes,
            unconfirmed_live_bytes: wire.unconfirmed_live_bytes,
            commit: LogIndex(wire.commit_index),
            collected_ts: Tso(wire.collected_safe_point),
            resolved_ts: Tso(wire.resolved_safe_point),
        },
        leader_reported: true,
    })
}

fn merging_from_wire(
    region: RegionId,
    wire: wire::MergingReport,
) -> Result<ReportedMerge, BadReport> {
    let target_epoch = wire.target_epoch.map(Epoch::from);
    match target_epoch.filter(|_| wire.target_id != 0) {
        Some(target_epoch) => Ok(ReportedMerge {
            target: RegionId(wire.target_id),
            target_epoch,
            frozen_index: LogIndex(wire.frozen_index),
            replicated_to_all: wire.everywhere,
        }),
        None => Err(BadReport::Merging(region)),
    }
}

fn progress_from_wire(wire: wire::PeerProgress) -> ReplicaProgress {
    let (sent, total) = (wire.snapshot_sent_bytes, wire.snapshot_total_bytes);
    ReplicaProgress {
        peer: PeerId(wire.peer_id),
        matched: LogIndex(wire.match_index),
        // 0 means not reported; log indexes start at 1.
        applied: Some(LogIndex(wire.applied_index)).filter(|index| index.0 != 0),
        snapshot_progress: (sent != 0 || total != 0).then_some((sent, total)),
        queue_progress: wire.snapshot_queue,
        silent_for: Duration::from_millis(wire.silent_ms),
        poorly_connected: wire.poorly_connected,
    }
}

/// Parses a leader, which must be one of the region's peers.
pub(crate) fn leader_from_wire(
    region: &Region,
    leader: Option<metapb::Peer>,
) -> Result<Option<Peer>, InvalidRegion> {
    let bad = |id: RegionId, why| InvalidRegion::BadPeer(id, why);
    let Some(leader) = leader else { return Ok(None) };
    match region.peer(PeerId(leader.id)) {
        Some(peer) if peer.store.0 == leader.store_id => Ok(Some(*peer)),
        Some(_) | None => Err(bad(region.id, "the leader is not one of the peers")),
    }
}
