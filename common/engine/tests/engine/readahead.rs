//! The work of a scan in RocksDB follows what it visits, however well the rest is compressed.

use std::ops::ControlFlow;

use quorate_engine::{Cf, Engine, Reader};
use rocksdb::{PerfContext, PerfMetric};

use crate::disk::open;

/// Returns a key that fills a block, which then takes about 100 bytes on disk.
fn long_key(number: u32) -> Vec<u8> {
    [&number.to_be_bytes()[..], &[7; 7_000]].concat()
}

#[test]
fn a_page_of_an_uncached_scan_does_not_walk_the_index_of_the_whole_file() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path()).unwrap();
    let mut stage = engine.stage("file").unwrap();
    (0..2_000).for_each(|number| stage.add(Cf::Data, &long_key(number), b"v").unwrap());
    stage.finish().unwrap();
    engine.ingest_overwriting("file").unwrap();

    let snapshot = engine.snapshot();
    for reader in [&engine as &dyn Reader, &*snapshot] {
        let (mut counters, mut keys) = (PerfContext::default(), 0);
        counters.reset();
        let visit = &mut |_: &[u8], _: &[u8]| {
            keys += 1;
            if keys < 10 { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        };
        reader.scan_uncached(Cf::Data, &long_key(0), &long_key(2_000), visit).unwrap();
        let comparisons = counters.metric(PerfMetric::UserKeyComparisonCount);
        assert!(keys == 10 && (10..200).contains(&comparisons), "{keys} keys: {comparisons}");
    }
}
