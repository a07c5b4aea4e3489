//! Tests of writes that race with a scan, and of the sample's precision.

use quorate_engine::{Cf, WriteBatch};

use super::*;

fn writes(change: impl FnOnce(&mut WriteBatch)) -> RegionWrites {
    let (mut batch, mut writes) = (WriteBatch::new(), RegionWrites::default());
    change(&mut batch);
    writes.add_ops(batch.ops(), VersionRemoval::Obsolete);
    writes
}

/// Returns the result of a scan that found these keys, each with a value of nine bytes.
fn found(keys: &[&str]) -> Option<ScanResult> {
    let (mut sample, mut size) = (SizeSample::default(), RegionSize::default());
    for key in keys {
        let record = SizedRecord::new(Cf::Data, key.as_bytes(), Some(&[0; 9])).unwrap();
        sample.set(record);
        size += record.size();
    }
    Some(ScanResult {
        scan: Scan { size, limit: size, split_keys: Vec::new() },
        sample,
        live: None,
    })
}

#[test]
fn writes_during_a_scan_count_once_whether_or_not_it_saw_them() {
    for seen in [["a", "b"], ["b", "c"]] {
        let meter = SizeMeter::default();
        meter.begin_scan();
        meter.record(&writes(|batch| batch.delete(Cf::Data, "a")), true);
        meter.record(&writes(|batch| batch.put(Cf::Data, "c", vec![0; 9])), true);
        meter.end_scan(found(&seen));
        let reading = meter.read();
        assert_eq!((reading.size, reading.is_stale), (RegionSize { bytes: 20, keys: 2 }, false));
    }
}

#[test]
fn a_range_deletion_during_a_scan_leaves_its_result_stale() {
    let meter = SizeMeter::default();
    meter.begin_scan();
    meter.record(&writes(|batch| batch.delete_range(Cf::Data, "a", "z")), true);
    meter.end_scan(found(&["a"]));
    assert!(meter.read().is_stale && meter.read().scan.is_some());
}

#[test]
fn a_scan_stays_confirmed_after_a_range_deletion_only_on_a_leader() {
    for (is_leader, unconfirmed_bytes) in [(true, 0), (false, 10)] {
        let meter = SizeMeter::default();
        meter.begin_scan();
        meter.record(&writes(|batch| batch.delete_range(Cf::Data, "b", "c")), true);
        meter.end_scan(found(&["a"]));
        meter.record(&writes(|batch| batch.delete_range(Cf::Data, "c", "d")), is_leader);
        assert_eq!(meter.read().unconfirmed_bytes(), unconfirmed_bytes);
    }
}

#[test]
fn a_change_of_the_range_during_a_scan_voids_its_result() {
    let meter = SizeMeter::default();
    meter.begin_scan();
    meter.discard(None);
    meter.end_scan(found(&["a"]));
    assert!(meter.read().is_stale && meter.read().scan.is_none());
}

#[test]
fn a_precise_sample_is_within_a_quarter_while_a_region_grows_and_shrinks() {
    for prefix in 0..10 {
        let (mut sample, mut exact) = (SizeSample::default(), RegionSize::default());
        let record = |number: usize, exists: bool| {
            let value = &[0; 4_096][..1 << (number % 13)];
            let key = format!("{prefix}/{number}");
            SizedRecord::new(Cf::Data, key.as_bytes(), exists.then_some(value)).unwrap()
        };
        let is_close = |sample: &SizeSample, exact: RegionSize| {
            let RegionSize { bytes, keys } = sample.estimate();
            bytes.abs_diff(exact.bytes) <= exact.bytes / 4
                && keys.abs_diff(exact.keys) <= exact.keys / 4
        };
        for number in 0..20_000 {
            sample.set(record(number, true));
            exact += record(number, true).size();
            assert!(sample.is_precise() && is_close(&sample, exact), "{prefix}/{number}");
        }
        for number in 0..20_000 {
            sample.set(record(number, false));
            exact.bytes -= record(number, true).size().bytes;
            exact.keys -= 1;
            assert!(!sample.is_precise() || is_close(&sample, exact), "{prefix}/{number}");
        }
        assert_eq!((sample.estimate(), sample.is_precise()), (RegionSize::default(), false));
    }
}
