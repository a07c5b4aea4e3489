//! Tests chunk boundaries and resuming.

use bytes::Bytes;
use quorate_engine::Cf;
use quorate_proto::wire::peer::SnapshotChunk;

use super::{ChunkIndex, ChunkMark, Chunker};

/// Encoded size of one test record.
const RECORD_BYTES: u64 = 8 + 2 + 5;

fn records() -> Vec<(String, String)> {
    (0..10).map(|number| (format!("k{number}"), format!("val{number:02}"))).collect()
}

/// Splits the records into chunks, starting at chunk `sequence`, as a sender would.
fn split_into_chunks(marks: &mut ChunkIndex, sequence: u64, size: usize) -> Vec<SnapshotChunk> {
    let mut chunker = Chunker::new(marks, sequence, size).unwrap();
    let start = chunker.remaining_ranges(b"")[0].1.start.clone();
    let mut chunks = Vec::new();
    for (key, value) in records().iter().filter(|(key, _)| key.as_bytes() >= &start[..]) {
        chunks.extend(chunker.add(Cf::Data, key.as_bytes(), value.as_bytes()));
    }
    chunks.push(chunker.finish());
    chunks
}

#[test]
fn chunk_boundaries_are_deterministic() {
    let mut marks = ChunkIndex::new(Bytes::from_static(b"k"));
    let all = split_into_chunks(&mut marks, 0, 3 * RECORD_BYTES as usize);
    let bytes: Vec<u64> = all.iter().map(|chunk| chunk.data.len() as u64).collect();
    assert_eq!(bytes, [3 * RECORD_BYTES, 3 * RECORD_BYTES, 3 * RECORD_BYTES, RECORD_BYTES]);
    assert!(all[..3].iter().all(|chunk| !chunk.last && chunk.records == 0));
    assert!(all[3].last && all[3].records == 10);
    for from in 0..4 {
        assert_eq!(
            split_into_chunks(&mut marks, from, 3 * RECORD_BYTES as usize),
            all[from as usize..]
        );
    }
}

#[test]
fn a_record_may_end_the_last_chunk() {
    let mut marks = ChunkIndex::new(Bytes::from_static(b"k"));
    let all = split_into_chunks(&mut marks, 0, 5 * RECORD_BYTES as usize);
    assert_eq!(all.len(), 3);
    assert!(all[2].last && all[2].data.is_empty() && all[2].records == 10);
}

#[test]
fn a_chunk_that_was_never_read_cannot_be_resumed() {
    let mut marks = ChunkIndex::new(Bytes::from_static(b"k"));
    let start = Bytes::from_static(b"k");
    assert_eq!(
        marks.at(0),
        Some(&ChunkMark { cf: Cf::Data, start, records: 0, bytes: 0, digest: 0 })
    );
    assert!(Chunker::new(&mut marks, 1, 100).is_none());
    let mut chunker = Chunker::new(&mut marks, 0, 1).unwrap();
    assert!(chunker.add(Cf::Data, b"k0", b"value").is_some());
    assert_eq!(chunker.bytes(), RECORD_BYTES);
    // The connection breaks. The receiver may have this chunk, but no later one.
    let start = Bytes::from_static(b"k0\0");
    let mark = marks.at(1).unwrap();
    assert_eq!((&mark.start, mark.records, mark.bytes), (&start, 1, RECORD_BYTES));
    assert!(Chunker::new(&mut marks, 2, 100).is_none());
}
