//! Creates missing replicas and removes stale ones.
//!
//! **Missing replicas.** Raft messages arrive for an unknown peer if it was just added, or if its
//! region split while this store was down and the split entry has been truncated. The store looks
//! the region up in placement. If the store is a member and no local region overlaps the range, it
//! creates an uninitialized replica, which then receives a snapshot.
//!
//! **Stale replicas.** A replica that was removed while it was down is never contacted by the other
//! members again. After a long time without a leader, the store queries placement and reports the
//! replica if a newer configuration excludes it. Placement decides when it is destroyed, because it
//! may be the last one left. If placement does not know the region, the store reports it too,
//! because the region's leader may have failed before reporting it
//! (`docs/design/regions.md#missing-and-leftover-replicas`).
//!
//! A quiescent replica has no election timeout and so never notices a missing leader. The store
//! therefore also reports all replicas to placement, a few at a time
//! ([`Reporter`](crate::core::Reporter)).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use quorate_consensus::api::{OutgoingMessage, UnknownPeer};
use quorate_consensus::time::Instant;
use quorate_proto::region::lower_end;
use quorate_proto::wire::peer::Envelope;
use quorate_proto::{KeyRange, PeerId, Region, RegionId};

use super::{Agent, AgentEffect};
use crate::core::background::peers;
use crate::core::replica::snapshot::parse_state;
use crate::core::state::directory::{LocalRegion, PeerAdmission, RegionDirectory, Visitor};

/// Number of checks of the awake replicas per `AgentOptions::leader_silence`, the time without a leader
/// after which a replica's region is looked up.
const CHECKS_PER_TIMEOUT: u32 = 5;
/// Maximum number of queued lookups. Further unknown peers are ignored until their next message.
const MAX_QUEUED_LOOKUPS: usize = 1_024;
/// Maximum number of leaderless replicas queued per scan.
const MAX_STALE_PER_CHECK: usize = 64;
/// Maximum number of lookups in flight.
const MAX_CONCURRENT_LOOKUPS: usize = 4;

/// Region lookups in placement, each with the unknown peer that triggered it, if any.
#[derive(Debug, Default)]
pub(super) struct Replicas {
    waiting: BTreeMap<RegionId, Option<PeerId>>,
    in_flight: BTreeMap<RegionId, Option<PeerId>>,
    /// Leaderless replicas that were looked up recently.
    recently_checked: BTreeMap<RegionId, Instant>,
    next_check: Instant,
}

impl Replicas {
    pub(super) fn due(&self) -> Instant {
        self.next_check
    }
}

impl Agent {
    /// Has Raft retain a longer log in the regions whose replicas differ without a majority.
    ///
    /// A split passes that on to regions that placement may not know yet. If it never names them,
    /// they keep it until all disputes have ended.
    pub(super) fn mark_disputed(&mut self, disputed: BTreeSet<RegionId>) {
        if disputed.is_empty() && !self.disputed.is_empty() {
            self.directory.clear_irreplaceable();
        }
        for local in self.disputed.union(&disputed).filter_map(|id| self.directory.get(*id)) {
            local.view().set_irreplaceable(disputed.contains(&local.id()));
        }
        self.disputed = disputed;
    }

    /// Queues a lookup for an unknown peer. Dropping one is safe because the sender retries.
    pub(super) fn on_unknown_peer(&mut self, unknown_peer: &UnknownPeer) {
        let (region, peer) = (unknown_peer.group, unknown_peer.peer);
        let Replicas { waiting, in_flight, .. } = &mut self.replicas;
        let fits = waiting.len() < MAX_QUEUED_LOOKUPS || waiting.contains_key(&region);
        if fits && !unknown_peer.is_probe && !in_flight.contains_key(&region) {
            let known = waiting.entry(region).or_default();
            *known = (*known).max(Some(peer));
        }
    }

