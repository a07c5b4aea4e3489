//! Builds the responses that describe regions, operators, members, schedulers and settings.

use quorate_consensus::time::Instant;
use quorate_proto::wire::placement as wire;
use quorate_proto::{Peer, RegionId, StoreId};

use crate::core::changes::lifecycle::{
    Group, MAX_LAG, MemberIntent, MemberRecord, MemberStatus, ReplicaRole,
};
use crate::core::changes::operators::{Operator, OperatorError, OperatorOutcome, progress};
use crate::core::cluster::events::ClusterEvent;
use crate::core::cluster::tree::RegionStatus;
use crate::core::leader::{Leader, RaftProgress};
use crate::core::replicated::state::ClusterState;
use crate::core::scheduling::merge;
use crate::core::scheduling::schedulers::SchedulerStatus;

/// Explains a region's state: its replicas, operator, pending membership changes and recent
/// decisions.
pub(super) fn region(
    leader: &Leader,
    state: &ClusterState,
    region: RegionId,
    now: Instant,
) -> Result<wire::ExplainRegionResponse, OperatorError> {
    let info = leader.tree().get(region).ok_or(OperatorError::UnknownRegion(region))?;
    let replicas = info.region.peers.iter().map(|peer| replica(leader, state, info, peer, now));
    let decisions = leader.history().of(region).map(|decision| wire::Decision {
        at_ms: decision.at_ms,
        by: decision.decided_by.clone(),
        what: decision.description.clone(),
    });
    let mut decisions: Vec<wire::Decision> = decisions.collect();
    if let Some(what) = leader.describe_merge_check(state, region, now) {
        let (at_ms, by) = (leader.time_ms(now), "merge-checker".to_owned());
        decisions.push(wire::Decision { at_ms, by, what });
    }
    let records = leader.lifecycles().of(region);
    let load = leader.loads().regions().of(region);
    let last_index = last_entry(leader, state, info, now);
    Ok(wire::ExplainRegionResponse {
        region: Some((&info.region).into()),
        replicas: replicas.collect(),
        approximate_bytes: info.stats.bytes,
        approximate_keys: info.stats.keys,
        last_index,
        target_voters: u32::try_from(leader.target_voters(info)).unwrap_or(u32::MAX),
        state: leader.health(state, info, now),
        operator: leader.operators().of(region).map(|operator| running_status(leader, operator)),
        lifecycles: records
            .iter()
            .map(|record| lifecycle(state, region, last_index, record))
            .collect(),
        decisions,
        written_bytes_per_second: load.written_bytes as u64,
        written_keys_per_second: load.written_keys as u64,
        read_keys_per_second: load.read_keys as u64,
    })
}

/// Returns the last index in the region leader's log as of its last report, or 0 if unknown. It is
/// unknown for a healthy region, because stores report replication progress only while a replica
/// lags, is unreachable or is not a plain voter.
fn last_entry(leader: &Leader, state: &ClusterState, info: &RegionStatus, now: Instant) -> u64 {
    let is_reported = !info.progress.is_empty() && leader.group(state, info, now).leader.is_some();
    if is_reported { info.last_index.0.max(info.stats.commit.0) } else { 0 }
}

fn replica(
    leader: &Leader,
    state: &ClusterState,
    info: &RegionStatus,
    peer: &Peer,
    now: Instant,
) -> wire::ReplicaStatus {
    let group = leader.group(state, info, now);
    let member = group.peer(peer.id);
    let store = state.stores().get(&peer.store);
    let (sent, total) = member.and_then(|member| member.snapshot_progress).unwrap_or_default();
    let matched = member.and_then(|member| member.matched).map_or(0, |index| index.0);
    wire::ReplicaStatus {
        peer: Some((*peer).into()),
        leader: group.leader == Some(peer.id),
        store_state: store
            .map_or("unknown", |store| leader.stores().state(store, now).name())
            .to_owned(),
        match_index: matched.min(last_entry(leader, state, info, now)),
        snapshot_sent_bytes: sent,
        snapshot_total_bytes: total,
        silent_ms: member.map_or(0, |member| member.silent_ms),
        pending: info.pending.contains(&peer.id),
        unapplied: member.map_or(0, |member| group.unapplied(member)),
    }
}

