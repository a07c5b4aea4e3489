//! A reservation that is renewed ends with its holder's role, or when an administrator ends it.

use std::time::Duration;

use quorate_proto::wire::kvrpcpb::{
    KeyRange, Mutation, PrewriteRequest, Reservation, ScanLockRequest,
};
use serde_json::Value;

use super::revocation::TlsCluster;
use crate::fields::Replica;

/// Returns a request to reserve the keys that start with `prefix/`.
fn request(replica: &Replica, id: u64, prefix: &str) -> ScanLockRequest {
    let range =
        KeyRange { start_key: format!("{prefix}/").into(), end_key: format!("{prefix}0").into() };
    let reservation = Reservation {
        id,
        ranges: vec![range],
        first_start_ts: 1,
        ttl_ms: 3_000,
        ..Default::default()
    };
    ScanLockRequest {
        context: Some(replica.txn.clone()),
        start_key: "shop/report".into(),
        reservation: Some(reservation),
        ..Default::default()
    }
}

/// Renews a reservation of `shop/` until the test ends, so that it outlasts a slow command.
fn keep_renewing(replica: &Replica, id: u64) {
    let (mut store, request) = (replica.store.clone(), request(replica, id, "shop"));
    tokio::spawn(async move {
        while store.kv_scan_lock(request.clone()).await.is_ok() {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    });
}

/// Makes or renews a reservation of the keys that start with `prefix/`, and returns whether a write
/// there is then refused because of it.
async fn reserve(replica: &mut Replica, cluster: &TlsCluster, id: u64, prefix: &str) -> bool {
    let placement = cluster.admin.placement();
    let mut writer = Replica::find(&cluster.admin, placement.dialer(), true).await;
    let key = format!("{prefix}/1");
    let write = PrewriteRequest {
        context: Some(writer.txn),
        mutations: vec![Mutation { key: key.clone().into(), ..Default::default() }],
        primary_lock: key.into(),
        start_version: placement.timestamp().await.unwrap().as_u64(),
        try_one_pc: true,
        ..Default::default()
    };
    let request = request(replica, id, prefix);
    let response = replica.store.kv_scan_lock(request).await.unwrap().into_inner();
    assert_eq!((response.error, response.region_error), (None, None));

    let response = writer.store.kv_prewrite(write).await.unwrap().into_inner();
    response.region_error.inspect(|error| assert!(error.key_is_reserved, "{error:?}")).is_some()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_renewed_reservation_ends_with_its_grant_or_by_command() {
    let cluster = &TlsCluster::start(1).await;
    cluster.role("grant admin=admin shop=write:shop/ shop=write:news/ shop=monitor");
    cluster.admin.transaction(|txn| async move { txn.put("first", "write") }).await.unwrap();
    let shop = &mut Replica::find(&cluster.admin, cluster.shop.placement().dialer(), true).await;

    assert!(reserve(shop, cluster, 1, "news").await);
    cluster.role("revoke shop=write:news/");
    assert!(!reserve(shop, cluster, 1, "news").await);

    cluster.run("shop", "reservation list").assert_fails(1, &["lacks the role admin"]);
    cluster.run("admin", "reservation end 9").assert_fails(1, &["no such reservation"]);
    keep_renewing(shop, u64::MAX);
    assert!(reserve(shop, cluster, u64::MAX, "shop").await);
    let listed = cluster.run("admin", "reservation list --key shop/1 -o json").with_code(0);
    let listed: Value = serde_json::from_str(&listed.stdout).unwrap();
    let id = listed[0]["id"].as_str().unwrap();
    assert_eq!(listed[0]["transaction"], "1");
    assert_eq!(["owner", "start", "end"].map(|it| &listed[0][it]), ["shop", "shop/", "shop0"]);

    for (id, selector) in [(u64::MAX, id), (2, "--owner shop")] {
        keep_renewing(shop, id);
        assert!(reserve(shop, cluster, id, "shop").await);
        cluster.run("admin", &format!("reservation end {selector}")).with_code(0);
        assert!(!reserve(shop, cluster, id, "shop").await);
    }
    assert_eq!(cluster.run("admin", "reservation list").with_code(0).stdout, "");
}
