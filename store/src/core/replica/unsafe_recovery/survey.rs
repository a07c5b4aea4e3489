//! Describes a store's replicas for the planner of an unsafe recovery.

use quorate_consensus::multi_raft::{durable_entries, last_entry};
use quorate_engine::{EngineError, Reader};
use quorate_proto::wire::command::{Command, PeerState};
use quorate_proto::wire::recovery::{ReplicaId, ReplicaSurvey, StoreSurvey};
use quorate_proto::{LogIndex, RegionId};

use crate::core::format::command::Commands;
use crate::core::format::keys;
use crate::core::replica::apply::BATCH_BYTES;
use crate::core::replica::quarantine;
use crate::core::state::directory::RegionDirectory;

/// Surveys the store's replicas from an engine snapshot. The caller adds process-level fields.
///
/// # Errors
/// The engine cannot be read.
pub fn survey(
    reader: &dyn Reader,
    directory: &RegionDirectory,
) -> Result<StoreSurvey, EngineError> {
    let mut survey = StoreSurvey { store_id: directory.store().0, ..StoreSurvey::default() };
    for (id, state) in keys::region_states(reader)? {
        let peers = state.region.iter().flat_map(|region| &region.peers).map(|peer| peer.id);
        survey.highest_id = peers.chain([id.0, state.peer_id]).fold(survey.highest_id, u64::max);
        let Some(mut replica) = survey_replica(reader, id)? else {
            survey.tombstones.push(ReplicaId { region_id: id.0, peer_id: state.peer_id });
            continue;
        };
        if let Some(local) = directory.get(id) {
            replica.leads = local.view().is_leader();
            replica.merge_target =
                local.known_merged().map_or(replica.merge_target, |it| it.into.0);
            survey.safe_point = survey.safe_point.max(local.safe_point().0);
        }
        survey.time_ms = survey.time_ms.max(replica.time_ms);
        survey.replicas.push(replica);
    }
    for local in directory.hosted().iter().filter(|local| local.state().region().is_none()) {
        survey.highest_id = survey.highest_id.max(local.peer().0);
        survey.uninitialized.push(ReplicaId { region_id: local.id().0, peer_id: local.peer().0 });
    }
    Ok(survey)
}

/// Surveys one stored replica. Returns `None` if it was removed.
pub(super) fn survey_replica(
    reader: &dyn Reader,
    id: RegionId,
) -> Result<Option<ReplicaSurvey>, EngineError> {
    let state = keys::read_region_state(reader, id)?;
    let Some(state) = state.filter(|it| it.state() != PeerState::Tombstone) else {
        return Ok(None);
    };
    let region = state.region.unwrap_or_default();
    if region.peers.iter().all(|peer| peer.id != state.peer_id) {
        return Ok(None);
    }
    let applied = keys::read_apply_state(reader, id)?.unwrap_or_default();
    let (last_term, last_index, time_ms) = match &state.installing {
        Some(snapshot) => (snapshot.term, snapshot.index, snapshot.time_ms),
        None => (applied.term, applied.index, applied.time_ms),
    };
    let epoch = region.region_epoch.unwrap_or_default();
    let mut replica = ReplicaSurvey {
        region: Some(region),
        peer_id: state.peer_id,
        leads: false,
        last_term,
        last_index,
        time_ms,
        merge_target: state.merging.map_or(0, |merging| merging.target_id),
        pending_merges: Vec::new(),
        merged_regions: state.taken_in,
    };
    // If several epoch-changing commands were proposed at the same epoch, only the first applies;
    // the others then fail the epoch check.
    let mut min_epoch = (epoch.version, epoch.conf_ver);
    let last = last_entry(reader, id)?.unwrap_or_default();
    while replica.last_index < last.0 {
        let after = LogIndex(replica.last_index);
        for entry in durable_entries::<()>(reader, id, after, last, BATCH_BYTES)? {
            (replica.last_term, replica.last_index) = (entry.term.0, entry.index.0);
            for command in Commands::new(entry.data) {
                let command =
                    command.map_err(|bad| keys::corrupt(&format!("log of {id}"), &bad))?;
                replica.time_ms = replica.time_ms.max(command.time_ms);
                if changes_epoch(&command) && (command.version, command.conf_ver) >= min_epoch {
                    min_epoch = (command.version, command.conf_ver + 1);
                    replica
                        .pending_merges
                        .extend(command.commit_merge.and_then(|merge| merge.source));
                }
            }
        }
    }
    if quarantine::has_marker(reader, id)? {
        // A quarantined (damaged or diverged) replica's data is incomplete, so the plan must prefer
        // any intact survivor.
        (replica.last_term, replica.last_index) = (0, 0);
    }
    Ok(Some(replica))
}

pub(super) fn changes_epoch(command: &Command) -> bool {
    command.split.is_some()
        || command.change_peers.is_some()
        || command.prepare_merge.is_some()
        || command.commit_merge.is_some()
        || command.rollback_merge.is_some()
        || command.refuse_merge.is_some()
        || command.raise_epoch.is_some()
        || command.ingest.is_some()
}
