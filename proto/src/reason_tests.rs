//! Tests of the reasons that travel as text. The literals are what released servers send and what
//! released clients search for, so they must not change.

use super::*;

#[test]
fn written_reasons_keep_their_released_text_and_are_recognised() {
    for (written, released, cause) in [
        (
            AccessDenial::Forbidden("shop lacks a role".to_owned()).to_string(),
            "permission denied: shop lacks a role",
            Cause::PermissionDenied,
        ),
        (
            FORKED.to_owned(),
            "the history has forked: the position belongs to another cluster, or the cluster has \
             since been restored from a copy or had its placement rebuilt",
            Cause::Forked,
        ),
        (
            pessimistic_lock_not_found(Tso(5), b"k"),
            "pessimistic lock not found: transaction 5 lost its lock on k; run it again",
            Cause::PessimisticLockNotFound,
        ),
        (rolled_back(Tso(5), b"k"), "transaction 5 was rolled back on key k", Cause::RolledBack),
        (
            too_old(Tso(5), Tso(u64::MAX)),
            "timestamp 5 is too old: versions up to 18446744073709551615 are collected; begin a \
             new transaction, or raise gc.retention_ms",
            Cause::TooOld { safe_point: Tso(u64::MAX) },
        ),
        (
            store_removed(StoreId(4)),
            "s4 was removed from this cluster and its replicas were replaced, so its data is \
             stale: start the store with an empty data directory to get a new id",
            Cause::StoreRemoved,
        ),
        (
            disk_full(RegionId(7), &[StoreId(1), StoreId(2)]),
            "disk full on s1, s2: r7 accepts only reads and deletes",
            Cause::DiskFull,
        ),
        (
            disk_full_with_advice(&disk_full(RegionId(7), &[StoreId(1)])),
            "disk full on s1: r7 accepts only reads and deletes; free space or add a store",
            Cause::DiskFull,
        ),
        (
            disk_full_with_advice("no space"),
            "disk full: no space; free space or add a store",
            Cause::DiskFull,
        ),
    ] {
        assert_eq!(written, released);
        assert_eq!(classify(&written), Some(cause), "{written}");
    }
}

#[test]
fn similar_reasons_have_no_cause() {
    for reason in [
        "",
        "the operation id is too old, or the client's clock is wrong",
        "timestamp 5 is too old: versions up to now are collected",
        "this store has not received the cluster version yet",
        "cluster_version is 2 and cannot be lowered: data may already use that format",
        "cannot read a file: permission denied: /data",
    ] {
        assert_eq!(classify(reason), None, "{reason}");
    }
}

#[test]
fn a_low_version_is_recognised_in_the_words_of_both_releases() {
    for reason in [
        &cluster_below_floor("the cluster has version 18"),
        "quotas need a newer cluster version: upgrade all processes, then run `quorate settings \
         set cluster_version=18`",
        "hot.split_load needs cluster_version 11",
    ] {
        assert_eq!(classify(reason), Some(Cause::VersionTooLow), "{reason}");
    }
}

#[test]
fn a_quoted_key_does_not_hide_the_cause() {
    let denial = AccessDenial::Forbidden("shop may not write disk full".to_owned());
    assert_eq!(classify(&denial.to_string()), Some(Cause::PermissionDenied));
    let lost = pessimistic_lock_not_found(Tso(5), b"disk full");
    assert_eq!(classify(&lost), Some(Cause::PessimisticLockNotFound));
}
