//! Creates missing replicas and removes stale ones.
//!
//! **Missing replicas.** Raft messages arrive for an unknown peer if it was just added, or if its
//! region split while this store was down and the split entry has been truncated. The store looks
//! the region up in placement. If the store is a member and no local region overlaps the range, it
//! creates an uninitialized replica, which then receives a snapshot.
//!
//! **Stale replicas.** A replica that was removed while it was down is never contacted by the other
//! members again. After a long time without a leader, the store queries placement and destroys the
//! replica if a newer configuration excludes it. Peer ids are never reused, so removal is final.
//! If placement does not know the region, the store reports it, because its leader may have been
//! lost before its first report (docs/adr/0041-follower-reports.md). A quiescent replica has no
//! election timeout, so the store reports it to placement in rotation
//! ([`Reporter`](crate::core::Reporter)).

use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_consensus::multi_raft::{OutgoingMessage, Stranger};
use quorate_consensus::time::Instant;
use quorate_proto::wire::peer::Envelope;
use quorate_proto::{PeerId, Region, RegionId};

use super::{Agent, AgentEffect};
use crate::core::directory::{LocalRegion, PeerAdmission, RegionDirectory};
use crate::core::peers;
use crate::core::snapshot::parse_state;

/// Number of scans over all replicas per leader-silence timeout.
const LOOKS: u32 = 5;
/// Maximum number of queued lookups. Further unknown peers are ignored until their next message.
const WAITING: usize = 1_024;
/// Maximum number of leaderless replicas queued per scan.
const LOST: usize = 64;
/// Maximum number of lookups in flight.
const QUESTIONS: usize = 4;

/// Region lookups in placement, each with the unknown peer that triggered it, if any.
#[derive(Debug, Default)]
pub(super) struct Replicas {
    waiting: BTreeMap<RegionId, Option<PeerId>>,
    asked: BTreeMap<RegionId, Option<PeerId>>,
    /// Leaderless replicas that were looked up recently.
    lost: BTreeMap<RegionId, Instant>,
    look: Instant,
}

impl Replicas {
    pub(super) fn due(&self) -> Instant {
        self.look
    }
}

impl Agent {
    /// Queues a lookup for an unknown peer. Dropping one is safe because the sender retries.
    pub(super) fn meet(&mut self, stranger: &Stranger) {
        let (region, peer) = (stranger.group, stranger.peer);
        let Replicas { waiting, asked, .. } = &mut self.replicas;
        let fits = waiting.len() < WAITING || waiting.contains_key(&region);
        if fits && !stranger.asks && !asked.contains_key(&region) {
            let known = waiting.entry(region).or_default();
            *known = (*known).max(Some(peer));
        }
    }

    pub(super) fn ask_about_replicas(&mut self, now: Instant) {
        let Replicas { waiting, asked, lost, look } = &mut self.replicas;
        if now >= *look {
            let silence = self.options.leader_silence;
            *look = now + silence / LOOKS;
            lost.retain(|_, at| now.since(*at) < silence);
            let silent = |local: &Arc<LocalRegion>| {
                local.view().silent_since().is_some_and(|since| now.since(since) >= silence)
            };
            let all = self.directory.hosted().into_iter().filter(silent).map(|local| local.id());
            let is_due = |id: &RegionId| !lost.contains_key(id) && !asked.contains_key(id);
            let due: Vec<RegionId> = all.filter(is_due).take(LOST).collect();
            for id in due {
                lost.insert(id, now);
                waiting.entry(id).or_default();
            }
        }
        while asked.len() < QUESTIONS
            && let Some((id, peer)) = waiting.pop_first()
        {
            asked.insert(id, peer);
            self.effects.push(AgentEffect::AskRegion(id));
        }
    }

    /// Handles the result of a region lookup.
    pub(super) fn found(&mut self, id: RegionId, answer: Result<Option<Region>, String>) {
        let stranger = self.replicas.asked.remove(&id).flatten();
        let region = match answer {
            Ok(Some(region)) => region,
            Ok(None) => {
                tracing::debug!(region = %id, "region not found in placement");
                return self.reports.nudge(id);
            }
            Err(why) => {
                tracing::debug!(region = %id, why, "region lookup failed");
                // The queued lookups would fail too. They will all be triggered again.
                return self.replicas.waiting.clear();
            }
        };
        let local = self.directory.get(id);
        if let Some(local) = local.filter(|local| peers::is_removed(local, &region)) {
            let (peer, epoch) = (local.peer(), region.epoch);
            tracing::info!(region = %id, %peer, ?epoch, "destroying removed replica");
            // A replacement peer can be created when the next message for it arrives.
            self.effects.push(AgentEffect::Destroy(id, peer));
        } else if let Some(peer) = stranger {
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
/// [`super::AgentEvent::Stranger`].
pub fn answer_merged(directory: &RegionDirectory, stranger: &Stranger) -> Option<OutgoingMessage> {
    let gone = directory.merged_into(stranger.group)?;
    Some(stranger.answer_merged(gone.into, gone.region.as_ref().into()))
}

/// Checks that an incoming snapshot's region does not conflict with local regions. Callable from
/// any thread.
///
/// # Errors
/// Returns the reason for the rejection. The sender retries.
pub fn admit_snapshot(directory: &RegionDirectory, message: &Envelope) -> Result<(), String> {
    let state = message.snapshot.as_ref().map(|meta| meta.state.clone()).unwrap_or_default();
    let described = parse_state(state).map_err(|error| error.to_string())?;
    let region = described.region;
    if region.id.0 != message.group {
        return Err(format!("the snapshot describes {}, not r{}", region.id, message.group));
    }
    let to = PeerId(message.to_peer);
    let admitted = directory.admit_snapshot(Arc::new(region), &described.merged_regions, to);
    admitted.map_err(|conflict| conflict.to_string())
}