    pub(super) fn check_replicas(&mut self, now: Instant) {
        let Replicas { waiting, in_flight, recently_checked, next_check } = &mut self.replicas;
        if now >= *next_check {
            let silence = self.options.leader_silence;
            *next_check = now + silence / CHECKS_PER_TIMEOUT;
            recently_checked.retain(|_, at| now.since(*at) < silence);
            let silent = |local: &Arc<LocalRegion>| {
                local.view().unresponsive_since().is_some_and(|since| now.since(since) >= silence)
            };
            let all = self
                .directory
                .visit(Visitor::Replicas)
                .replicas
                .into_iter()
                .filter(silent)
                .map(|local| local.id());
            let is_due =
                |id: &RegionId| !recently_checked.contains_key(id) && !in_flight.contains_key(id);
            let due: Vec<RegionId> = all.filter(is_due).take(MAX_STALE_PER_CHECK).collect();
            for id in due {
                recently_checked.insert(id, now);
                waiting.entry(id).or_default();
            }
        }
        while in_flight.len() < MAX_CONCURRENT_LOOKUPS
            && let Some((id, peer)) = waiting.pop_first()
        {
            in_flight.insert(id, peer);
            self.effects.push(AgentEffect::GetRegion(id));
        }
    }

    /// Handles the result of a region lookup.
    pub(super) fn on_region_lookup(
        &mut self,
        id: RegionId,
        result: Result<Option<Region>, String>,
    ) {
        let unknown_peer = self.replicas.in_flight.remove(&id).flatten();
        let region = match result {
            Ok(Some(region)) => region,
            Ok(None) => {
                tracing::debug!(region = %id, "region not found in placement");
                return self.reports.report_soon(id);
            }
            Err(why) => {
                tracing::debug!(region = %id, why, "region lookup failed");
                // The queued lookups would fail too. They will all be triggered again.
                return self.replicas.waiting.clear();
            }
        };
        let local = self.directory.get(id);
        if let Some(local) = local.filter(|local| peers::is_removed(local, &region)) {
            if unknown_peer.is_none_or(|peer| region.peer(peer).is_none()) {
                return self.reports.report_soon(id);
            }
            let (peer, epoch) = (local.peer(), region.epoch);
            tracing::info!(region = %id, %peer, ?epoch, "destroying removed replica");
            // The group calls for its replacement, which is created at the next message.
            self.effects.push(AgentEffect::Destroy(id, peer));
        } else if let Some(peer) = unknown_peer {
            match self.directory.admit_peer(&region, peer) {
                PeerAdmission::Create(group) => {
                    tracing::info!(region = %id, %peer, "creating missing replica");
                    self.effects.push(AgentEffect::Create(group));
                }
                PeerAdmission::Refuse(conflict) => {
                    tracing::debug!(region = %id, %peer, %conflict, "ignoring unknown peer");
                }
                PeerAdmission::Exists | PeerAdmission::Hold => {}
            }
        }
    }
}

/// Returns the response to a Raft message for a region that was merged away. Callable from any
/// thread. If it returns `None`, pass the message to the agent as
/// [`super::AgentEvent::UnknownPeer`].
pub fn merged_response(
    directory: &RegionDirectory,
    unknown_peer: &UnknownPeer,
) -> Option<OutgoingMessage> {
    let merged = directory.merged_into(unknown_peer.group)?;
    Some(unknown_peer.merged_response(merged.into, merged.region.as_ref().into()))
}

/// Checks that an incoming snapshot's region does not conflict with local regions. Callable from
/// any thread.
///
/// # Errors
/// Returns the reason for the rejection. The sender retries.
pub fn admit_snapshot(directory: &RegionDirectory, message: &Envelope) -> Result<(), String> {
    let state = message.snapshot.as_ref().map(|meta| meta.state.clone()).unwrap_or_default();
    let snapshot_state = parse_state(state).map_err(|error| error.to_string())?;
    let region = snapshot_state.region;
    if region.id.0 != message.group {
        return Err(format!("the snapshot describes {}, not r{}", region.id, message.group));
    }
    let to = PeerId(message.to_peer);
    let admitted = directory.admit_snapshot(Arc::new(region), &snapshot_state.merged_regions, to);
    admitted.map_err(|conflict| conflict.to_string())
}

/// Returns the keys whose local data an incoming snapshot would replace or delete. The local replica
/// has a wider range than the snapshot if it has missed a split.
pub fn replaced_by_snapshot(directory: &RegionDirectory, message: &Envelope) -> Option<KeyRange> {
    let new = parse_state(message.snapshot.as_ref()?.state.clone()).ok()?.region.range;
    let Some(local) = directory.get(RegionId(message.group)).and_then(|it| it.region()) else {
        return Some(new);
    };
    let old = &local.range;
    let end = if *lower_end(&old.end, &new.end) == old.end { &new.end } else { &old.end };
    Some(KeyRange::new(old.start.clone().min(new.start.clone()), end.clone()))
}
