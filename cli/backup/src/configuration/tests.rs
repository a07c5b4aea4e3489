//! Tests of the configuration of a past time, and of the formats that hold a configuration.

use std::sync::Arc;

use quorate_client::Timestamp;
use quorate_proto::Tso;
use quorate_proto::wire::access::{Password, RoleBinding};
use quorate_proto::wire::placement::{Quota, SavedConfiguration, SavedSetting};

use super::ManifestConfiguration;
use super::log::{as_of, find};
use super::restore::RuleProgress;
use crate::bucket::BucketOptions;
use crate::manifest::{BackupFormat, BackupManifest, verify_checksum};
use crate::observer::Silent;
use crate::repository::RepositoryOptions;
use crate::segment::{Segment, SegmentName};
use crate::timeline::{BaseBackup, ReplayPlan};

/// Returns a configuration in which every part is marked with `read_ms`, and has changed one to
/// four milliseconds earlier.
fn read_at(read_ms: u64) -> SavedConfiguration {
    let name = read_ms.to_string();
    SavedConfiguration {
        cluster_version: 20,
        read_ms,
        grants: vec![RoleBinding { name: name.clone(), ..RoleBinding::default() }],
        passwords: vec![Password { name: "vault".into(), set_ms: read_ms, ..Password::default() }],
        quotas: vec![Quota { limit_bytes: read_ms, ..Quota::default() }],
        settings: vec![SavedSetting { name, ..SavedSetting::default() }],
        grants_since_ms: read_ms - 4,
        passwords_since_ms: read_ms - 3,
        quotas_since_ms: read_ms - 2,
        settings_since_ms: read_ms - 1,
    }
}

#[test]
fn each_part_changes_at_its_own_time_and_not_when_it_was_read() {
    let marks = |target_ms| {
        let found = as_of(target_ms, [30, 10, 20].map(read_at).into()).unwrap();
        let grant = &found.grants[0].name;
        let setting = &found.settings[0].name;
        format!("{grant} {} {} {setting}", found.passwords[0].set_ms, found.quotas[0].limit_bytes)
    };
    assert_eq!(
        [15, 16, 17, 18, 19, 25, 99].map(marks),
        [
            "10 10 10 10",
            "20 10 10 10",
            "20 20 10 10",
            "20 20 20 10",
            "20 20 20 20",
            "20 20 20 20",
            "30 30 30 30"
        ]
    );
    assert_eq!(as_of(15, Vec::new()), None);
}

#[test]
fn the_hash_in_a_base_is_used_only_while_the_password_is_unchanged() {
    let mut base = read_at(10);
    base.passwords[0].hash = "hash".into();
    let hash = |set_ms| {
        let mut logged = read_at(20);
        logged.passwords[0].set_ms = set_ms;
        as_of(25, vec![base.clone(), logged]).unwrap().passwords.remove(0).hash
    };
    assert_eq!([10, 20].map(hash), ["hash", ""]);
}

#[test]
fn the_splits_and_the_moves_for_the_rules_both_count_as_progress() {
    let mut progress = RuleProgress::default();
    let advances = [1, 1, 40, 39, 40, 39, 2].map(|misplaced| progress.advance(misplaced));
    assert_eq!(advances, [true, false, true, true, false, false, true]);
}

#[test]
fn a_manifest_excludes_older_releases_only_from_version_20() {
    for (chunks, cluster_version, format) in [
        (BackupFormat::V1, 19, 1),
        (BackupFormat::V2, 19, 2),
        (BackupFormat::V1, 20, 4),
        (BackupFormat::V2, 20, 4),
    ] {
        let mut manifest = BackupManifest::new(chunks, 1, Timestamp::from_u64(1));
        let saved = SavedConfiguration { cluster_version, ..read_at(10) };
        manifest.configuration = Some(ManifestConfiguration(saved));
        let file = manifest.encode();
        let json: serde_json::Value =
            serde_json::from_slice(verify_checksum(&file).unwrap()).unwrap();
        assert_eq!(json["format"], format);
        assert_eq!(BackupManifest::decode(&file), Ok(manifest));
    }
}

#[tokio::test]
async fn the_configuration_of_a_base_does_not_stand_in_for_a_log_that_has_none() {
    let dir = tempfile::tempdir().unwrap();
    let options = RepositoryOptions {
        repository: dir.path().display().to_string(),
        key_file: None,
        bucket: BucketOptions::default(),
        observer: Arc::new(Silent),
    };
    let repository = options.create_root().await.unwrap();
    let start = Tso::of_ms(10);
    let end = Tso::of_ms(30);
    let mut base = BackupManifest::new(BackupFormat::LATEST, 1, Timestamp::from_u64(start.0));
    let name = SegmentName::origin(1, start).next(end, end);
    let plan = ReplayPlan {
        target_ts: end,
        base: BaseBackup { name: base.name(), snapshot_ts: start, finished_ts: start },
        segments: vec![name],
    };
    let find_with = async |base: &BackupManifest, previous_configuration| {
        let segment = Segment { format: 1, previous_configuration, ..Segment::default() };
        repository.put(&name.path(), segment.to_file(&name)).await.unwrap();
        find(&repository, base, Some(&plan)).await.map_err(|failure| failure.message)
    };
    assert_eq!(find_with(&base, 0).await, Ok(None));

    base.configuration = Some(ManifestConfiguration(read_at(10)));
    assert_eq!(find_with(&base, start.0).await, Ok(Some(read_at(10))));
    let refusal = find_with(&base, 0).await.unwrap_err();
    assert!(refusal.contains(&base.name()) && refusal.contains("--data-only"), "{refusal}");
}
