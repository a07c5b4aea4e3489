//! Tests the verification and staging of one transfer's chunks.

use bytes::Bytes;
use quorate_engine::{Cf, Direction, Engine, MemoryEngine, Reader, WriteBatch};
use quorate_proto::wire::peer::SnapshotChunk;
use quorate_proto::{NodeId, PeerId, RegionId};

use super::{ChunkOutcome, ChunkWriter};
use crate::snapshot::chunking::{ChunkIndex, Chunker};
use crate::snapshot::{ReceiveOutcome, TransferPosition, TransferRequest};

fn request() -> TransferRequest {
    TransferRequest {
        id: "r1-p9-40-1-1".to_owned(),
        group: RegionId(1),
        to: PeerId(9),
        from: NodeId(1),
        total_bytes: 100,
    }
}

/// Returns six chunks of one record each, and an empty last chunk.
fn chunks() -> Vec<SnapshotChunk> {
    let mut index = ChunkIndex::new(Bytes::new());
    let mut chunker = Chunker::new(&mut index, 0, 1).unwrap();
    let key = |number| format!("k{number}");
    let mut chunks: Vec<_> = (0..6)
        .filter_map(|number| chunker.add(Cf::Data, key(number).as_bytes(), b"value"))
        .collect();
    chunks.push(chunker.finish());
    chunks
}

/// Opens a staged file that takes a checkpoint after every second chunk.
fn open(engine: &MemoryEngine, expected: TransferPosition) -> ChunkWriter {
    ChunkWriter::open(engine, request(), expected, 30).unwrap()
}

fn take(writer: &mut ChunkWriter, chunks: &[SnapshotChunk]) {
    for chunk in chunks {
        assert_eq!(writer.write_chunk(chunk.clone()), Ok(ChunkOutcome::More));
    }
}

fn next(expected: u64) -> TransferPosition {
    TransferPosition { next_chunk: expected, ..TransferPosition::default() }
}

#[test]
fn a_snapshot_is_complete_with_its_last_chunk() {
    let (engine, chunks) = (MemoryEngine::new(), chunks());
    let mut writer = open(&engine, TransferPosition::default());
    take(&mut writer, &chunks[..6]);
    assert_eq!(writer.write_chunk(chunks[6].clone()), Ok(ChunkOutcome::Last));
    assert_eq!(writer.position().records, 6);
    assert_eq!(writer.end(Ok(()), &engine).1, ReceiveOutcome::Finished);
    engine.ingest(&request().id, b"", b"").unwrap();
    assert_eq!(engine.get(Cf::Data, b"k5").unwrap().unwrap(), "value");
}

#[test]
fn chunks_after_the_last_checkpoint_are_requested_again() {
    let (engine, chunks) = (MemoryEngine::new(), chunks());
    let mut writer = open(&engine, TransferPosition::default());
    take(&mut writer, &chunks[..5]);
    assert_eq!(writer.position().next_chunk, 5);
    // The process crashes one chunk after the last checkpoint.
    drop(writer);
    let engine = engine.crash(|unsynced| unsynced);
    let mut writer = open(&engine, next(5));
    assert_eq!(writer.position().next_chunk, 4);
    take(&mut writer, &chunks[4..6]);
    // After an interruption, all received chunks are kept.
    let (durable, outcome) =
        writer.end(Err(ReceiveOutcome::Interrupted("cut".to_owned())), &engine);
    assert_eq!((durable.next_chunk, outcome), (6, ReceiveOutcome::Interrupted("cut".to_owned())));
    let mut writer = open(&engine, durable);
    assert_eq!(writer.position(), durable);
    assert_eq!(writer.write_chunk(chunks[6].clone()), Ok(ChunkOutcome::Last));
    assert_eq!(writer.end(Ok(()), &engine).1, ReceiveOutcome::Finished);
}

#[test]
fn a_restarted_transfer_keeps_nothing() {
    let (engine, chunks) = (MemoryEngine::new(), chunks());
    let mut writer = open(&engine, TransferPosition::default());
    take(&mut writer, &chunks[..4]);
    drop(writer);
    assert_eq!(open(&engine, TransferPosition::default()).position(), TransferPosition::default());
    assert_eq!(
        open(&engine, next(4)).position(),
        TransferPosition::default(),
        "the staged data was discarded"
    );
}

