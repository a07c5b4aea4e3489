//! Replicas that belong here and are missing, and those that are here and belong nowhere.
//!
//! **Strangers.** A replica was added to its region, or its region split while this store was away
//! and the log that says so is gone. The others keep writing to it. Placement knows the region; if
//! this store is a member and no local region covers the range any more, an empty replica is hosted,
//! which then gets a snapshot.
//!
//! **Lost replicas.** A replica that was away while its region went on without it never hears of its
//! removal from the others: they have forgotten it. After a long silence of its leader placement is
//! asked; where the region has a newer configuration without it, it is removed. Peer ids are never
//! used again, so what was removed once never comes back. If placement does not know the region,
//! the store reports it, because its leader may have been lost before its first report
//! (docs/adr/0041-follower-reports.md). A quiescent replica has no election timeout, so the store
//! reports it to placement in rotation ([`Reporter`](crate::core::Reporter)).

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

/// Looks at all replicas within the silence after which one counts as lost.
const LOOKS: u32 = 5;
/// Regions that wait to be asked for. Strangers beyond are forgotten until they are written to again.
const WAITING: usize = 1_024;
/// Lost replicas in one look.
const LOST: usize = 64;
/// Questions at once.
const QUESTIONS: usize = 4;

/// Regions to ask placement for, each with the peer that is spoken to where that is not here.
#[derive(Debug, Default)]
pub(super) struct Replicas {
    waiting: BTreeMap<RegionId, Option<PeerId>>,
    asked: BTreeMap<RegionId, Option<PeerId>>,
    /// Replicas without leader that were asked for lately.
    lost: BTreeMap<RegionId, Instant>,
    look: Instant,
}

impl Replicas {
    pub(super) fn due(&self) -> Instant {
        self.look
    }
}

impl Agent {
    /// Somebody speaks to a replica that is not here, and will again where it is waited for.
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

    /// Placement has told of a region, or cannot.
    pub(super) fn found(&mut self, id: RegionId, answer: Result<Option<Region>, String>) {
        let stranger = self.replicas.asked.remove(&id).flatten();
        let region = match answer {
            Ok(Some(region)) => region,
            Ok(None) => {
                tracing::debug!(region = %id, "placement does not know a region that is spoken of");
                return self.reports.nudge(id);
            }
            Err(why) => {
                tracing::debug!(region = %id, why, "cannot look up a region");
                // Neither can the others; all of them come again.
                return self.replicas.waiting.clear();
            }
        };
        let local = self.directory.get(id);
        if let Some(local) = local.filter(|local| peers::is_removed(local, &region)) {
            let (peer, epoch) = (local.peer(), region.epoch);
            tracing::info!(region = %id, %peer, ?epoch, "the region goes on without us");
            // Whoever is spoken to in its place finds that free with the next word.
            self.effects.push(AgentEffect::Destroy(id, peer));
        } else if let Some(peer) = stranger {
            match self.directory.admit_peer(&region, peer) {
                PeerAdmission::Create(group) => {
                    tracing::info!(region = %id, %peer, "a replica is missing here; it waits for a snapshot");
                    self.effects.push(AgentEffect::Create(group));
                }
                PeerAdmission::Refuse(conflict) => {
                    tracing::debug!(region = %id, %peer, %conflict, "a stranger does not belong here");
                }
                PeerAdmission::Exists | PeerAdmission::Hold => {}
            }
        }
    }
}

/// The answer to whoever speaks to a replica of a region that was merged. Any thread may ask. Where
/// there is none, the agent finds out why the replica is not here
/// ([`super::AgentEvent::Stranger`]).
pub fn answer_merged(directory: &RegionDirectory, stranger: &Stranger) -> Option<OutgoingMessage> {
    let gone = directory.merged_into(stranger.group)?;
    Some(stranger.answer_merged(gone.into, gone.region.as_ref().into()))
}

/// Whether a snapshot may come in: its region must fit between those that are here. Any thread may
/// ask.
///
/// # Errors
/// Why not, for the sender, who tries again.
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
