//! An idle engine reclaims the space of deleted data, and otherwise does not rewrite its files.

use quorate_engine::{Cf, Engine, WriteBatch};

use crate::disk::open;

#[test]
fn space_is_reclaimed_after_deletes_and_range_deletes() {
    for by_range in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let engine = open(dir.path()).unwrap();
        let idle = || (0..8).for_each(|_| engine.maintain(&|| 1 << 40).unwrap());
        let (mut puts, mut deletes) = (WriteBatch::new(), WriteBatch::new());
        for number in 0..40 {
            puts.put(Cf::Journal, format!("k{number:02}"), vec![7; 40_000]);
            if !by_range {
                deletes.delete(Cf::Journal, format!("k{number:02}"));
            }
        }
        if by_range {
            deletes.delete_range(Cf::Journal, "k", "l");
        }
        engine.write_synced(puts).unwrap();
        engine.flush().unwrap();
        let full = engine.stats().sst_bytes;
        idle();
        assert_eq!(engine.stats().sst_bytes, full);
        engine.write_synced(deletes).unwrap();
        idle();
        assert!(engine.stats().sst_bytes < full / 10, "by range: {by_range}");
    }
}