fn operator_status(leader: &Leader, operator: &Operator) -> wire::OperatorStatus {
    let info = leader.tree().get(operator.region);
    let records = leader.lifecycles().of(operator.region);
    let steps_done = merge::progress(leader.tree(), operator)
        .or_else(|| info.map(|info| progress(&operator.goal, &info.region, records)))
        .unwrap_or_default();
    wire::OperatorStatus {
        id: operator.id,
        region_id: operator.region.0,
        kind: operator.goal.kind().to_owned(),
        reason: format!("{}: {}", operator.proposer, operator.reason),
        steps: steps_done.steps,
        done: u32::try_from(steps_done.steps_done).unwrap_or(u32::MAX),
        began_ms: operator.began_ms,
        deadline_ms: operator.deadline_ms,
        ended: String::new(),
        waits_for: String::new(),
    }
}

fn running_status(leader: &Leader, operator: &Operator) -> wire::OperatorStatus {
    let wait_reason = leader.operator(operator.id).map(|running| running.waits_for.clone());
    wire::OperatorStatus {
        waits_for: wait_reason.unwrap_or_default(),
        ..operator_status(leader, operator)
    }
}

/// Lists the running operators, plus recently ended ones if `ended` is set. A nonzero `id` selects
/// only that operator.
pub(super) fn operators(leader: &Leader, id: u64, ended: bool) -> Vec<wire::OperatorStatus> {
    let mut all = Vec::new();
    if ended || id != 0 {
        all.extend(leader.operators().ended().map(|entry| {
            let status = operator_status(leader, &entry.operator);
            wire::OperatorStatus {
                ended: entry.outcome.to_string(),
                done: match entry.outcome == OperatorOutcome::Done {
                    true => u32::try_from(status.steps.len()).unwrap_or(u32::MAX),
                    false => status.done,
                },
                ..status
            }
        }));
    }
    all.extend(leader.operators().iter().map(|operator| running_status(leader, operator)));
    all.retain(|status| id == 0 || status.id == id);
    all
}

fn lifecycle(
    state: &ClusterState,
    region: RegionId,
    last_index: u64,
    record: &MemberRecord,
) -> wire::MemberLifecycle {
    let has_purpose = region != RegionId(0) && !matches!(record.intent, MemberIntent::Leave { .. });
    let reason = match (has_purpose, record.reason.as_str()) {
        (false, reason) => reason.to_owned(),
        (true, "") => record.purpose.describe().to_owned(),
        (true, reason) => format!("{reason}; {}", record.purpose.describe()),
    };
    wire::MemberLifecycle {
        region_id: region.0,
        peer_id: record.peer.0,
        node_id: record.node.0,
        state: record.state.name().to_owned(),
        role: record.role().name().to_owned(),
        since_ms: record.since_ms,
        deadline_ms: record.state.deadline_ms(&state.settings().limits()),
        reason,
        match_index: record.catch_up.matched().0,
        last_index,
        held: record.held,
    }
}

/// Lists all members of `region`. If `region` is 0, lists, across all regions, those members that
/// have a lifecycle record (for example, because they are joining or leaving).
pub(super) fn members(
    leader: &Leader,
    state: &ClusterState,
    region: RegionId,
    now: Instant,
) -> Result<Vec<wire::MemberLifecycle>, OperatorError> {
    if region == RegionId(0) {
        let to_lifecycle = |(region, record): (RegionId, &MemberRecord)| {
            let info = leader.tree().get(region)?;
            Some(lifecycle(state, region, last_entry(leader, state, info, now), record))
        };
        return Ok(leader.lifecycles().iter().filter_map(to_lifecycle).collect());
    }
    let info = leader.tree().get(region).ok_or(OperatorError::UnknownRegion(region))?;
    let group = leader.group(state, info, now);
    let last_index = last_entry(leader, state, info, now);
    let progress_of = |member: &MemberStatus| {
        let reason = group.apply_lag(member, MAX_LAG).unwrap_or_default();
        (member.matched.map_or(0, |index| index.0).min(last_index), reason)
    };
    Ok(lifecycles(leader, state, &group, last_index, progress_of))
}

