//! The marker of a consistency check: the log entry at which each replica takes the engine snapshot
//! that it checksums.

use bytes::Bytes;
use prost::Message as _;
use quorate_engine::EngineError;
use quorate_proto::wire::consistency::CheckMarker;
use quorate_proto::{LogIndex, RegionId};

use crate::api::ApplyTask;
use crate::worker::ApplyOutcome;

/// Identifies one check. Never zero, which is what a command without a marker decodes to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct CheckId(pub std::num::NonZeroU64);

/// A check whose marker the local replica has not applied yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PendingCheck {
    /// The group that is checked.
    pub group: RegionId,
    /// The id in the marker.
    pub id: CheckId,
}

/// Appends the marker of a check to one length-prefixed command, as an extra protobuf field that
/// state machines skip.
///
/// # Panics
/// If `command` has no length prefix.
pub fn mark(mut command: Bytes, id: CheckId) -> Bytes {
    prost::decode_length_delimiter(&mut command).expect("command should have a length prefix");
    let marker = CheckMarker { check_id: id.0.get() }.encode_to_vec();
    let mut marked = Vec::new();
    prost::encoding::encode_varint((command.len() + marker.len()) as u64, &mut marked);
    marked.extend_from_slice(&command);
    marked.extend_from_slice(&marker);
    marked.into()
}

/// Applies `tasks` with `apply`, and calls `on_marker` after each entry that holds the marker of a
/// pending check, before any later entry is applied. Without pending checks no entry is inspected.
///
/// # Errors
/// The first error of `apply`.
pub fn apply_with_markers<M, T>(
    machine: &mut M,
    pending: &[PendingCheck],
    mut tasks: Vec<ApplyTask<T>>,
    mut apply: impl FnMut(&mut M, Vec<ApplyTask<T>>) -> Result<ApplyOutcome, EngineError>,
    mut on_marker: impl FnMut(&mut M, PendingCheck, LogIndex),
) -> Result<ApplyOutcome, EngineError> {
    if pending.is_empty() {
        return apply(machine, tasks);
    }
    let mut outcome = ApplyOutcome::default();
    while let Some((task, entry)) = find_marker(&tasks, pending) {
        let mut rest = tasks.split_off(task + 1);
        let ApplyTask { group, entries } = &mut tasks[task];
        let later = entries.split_off(entry + 1);
        let (group, index, data) = (*group, entries[entry].index, entries[entry].data.clone());
        if !later.is_empty() {
            rest.insert(0, ApplyTask { group, entries: later });
        }
        append(&mut outcome, apply(machine, std::mem::replace(&mut tasks, rest))?);
        for check in pending.iter().filter(|check| is_marked(check, group, &data)) {
            on_marker(machine, *check, index);
        }
    }
    if !tasks.is_empty() {
        append(&mut outcome, apply(machine, tasks)?);
    }
    Ok(outcome)
}

/// Returns the positions of the first task and entry with the marker of a pending check.
fn find_marker<T>(tasks: &[ApplyTask<T>], pending: &[PendingCheck]) -> Option<(usize, usize)> {
    tasks.iter().enumerate().find_map(|(position, task)| {
        let has_marker = |data| pending.iter().any(|check| is_marked(check, task.group, data));
        Some((position, task.entries.iter().position(|entry| has_marker(&entry.data))?))
    })
}

/// Returns true if the entry `data` carries the check's marker. An undecodable entry has none; the
/// state machine reports the error.
fn is_marked(check: &PendingCheck, group: RegionId, mut data: &[u8]) -> bool {
    while check.group == group && !data.is_empty() {
        match CheckMarker::decode_length_delimited(&mut data) {
            Ok(marker) if marker.check_id == check.id.0.get() => return true,
            Ok(_) => {}
            Err(_) => break,
        }
    }
    false
}

fn append(outcome: &mut ApplyOutcome, later: ApplyOutcome) {
    let ApplyOutcome { progress, created, reconfigured, merged, changed } = later;
    outcome.progress.retain(|old| progress.iter().all(|new| new.group != old.group));
    outcome.progress.extend(progress);
    outcome.created.extend(created);
    outcome.reconfigured.extend(reconfigured);
    outcome.merged.extend(merged);
    outcome.changed.extend(changed);
}
