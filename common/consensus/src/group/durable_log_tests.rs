//! Tests reading a group's persisted log directly from the engine.

use quorate_engine::{Engine, MemoryEngine, WriteBatch};
use quorate_proto::LogIndex;
use raft::eraftpb::{Entry, EntryType};

use super::*;
use crate::group::forget_group;

const GROUP: RegionId = RegionId(7);

/// Returns an engine with entries 6 to 10 of two groups. Entry 9 is a membership change.
fn engine_with_log() -> MemoryEngine {
    let engine = MemoryEngine::new();
    let mut batch = WriteBatch::new();
    for group in [GROUP, RegionId(8)] {
        for index in 6..=10 {
            let mut entry = Entry { index, term: 5 + index / 8, ..Entry::default() };
            entry.data = Bytes::from(format!("{group} {index}"));
            if index == 9 {
                entry.set_entry_type(EntryType::EntryConfChangeV2);
                entry.context = Bytes::from("context");
            }
            records::put_entry(group, &entry, &mut batch);
        }
    }
    engine.write(batch).unwrap();
    engine
}

fn read(engine: &MemoryEngine, after: u64, to: u64, bytes: usize) -> Result<Vec<u64>, String> {
    let entries = durable_entries::<()>(engine, GROUP, LogIndex(after), LogIndex(to), bytes);
    let entries = entries.map_err(|error| error.to_string())?;
    Ok(entries.iter().map(|entry| entry.index.0).collect())
}

#[test]
fn durable_entries_are_read_in_order() {
    let engine = engine_with_log();
    assert_eq!(read(&engine, 5, 10, usize::MAX).unwrap(), [6, 7, 8, 9, 10]);
    assert_eq!(read(&engine, 7, 9, usize::MAX).unwrap(), [8, 9]);
    assert_eq!(read(&engine, 9, 9, usize::MAX).unwrap(), [0; 0]);
    let entries = durable_entries::<()>(&engine, GROUP, LogIndex(7), LogIndex(9), 1_000).unwrap();
    assert_eq!((entries[0].term, &entries[0].data[..]), (Term(6), &b"r7 8"[..]));
    assert_eq!(&entries[1].data[..], b"context", "a membership change yields its context");
}

#[test]
fn at_least_one_entry_is_returned() {
    let engine = engine_with_log();
    assert_eq!(read(&engine, 5, 10, 0).unwrap(), [6]);
    assert_eq!(read(&engine, 5, 10, 30).unwrap(), [6, 7]);
}

#[test]
fn a_missing_entry_is_an_error() {
    let engine = engine_with_log();
    assert!(read(&engine, 4, 10, 1_000).unwrap_err().contains("entry 5 is missing"));
    assert!(read(&engine, 10, 11, 1_000).unwrap_err().contains("entry 11 is missing"));
    let mut batch = WriteBatch::new();
    batch.delete(Cf::Raft, records::entry_key(GROUP, 8));
    batch.put(Cf::Raft, records::entry_key(GROUP, 10), "damaged");
    engine.write(batch).unwrap();
    assert!(read(&engine, 6, 10, 1_000).unwrap_err().contains("entry 8 is missing"));
    assert!(read(&engine, 8, 10, 1_000).unwrap_err().contains("damaged"));
}

#[test]
fn records_are_found_until_the_group_is_deleted() {
    let engine = engine_with_log();
    assert!(has_records(&engine, GROUP).unwrap());
    assert!(!has_records(&engine, RegionId(6)).unwrap());
    let mut batch = WriteBatch::new();
    forget_group(GROUP, &mut batch);
    engine.write(batch).unwrap();
    assert!(!has_records(&engine, GROUP).unwrap());
    assert!(has_records(&engine, RegionId(8)).unwrap());
}
