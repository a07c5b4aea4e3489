//! Reads a group's persisted log directly from the engine, bypassing the group.
//!
//! In a merge, the target's state machine applies the source's remaining entries, regardless of the
//! source group's own commit index. This is safe only up to an entry that is known to be committed
//! and durable in this engine, because that prefix of the log never changes. Unapplied entries are
//! never truncated.

use std::ops::ControlFlow;

use bytes::Bytes;
use quorate_engine::{Cf, Direction, EngineError, Reader};
use quorate_proto::{LogIndex, RegionId, Term};
use raft::eraftpb::EntryType;

use super::records::{self, BadRecord};
use crate::api::CommittedEntry;

/// Returns a group's entries in `(after, to]`, without proposal tokens: as many as fit into
/// `max_bytes`, but at least one if `after` is below `to`.
///
/// # Errors
/// The engine fails, or an entry is unreadable or missing ([`EngineError::Corrupt`]).
pub fn durable_entries<T>(
    reader: &dyn Reader,
    group: RegionId,
    after: LogIndex,
    to: LogIndex,
    max_bytes: usize,
) -> Result<Vec<CommittedEntry<T>>, EngineError> {
    let mut entries = Vec::new();
    let mut size = 0;
    let mut corruption: Option<String> = None;
    let (low, high) = (after.0 + 1, to.0 + 1);
    reader.scan(
        Cf::Raft,
        &records::entry_key(group, low),
        &records::entry_key(group, high),
        Direction::Forward,
        &mut |key, value| {
            let index = records::entry_index(key).unwrap_or(0);
            let expected = low + entries.len() as u64;
            if index != expected {
                corruption = Some(format!("entry {expected} is missing"));
                return ControlFlow::Break(());
            }
            size += value.len();
            if !entries.is_empty() && size > max_bytes {
                return ControlFlow::Break(());
            }
            match parse(group, index, value) {
                Ok(entry) => entries.push(entry),
                Err(error) => {
                    corruption = Some(error.to_string());
                    return ControlFlow::Break(());
                }
            }
            ControlFlow::Continue(())
        },
    )?;
    let missing = || (entries.is_empty() && low < high).then(|| format!("entry {low} is missing"));
    match corruption.or_else(missing) {
        Some(reason) => Err(EngineError::Corrupt { what: format!("log of {group}"), reason }),
        None => Ok(entries),
    }
}

/// Returns the index of a group's last persisted entry, committed or not.
///
/// # Errors
/// The engine fails.
pub fn last_entry(reader: &dyn Reader, group: RegionId) -> Result<Option<LogIndex>, EngineError> {
    let (low, high) = (records::entry_key(group, 0), records::entry_key(group, u64::MAX));
    let mut last = None;
    reader.scan(Cf::Raft, &low, &high, Direction::Reverse, &mut |key, _| {
        last = records::entry_index(key).map(LogIndex);
        ControlFlow::Break(())
    })?;
    Ok(last)
}

fn parse<T>(group: RegionId, index: u64, value: &[u8]) -> Result<CommittedEntry<T>, BadRecord> {
    let entry = records::parse_entry(group, index, Bytes::copy_from_slice(value))?;
    let (data, changes_members) = match entry.entry_type {
        EntryType::EntryNormal => (entry.data, false),
        EntryType::EntryConfChange | EntryType::EntryConfChangeV2 => (entry.context, true),
    };
    let (index, term) = (LogIndex(index), Term(entry.term));
    Ok(CommittedEntry { index, term, data, tokens: Vec::new(), changes_members })
}

/// Returns true if the engine has any record of a group: log, hard state or truncated state.
///
/// # Errors
/// The engine fails.
pub fn has_records(reader: &dyn Reader, group: RegionId) -> Result<bool, EngineError> {
    let (start, end) = records::group_bounds(group);
    let mut found = false;
    reader.scan(Cf::Raft, &start, &end, Direction::Forward, &mut |_, _| {
        found = true;
        ControlFlow::Break(())
    })?;
    Ok(found)
}

#[cfg(test)]
#[path = "durable_log_tests.rs"]
mod tests;