#[test]
fn a_damaged_chunk_is_sent_again() {
    let (engine, chunks) = (MemoryEngine::new(), chunks());
    let mut writer = open(&engine, TransferPosition::default());
    take(&mut writer, &chunks[..1]);
    let rejected_at = |chunk| {
        Err(ReceiveOutcome::Interrupted(format!("chunk {chunk} is damaged or out of order")))
    };
    let damaged = SnapshotChunk { data: Bytes::from_static(b"other"), ..chunks[1].clone() };
    assert_eq!(writer.write_chunk(damaged), rejected_at(1));
    assert_eq!(
        writer.write_chunk(chunks[2].clone()),
        rejected_at(1),
        "a chunk is rejected until the missing one arrives"
    );
    assert_eq!(
        writer.write_chunk(chunks[0].clone()),
        rejected_at(1),
        "a duplicate chunk is rejected"
    );
    take(&mut writer, &chunks[1..6]);
    assert_eq!(writer.write_chunk(chunks[6].clone()), Ok(ChunkOutcome::Last));
}

#[test]
fn a_digest_mismatch_fails_the_transfer() {
    let (engine, chunks) = (MemoryEngine::new(), chunks());
    let mut writer = open(&engine, TransferPosition::default());
    let other =
        Bytes::from_static(&[2, 0, 0, 0, 5, 0, 0, 0, b'k', b'0', b'o', b't', b'h', b'e', b'r']);
    let crc = crc32fast::hash(&other);
    take(&mut writer, &[SnapshotChunk { data: other, crc, ..chunks[0].clone() }]);
    take(&mut writer, &chunks[1..6]);
    let message = "snapshot digest or record count mismatch: 6 records of 6";
    assert_eq!(
        writer.write_chunk(chunks[6].clone()),
        Err(ReceiveOutcome::Failed(message.to_owned()))
    );
    let cut_off = SnapshotChunk {
        data: Bytes::from_static(b"abc"),
        crc: crc32fast::hash(b"abc"),
        ..SnapshotChunk::default()
    };
    let outcome = open(&engine, TransferPosition::default()).write_chunk(cut_off);
    assert_eq!(outcome, Err(ReceiveOutcome::Failed("malformed record".to_owned())));
}

/// Every column family of a region is transferred, and a transfer can resume inside any of them.
#[test]
fn every_family_of_a_region_arrives() {
    let sender = MemoryEngine::new();
    let mut batch = WriteBatch::new();
    let encoded = |key: &str| quorate_proto::memcomparable::encode(key.as_bytes());
    for cf in Cf::REGIONAL {
        for key in ["a", "b", "c"] {
            let key = if cf == Cf::Data { key.as_bytes().to_vec() } else { encoded(key) };
            batch.put(cf, key, cf.name());
        }
    }
    sender.write(batch).unwrap();
    let receiver = MemoryEngine::new();
    let (mut index, mut next) = (ChunkIndex::new(Bytes::from_static(b"b")), 0);
    let mut writer = open(&receiver, TransferPosition::default());
    loop {
        // Each chunk is sent by a separate attempt.
        let mut chunker = Chunker::new(&mut index, next, 1).unwrap();
        let mut chunk = None;
        for (cf, range) in chunker.remaining_ranges(b"d") {
            let visit = &mut |key: &[u8], value: &[u8]| {
                chunk = chunker.add(cf, key, value);
                std::ops::ControlFlow::Break(())
            };
            sender.scan(cf, &range.start, &range.end, Direction::Forward, visit).unwrap();
            if chunk.is_some() {
                break;
            }
        }
        let outcome = writer.write_chunk(chunk.unwrap_or_else(|| chunker.finish())).unwrap();
        next += 1;
        if outcome == ChunkOutcome::Last {
            break;
        }
    }
    assert_eq!(writer.end(Ok(()), &receiver).1, ReceiveOutcome::Finished);
    receiver.ingest(&request().id, b"b", b"d").unwrap();
    for (cf, range) in Cf::region(b"", b"") {
        let mut found = 0;
        let visit = &mut |_: &[u8], value: &[u8]| {
            assert_eq!(value, cf.name().as_bytes());
            found += 1;
            std::ops::ControlFlow::Continue(())
        };
        receiver.scan(cf, &range.start, &range.end, Direction::Forward, visit).unwrap();
        assert_eq!(found, 2, "{cf:?}");
    }
}
