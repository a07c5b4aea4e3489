//! Tests that the row cache always agrees with the engine.

use std::ops::ControlFlow;

use twox_hash::XxHash3_64;

use super::*;
use crate::{Direction, Engine, Reader, RocksEngine, RocksOptions, WriteBatch};

fn versioned_key(key: &[u8], version: u64) -> Vec<u8> {
    [key, &version.to_be_bytes()].concat()
}

#[test]
fn a_read_concurrent_with_a_write_is_not_cached() {
    let cache = RowCache::new(1 << 20);
    let (old, new) = (
        Some(encode_record(&versioned_key(b"k", 9), b"old")),
        Some(encode_record(&versioned_key(b"k", 8), b"new")),
    );
    let put = [Op::Put { cf: Cf::Write, key: versioned_key(b"k", 8).into(), value: "new".into() }];
    cache.get_newest(b"k", || cache.write(&put, || Ok(())).map(|()| old.clone())).unwrap();
    assert_eq!(cache.get_newest(b"k", || Ok(None)).unwrap(), None, "expected a cache miss");
    cache
        .write(&put, || {
            cache.get_newest(b"k", || Ok(old.clone())).map(|found| assert_eq!(found, old))
        })
        .unwrap();
    assert_eq!(cache.get_newest(b"k", || panic!("expected a cache hit")).unwrap(), new);
}

#[test]
fn a_batch_of_more_keys_than_shards_is_written_through() {
    let cache = RowCache::new(4 << 20);
    let keys = || (0..2 * SHARDS).map(usize::to_be_bytes);
    keys().for_each(|key| assert_eq!(cache.get_newest(&key, || Ok(None)).unwrap(), None));
    let put = |key: &[u8]| Op::Put {
        cf: Cf::Write,
        key: versioned_key(key, 8).into(),
        value: "v".into(),
    };
    cache.write(&Vec::from_iter(keys().map(|key| put(&key))), || Ok::<_, ()>(())).unwrap();
    for key in keys() {
        let found = cache.get_newest(&key, || panic!("expected a cache hit")).unwrap();
        assert_eq!(found, Some(encode_record(&versioned_key(&key, 8), b"v")));
    }
}

#[test]
fn cache_stays_within_its_capacity() {
    let cache = RowCache::new(4 << 20);
    for key in 0..50_000u64 {
        cache.get_newest(&key.to_be_bytes(), || Ok(Some(vec![0; 1_000].into()))).unwrap();
    }
    let rows =
        cache.shards.iter().map(Mutex::lock).map(|shard| shard.young.len() + shard.old.len());
    assert!((2_000..4_200).contains(&rows.sum::<usize>()));
}

#[test]
fn reads_equal_those_of_a_snapshot_after_any_changes() {
    let dir = tempfile::tempdir().unwrap();
    let engine = RocksEngine::open(dir.path(), &RocksOptions::default()).unwrap();
    let mut draws = (0u64..).map(|number| XxHash3_64::oneshot(&number.to_le_bytes()) >> 24);
    let mut random_below = |end: u64| draws.next().unwrap() % end;
    let key = |number: u64| quorate_proto::memcomparable::encode(&[number as u8]);
    for step in 0..4_000 {
        let mut batch = WriteBatch::new();
        for _ in 0..=random_below(2) {
            let (key, version) = (key(random_below(3)), random_below(6));
            match random_below(21) {
                0..8 => batch.put(Cf::Write, versioned_key(&key, version), step.to_string()),
                8..14 => batch.delete(Cf::Write, versioned_key(&key, version)),
                14..17 => batch.put(Cf::Lock, key, step.to_string()),
                17..20 => batch.delete(Cf::Lock, key),
                _ => batch.delete_range(Cf::Write, key, vec![2]),
            };
        }
        engine.write(batch).unwrap();
        if step % 1_000 == 999 {
            let mut stage = engine.stage("s").unwrap();
            stage.add(Cf::Lock, &key(1), b"ingested").unwrap();
            stage.finish().unwrap();
            engine.ingest("s", b"", b"").unwrap();
        }
        for key in (0..3).map(key) {
            let (start, end) =
                (versioned_key(&key, random_below(6)), versioned_key(&key, u64::MAX));
            let read = |reader: &dyn Reader| {
                let mut records = Vec::new();
                let visit = &mut |key: &[u8], value: &[u8]| {
                    records.push([key, value].concat());
                    ControlFlow::Continue(())
                };
                reader.scan(Cf::Write, &start, &end, Direction::Forward, visit).unwrap();
                (reader.get(Cf::Lock, &key).unwrap(), records)
            };
            assert_eq!(read(&engine), read(&*engine.snapshot()), "step {step}");
        }
    }
}

#[test]
fn a_small_raw_value_is_cached_until_any_kind_of_write_changes_it() {
    let (cf, key) = (Cf::Data, Bytes::from_static(b"k"));
    for op in [
        Op::Put { cf, key: key.clone(), value: "new".into() },
        Op::Delete { cf, key: key.clone() },
        Op::DeleteRange { cf, start: "a".into(), end: "z".into() },
    ] {
        let cache = RowCache::new(1 << 24);
        let get = |stored: Bytes| cache.get(cf, &key, || Ok(Some(stored))).ok().flatten();
        get(vec![0; MIN_BLOB_BYTES as usize].into());
        assert_eq!(get("old".into()), Some("old".into()), "a blob must not be cached");
        assert_eq!(get("not read".into()), Some("old".into()));
        assert_eq!(cache.get_newest(&key, || Ok(None)).ok(), Some(None), "hit in the wrong CF");
        assert_eq!(cache.write(&[op], || Ok::<_, ()>(())), Ok(()));
        assert_eq!(get("new".into()), Some("new".into()));
    }
}