/// Lists the members of the placement group, including those waiting to join.
pub(super) fn placement_members(
    leader: &Leader,
    state: &ClusterState,
    raft_progress: &RaftProgress,
) -> Vec<wire::MemberLifecycle> {
    let group = leader.placement_group(state, raft_progress);
    let last_index = group.last_index.0;
    let progress_of = |member: &MemberStatus| {
        let reason = match member.alive {
            true => group.apply_lag(member, MAX_LAG).unwrap_or_default(),
            false => format!("no contact for {} s", member.silent_ms / 1_000),
        };
        (member.matched.map_or(last_index, |index| index.0), reason)
    };
    let mut members = lifecycles(leader, state, &group, last_index, progress_of);
    members.sort_by_key(|member| member.node_id);
    members
}

/// Lists a group's active members, then those in transition (with a [`MemberRecord`]).
/// `progress_of` returns an active member's match index and a description of any problem.
fn lifecycles(
    leader: &Leader,
    state: &ClusterState,
    group: &Group,
    last_index: u64,
    progress_of: impl Fn(&MemberStatus) -> (u64, String),
) -> Vec<wire::MemberLifecycle> {
    let records = leader.lifecycles().of(group.id);
    let is_settled =
        |member: &&MemberStatus| records.iter().all(|record| record.node != member.node);
    let settled = group.members.iter().filter(is_settled).map(|member| {
        let (match_index, reason) = progress_of(member);
        wire::MemberLifecycle {
            region_id: group.id.0,
            peer_id: member.peer.0,
            node_id: member.node.0,
            state: "Active".to_owned(),
            role: ReplicaRole::Standard.name().to_owned(),
            match_index,
            last_index,
            reason,
            ..wire::MemberLifecycle::default()
        }
    });
    let in_transition = records.iter().map(|record| lifecycle(state, group.id, last_index, record));
    settled.chain(in_transition).collect()
}

/// Lists the checkers and schedulers with their status.
pub(super) fn schedulers(leader: &Leader, state: &ClusterState) -> Vec<wire::SchedulerStatus> {
    let paused = state.settings().paused_schedulers();
    let status = |status: &SchedulerStatus| wire::SchedulerStatus {
        name: status.name.to_owned(),
        paused: paused.contains(status.name),
        operators_begun: status.operators_started,
        last: status.last_summary.clone(),
    };
    let checkers = leader.checkers().list().iter();
    checkers.chain(leader.schedulers().list()).map(status).collect()
}

/// Lists all settings with their values, defaults and descriptions.
pub(super) fn settings(state: &ClusterState) -> Vec<wire::Setting> {
    let setting =
        |(definition, value): (&crate::core::replicated::settings::SettingDefinition, String)| {
            wire::Setting {
                name: definition.name.to_owned(),
                value,
                default_value: definition.default.to_owned(),
                help: definition.help.to_owned(),
            }
        };
    state.all_settings().into_iter().map(setting).collect()
}

/// Converts an event to protobuf.
pub fn event(event: ClusterEvent) -> wire::Event {
    wire::Event {
        sequence: event.sequence,
        at_ms: event.content.at_ms,
        severity: event.content.severity.name().to_owned(),
        kind: event.content.kind,
        text: event.content.text,
        mentions: event.content.mentions,
        promoted: event.content.promoted,
        region_id: event.content.region.0,
        node_id: StoreId::from(event.content.node).0,
    }
}
