//! Tests of chunks, manifests and restore plans.

use bytes::Bytes;
use quorate_client::{Timestamp, bulk::BulkRecord};
use quorate_proto::{KeyRange, memcomparable};

use crate::chunk::{self, Chunker};
use crate::manifest::{BackupFormat, BackupManifest, ChunkEntry, DataKind, sha256};
use crate::plan;

fn record(number: u64) -> BulkRecord {
    let key = [format!("key/{number:08}").as_bytes(), b"\xff\n\\\""].concat().into();
    BulkRecord {
        key,
        value: vec![7; number as usize % 200].into(),
        expires_ms: number.checked_sub(3),
    }
}

fn chunks(kind: DataKind, numbers: impl Iterator<Item = u64>) -> Vec<ChunkEntry> {
    let mut chunker = Chunker::new(16 << 10);
    let mut groups: Vec<_> = numbers.filter_map(|number| chunker.push(record(number))).collect();
    groups.extend(chunker.flush());
    groups
        .into_iter()
        .map(|records| chunk::encode(BackupFormat::LATEST, kind, records, |_| true).0)
        .collect()
}

fn manifest(chunks: Vec<ChunkEntry>) -> BackupManifest {
    let mut manifest =
        BackupManifest::new(BackupFormat::LATEST, u64::MAX, Timestamp::from_u64(u64::MAX));
    manifest.chunks = chunks;
    manifest
}

#[test]
fn a_deletion_changes_only_the_chunks_around_it() {
    let before = chunks(DataKind::Raw, 0..10_000);
    assert!((60..140).contains(&before.len()), "{} chunks", before.len());
    for first_deleted in (0..10_000).step_by(997) {
        let after = chunks(DataKind::Raw, (0..first_deleted).chain(first_deleted + 20..10_000));
        let new = after.iter().filter(|chunk| !before.contains(chunk)).count();
        assert!(new <= 3, "{new} new chunks after deleting from key {first_deleted}");
        assert_eq!(manifest(after).sum(|chunk| chunk.keys), 9_980);
    }
}

#[test]
fn every_bit_flip_and_truncation_is_detected() {
    fn check(file: &[u8], is_accepted: impl Fn(&[u8]) -> bool) {
        for bit in 0..file.len() * 8 {
            let mut flipped = file.to_vec();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert!(!is_accepted(&flipped) && !is_accepted(&file[..bit / 8]), "bit {bit}");
        }
    }
    let compressible: Vec<_> = (0..9).map(record).collect();
    let incompressible = vec![BulkRecord { value: (0..=255).collect(), ..record(0) }];
    for (format, records, is_compressed) in [
        (BackupFormat::V1, &compressible, true),
        (BackupFormat::V1, &incompressible, true),
        (BackupFormat::V2, &compressible, true),
        (BackupFormat::V2, &incompressible, false),
    ] {
        let (entry, file) = chunk::encode(format, DataKind::Raw, records.clone(), |_| true);
        assert_eq!(file[..4] != [0xff; 4], is_compressed, "{format:?}");
        assert_eq!(chunk::decode(&entry, &file).as_ref(), Ok(records));
        check(&file, |file| chunk::decode(&entry, &Bytes::copy_from_slice(file)).is_ok());
        let manifest = manifest(vec![entry]);
        check(&manifest.encode(), |file| BackupManifest::decode(file).is_ok());
        assert_eq!(BackupManifest::decode(&manifest.encode()), Ok(manifest));
    }
}

/// A restore started by an older release identifies its backup by the hash of these bytes.
#[test]
fn a_manifest_of_format_1_is_written_as_it_was_read() {
    let line = format!(
        "{{\"format\":1,\"cluster_id\":{0},\"timestamp\":7,\"checkpoint_ms\":8,\"chunks\":[{{\"kind\":\"raw\",\
         \"sha256\":\"{1}\",\"first_key\":\"a\",\"last_key\":\"b\",\"longest_key\":1,\"keys\":2,\"bytes\":3,\
         \"stored_bytes\":{0}}}]}}\n",
        u64::MAX,
        sha256(b"")
    );
    let file = format!("{line}{}\n", sha256(line.as_bytes())).into_bytes();
    assert_eq!(BackupManifest::decode(&file).map(|manifest| manifest.encode()), Ok(file));
}

#[test]
fn a_newer_format_is_refused() {
    let line = "{\"format\":3}\n";
    let file = format!("{line}{}\n", sha256(line.as_bytes()));
    assert!(BackupManifest::decode(file.as_bytes()).is_err_and(|why| why.contains("format 3")));
}

#[test]
fn a_backup_resumes_after_its_last_key() {
    use DataKind::{Raw, Transactional};
    let after_last_key = KeyRange::new([&record(4).key[..], &[0]].concat(), "");
    assert_eq!(manifest(chunks(Raw, 0..5)).remaining_ranges(), [(Raw, after_last_key.clone())]);
    let both = [(Transactional, after_last_key), (Raw, KeyRange::default())];
    assert_eq!(manifest(chunks(Transactional, 0..5)).remaining_ranges(), both);
}

#[test]
fn a_plan_has_every_chunk_once_and_valid_split_keys() {
    for kind in [DataKind::Raw, DataKind::Transactional] {
        let chunks = chunks(kind, 0..5_000);
        for count in 0..chunks.len() {
            let spans = plan::spans(&chunks[..count], 50_000);
            assert!(spans.into_iter().flatten().eq(&chunks[..count]));
        }
        let spans = plan::spans(&chunks, 50_000);
        let split_keys = plan::split_keys(&spans, b"old/");
        assert!((7..=12).contains(&split_keys.len()), "{}", split_keys.len());
        for split_key in split_keys {
            let key = match kind {
                DataKind::Raw => Ok(split_key.to_vec()),
                DataKind::Transactional => memcomparable::decode(&split_key),
            };
            assert!(key.is_ok_and(|key| key.starts_with(b"old/key/")));
        }
        assert!(plan::split_keys(&spans, b"\xff\xff").is_empty());
    }
}
