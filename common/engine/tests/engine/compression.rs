//! An SST file staged for ingestion is compressed if its first entries are compressible, and is
//! complete either way.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use quorate_engine::{Cf, Engine, Reader};

use crate::disk::open;

const VALUE_BYTES: usize = 1_000;

fn noise(number: u32) -> Vec<u8> {
    let mut hasher = DefaultHasher::new();
    let word = |at: usize| {
        (number, at).hash(&mut hasher);
        hasher.finish().to_le_bytes()
    };
    (0..VALUE_BYTES / 8).flat_map(word).collect()
}

/// Ingests `count` values, the first `noisy` of them incompressible. Returns the SST size in bytes.
fn stored_bytes(count: u32, noisy: u32) -> u64 {
    let value = |number| if number < noisy { noise(number) } else { vec![7; VALUE_BYTES] };
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path()).unwrap();
    let mut stage = engine.stage("file").unwrap();
    for number in 0..count {
        stage.add(Cf::Data, &number.to_be_bytes(), &value(number)).unwrap();
    }
    assert_eq!(stage.finish().unwrap().entries, u64::from(count));
    engine.ingest_overwriting("file").unwrap();
    for number in 0..count {
        assert_eq!(engine.get(Cf::Data, &number.to_be_bytes()).unwrap().unwrap(), value(number));
    }
    engine.stats().sst_bytes
}

#[test]
fn compression_depends_on_the_first_entries_of_a_staged_sst_file() {
    // 60 values are fewer than the engine samples to decide on compression.
    for count in [60, 1_000] {
        let plain = u64::from(count) * VALUE_BYTES as u64;
        assert!(stored_bytes(count, 0) < plain / 4, "{count} values should be compressed");
        assert!(
            stored_bytes(count, count.min(100)) > plain,
            "{count} values that start with random bytes should not be compressed"
        );
    }
}
