//! Role enforcement for the SDK, TiKV's Rust client and the CLI, across restarts.

use std::fmt::Debug;

use bytes::Bytes;
use quorate_client::{Error, Transaction, prefix};
use quorate_proto::wire::kvrpcpb::*;
use quorate_proto::wire::pdpb::{GetMembersRequest, pd_client::PdClient};
use quorate_proto::wire::peer::peer_client::PeerClient;
use quorate_proto::wire::tikvpb::tikv_client::TikvClient;
use quorate_test_support::ClusterPermit;
use tikv_client::{Config, RawClient, TransactionClient};

use super::*;

#[track_caller]
fn assert_lacks_role<T, E: Debug>(result: Result<T, E>, role: &str) {
    let error = format!("{:?}", result.err().expect("the request is refused"));
    assert!(error.contains(&format!("lacks the role {role}")), "{error}");
    assert!(!error.contains("Timeout"), "the request was retried: {error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_can_do_only_what_is_granted() {
    let _permit = tokio::task::spawn_blocking(ClusterPermit::take).await.unwrap();
    let dir = tempfile::tempdir().unwrap();
    let (home, certs) = (dir.path(), &dir.path().join("certs"));
    make_certificates(home);
    quorate(home, "cert client shop").with_code(0);
    let single_store_flags = ["--initial-stores=1", "--replicas=1", "--tls-client-auth=optional"];
    let mut member =
        TestProcess::new(home, "placement", 1, single_store_flags.map(str::to_owned).into());
    let members = [member.address.clone()];
    let mut store = TestProcess::new(home, "store", 1, vec![format!("--placement={}", members[0])]);
    let anonymous = Dialer::tls(TlsFiles::new(certs.join("ca.crt"))).unwrap();
    let start = |node: &mut TestProcess| {
        use_certificates(node, certs);
        node.start();
        await_text("200 OK", || https(&anonymous, &node.status_address, "/ready"));
    };
    let run = |name: &str, line: &str| {
        let cert_flags = format!("--tls-cert=certs/{name}.crt --tls-key=certs/{name}.key");
        quorate(
            home,
            &format!("{line} --placement={} --tls-ca=certs/ca.crt {cert_flags}", members[0]),
        )
    };
    start(&mut member);
    start(&mut store);
    let (as_shop, as_admin) = (dialer(certs, "shop"), dialer(certs, "admin"));
    let shop = connect(as_shop.clone(), &members).await;
    shop.put("bank/1", "before any rule").await.unwrap();

    // A store that missed the first grant must not assume that there are no roles.
    store.kill();
    run("admin", "role grant shop=write:shop/").assert_fails(1, &["NAME=admin"]);
    run("admin", "role grant admn=admin").assert_fails(1, &["would lock \"admin\" out"]);
    run("admin", "role grant admin=admin shop=write:shop/ shop=read:news/ anonymous=monitor")
        .assert_fails(2, &["not confirmed by s1"]);
    member.kill();
    store.start();
    let address = store.address.clone();
    await_response(&as_shop, &address, "the roles from placement").await;
    start(&mut member);
    await_response(&as_shop, &address, "permission denied").await;
    // The store has now persisted the roles, and enforces them even if started without TLS.
    member.kill();
    store.kill();
    store.start();
    await_response(&as_shop, &address, "permission denied").await;
    store.kill();
    for flag in ["--tls-ca=", "--tls-cert=", "--tls-key=", "--tls-mode=allow"] {
        store.replace_flag(flag);
    }
    store.start();
    await_response(&Dialer::default(), &address, "has roles, so it requires TLS").await;
    store.kill();
    store.replace_flag("--tls-mode=require");
    start(&mut member);
    start(&mut store);

    let admin = connect(as_admin.clone(), &members).await;
    the_sdk_is_confined_to_its_prefix(&shop).await;
    tikv_client_is_confined_to_its_prefix(certs, &members).await;
    a_scan_without_an_end_returns_the_readable_keys(&admin, &as_shop).await;
    a_reader_releases_locks_only_on_keys_that_it_may_read(&admin, &shop, &address).await;
    a_starving_transaction_reserves_a_key_that_it_may_only_read(&admin, &shop).await;
    only_an_administrator_splits(&as_admin, &as_shop, &address).await;

    for address in [&store.address, &member.address] {
        let mut peer = PeerClient::new(as_admin.dial(address).await.unwrap());
        let refused = peer.stream(futures::stream::empty()).await.unwrap_err();
        assert_eq!(refused.code(), tonic::Code::PermissionDenied, "{refused}");
    }
    let mut pd = PdClient::new(as_shop.dial(&member.address).await.unwrap());
    let leader = pd.get_members(GetMembersRequest::default()).await.unwrap().into_inner().leader;
    assert_eq!(leader.unwrap().client_urls, [format!("https://{}", member.address)]);
    await_text("lacks the role monitor", || https(&as_shop, &store.status_address, "/metrics"));
    await_text("requires a client certificate", || {
        https(&anonymous, &store.status_address, "/metrics")
    });
    await_text("200 OK", || https(&anonymous, &member.status_address, "/metrics"));
    run("shop", "status").assert_fails(1, &["\"shop\" lacks the role monitor"]);
    run("shop", "role grant shop=admin").assert_fails(1, &["lacks the role admin"]);
    run("shop", "settings set replicas=3").assert_fails(1, &["lacks the role admin"]);
    run("admin", "role revoke admin=admin").assert_fails(1, &["last administrator"]);
    run("admin", "role revoke shop=write").assert_fails(1, &["there is no grant"]);

    run("admin", "role grant shop=monitor");
    the_console_hides_unreadable_keys(&admin, [&as_admin, &as_shop, &anonymous], &member).await;
    run("admin", "role revoke shop=monitor");

    the_cli_is_confined_to_its_prefix(home, |line| run("shop", line));
    assert!(!run("shop", "kv get shop/1").with_code(0).stderr.contains("expires"));
    quorate(home, "cert client shop --renew --days 29").with_code(0);
    let output = run("shop", "kv get shop/1").with_code(0);
    assert_eq!(output.stderr.matches("certs/shop.crt or its authority expires").count(), 1);
    assert_eq!(output.stdout.trim(), "tea");

    // A revocation also applies to an open stream.
    run("admin", "role revoke shop=write:shop/");
    await_put_result(&shop, false).await;
    run("admin", "role clear --yes");
    await_put_result(&shop, true).await;
    for audit_text in ["asked to revoke shop=write:shop/", "failed to revoke admin=admin"] {
        await_text(&format!("\"admin\" at 127.0.0.1 {audit_text}"), || {
            run("admin", "events").stdout
        });
    }
}

async fn the_console_hides_unreadable_keys(
    admin: &Client,
    [as_admin, as_shop, as_monitor]: [&Dialer; 3],
    member: &TestProcess,
) {
    let get = |caller, path| https(caller, &member.status_address, &format!("/console/api/{path}"));
    // The first key becomes the primary, which the other lock names too.
    let keys = ["bank/locked", "shop/locked"];
    let holder = admin.begin().await.unwrap();
    for key in keys {
        holder.get_for_update(key).await.unwrap();
    }
    for (caller, path, visible) in [
        (as_admin, "locks", [true, true]),
        (as_shop, "locks", [false, true]),
        (as_shop, "locks?prefix=shop/", [false, true]),
        (as_monitor, "locks", [false, false]),
    ] {
        let page = get(caller, path);
        assert!(page.contains(&holder.start().as_u64().to_string()), "{page}");
        assert_eq!(keys.map(|key| page.contains(key)), visible, "{page}");
    }
    let denied = get(as_shop, "locks?prefix=bank/");
    assert!(denied.contains("403 Forbidden") && denied.contains("lacks the role read"), "{denied}");
    holder.rollback().unwrap();
    // The placement member collects the store's metrics over TLS, even while no console page is
    // open.
    await_text("cpu_cores", || get(as_monitor, "charts"));
}

fn the_cli_is_confined_to_its_prefix(
    home: &std::path::Path,
    run: impl Fn(&str) -> crate::CommandOutput,
) {
    // A scan of this many keys tries to hold back the GC safe point, which this role may not do.
    let records: String = (0..1_200).map(|n| format!("shop/cli/{n:04}\tv\n")).collect();
    std::fs::write(home.join("shop.tsv"), &records).unwrap();
    run("kv import shop.tsv --txn --verify").with_code(0);
    assert_eq!(run("kv export --txn --at 0s --prefix shop/cli/").with_code(0).stdout, records);
    run("kv scan --txn --reverse --prefix shop/").with_code(0);
    run("kv get shop/cli/0000").assert_fails(1, &["add --txn"]);
    run("kv delete-range --txn --prefix shop/cli/ --yes").with_code(0);
    for line in [
        "kv get --txn bank/1",
        "kv put --txn news/1 v",
        "kv checksum --txn --prefix bank/",
        "kv delete-range --txn --prefix bank/ --yes",
        "kv delete-range --prefix news/ --yes",
    ] {
        run(line).assert_fails(1, &["lacks the role"]);
    }
}

async fn only_an_administrator_splits(as_admin: &Dialer, as_shop: &Dialer, store: &str) {
    use quorate_proto::wire::kvrpcpb::SplitRegionRequest;
    use quorate_proto::wire::tikvpb::tikv_client::TikvClient;
    // The administrator passes the role check and fails because the request names no region.
    for (dialer, is_denied) in [(as_shop, true), (as_admin, false)] {
        let request = SplitRegionRequest { split_key: "shop/m".into(), ..Default::default() };
        let mut store = TikvClient::new(dialer.dial(store).await.unwrap());
        let error = store.split_region(request).await.unwrap().into_inner().region_error.unwrap();
        assert_eq!(error.message.contains("lacks the role admin"), is_denied, "{error:?}");
        assert_eq!(error.raft_entry_too_large.is_some(), is_denied, "{error:?}");
    }
}

async fn await_put_result(client: &Client, is_allowed: bool) {
    eventually("the role change takes effect", TIMEOUT, || async {
        match (client.put("shop/1", "again").await, is_allowed) {
            (Ok(()), true) | (Err(Error::Refused { .. }), false) => Ok(()),
            (other, _) => Err(format!("{other:?}")),
        }
    })
    .await;
}

/// Waits until a store's response to a read of `bank/1` contains `wanted`.
async fn await_response(dialer: &Dialer, store: &str, wanted: &str) {
    eventually(wanted, TIMEOUT, || async {
        let get = RawGetRequest { key: "bank/1".into(), ..Default::default() };
        let response =
            format!("{:?}", TikvClient::new(dialer.dial(store).await?).raw_get(get).await);
        if response.contains(wanted) { Ok(()) } else { Err(response) }
    })
    .await;
}

async fn the_sdk_is_confined_to_its_prefix(shop: &Client) {
    shop.put("shop/1", "tea").await.unwrap();
    assert_eq!(shop.scan("shop/", "shop0", 9).await.unwrap().len(), 1);
    assert_eq!(shop.get("news/1").await, Ok(None));
    shop.watch(prefix("news/")).await.unwrap();
    assert_lacks_role(shop.put("news/1", "x").await, "write");
    assert_lacks_role(shop.get("bank/1").await, "read");
    assert_lacks_role(shop.batch_get(vec!["shop/1".into(), "bank/1".into()]).await, "read");
    assert_lacks_role(shop.scan("shop/", "shop1", 9).await, "read");
    assert_lacks_role(shop.scan("shop/", "", 9).await, "read");
    assert_lacks_role(shop.delete_range("bank/", "bank0").await, "write");
    assert_lacks_role(shop.watch(prefix("bank/")).await, "read");
    let txn = shop.begin().await.unwrap();
    assert_lacks_role(txn.get("bank/t").await, "read");
    txn.put("shop/t", "x").unwrap();
    txn.put("bank/t", "x").unwrap();
    assert_lacks_role(txn.commit().await, "write");
    assert_eq!(shop.begin().await.unwrap().get("shop/t").await.unwrap(), None);
}

async fn tikv_client_is_confined_to_its_prefix(certs: &Path, members: &[String]) {
    let [ca, cert, key] = ["ca.crt", "shop.crt", "shop.key"].map(|file| certs.join(file));
    let config = Config::default().with_security(ca, cert, key).with_timeout(TIMEOUT);
    let raw = RawClient::new_with_config(members.to_vec(), config.clone()).await.unwrap();
    assert_eq!(raw.get("shop/1".to_owned()).await.unwrap().unwrap(), b"tea");
    assert_lacks_role(raw.put("bank/1".to_owned(), "x").await, "write");
    assert_lacks_role(raw.batch_get(["bank/1".to_owned()]).await, "read");
    assert_lacks_role(raw.scan("bank/".to_owned().."bank0".to_owned(), 9).await, "read");
    let client = TransactionClient::new_with_config(members.to_vec(), config).await.unwrap();
    let mut txn = client.begin_pessimistic().await.unwrap();
    txn.put("shop/u".to_owned(), "x").await.unwrap();
    txn.commit().await.unwrap();
    assert_lacks_role(
        client.unsafe_destroy_range("bank/".to_owned().."bank0".to_owned()).await,
        "write",
    );
}

/// The Java client sends scans without an end key.
async fn a_scan_without_an_end_returns_the_readable_keys(admin: &Client, as_shop: &Dialer) {
    use quorate_proto::wire::kvrpcpb as wire;

    let txn = admin.begin().await.unwrap();
    for key in ["news/z", "other/z", "shop/z", "tax/z"] {
        admin.put(key, "v").await.unwrap();
        txn.put(key, "v").unwrap();
    }
    txn.commit().await.unwrap();
    let version = admin.placement().timestamp().await.unwrap().as_u64();
    let mut replica = crate::fields::Replica::find(admin, as_shop, true).await;
    let keys = |pairs: Vec<wire::KvPair>| pairs.into_iter().map(|it| it.key).collect::<Vec<_>>();
    let raw = |start: &'static str, limit| wire::RawScanRequest {
        context: Some(replica.raw),
        start_key: start.into(),
        limit,
        ..Default::default()
    };
    for (start, limit, wanted) in [
        ("news/z", 9, &["news/z", "shop/1", "shop/z"][..]),
        ("news/z", 2, &["news/z", "shop/1"]),
        ("shop/z", 9, &["shop/z"]),
    ] {
        let found = replica.store.raw_scan(raw(start, limit)).await.unwrap().into_inner();
        assert_eq!(keys(found.kvs), wanted);
    }
    let outside = replica.store.raw_scan(raw("other/", 9)).await.unwrap().into_inner();
    crate::fields::assert_not_retryable(outside.region_error, "lacks the role read");

    let (context, start_key) = (Some(replica.txn.clone()), "news/z".into());
    let scan = wire::ScanRequest { context, start_key, version, limit: 9, ..Default::default() };
    let found = replica.store.kv_scan(scan).await.unwrap().into_inner();
    assert_eq!(keys(found.pairs), ["news/z", "shop/u", "shop/z"]);

    // A client may probe for the leader by reading a key that it lacks the role for. It still gets
    // a region error, because the region is checked before the role.
    let context = Some(wire::Context { region_epoch: None, ..replica.raw });
    let probe = wire::RawGetRequest { context, key: "bank/1".into(), cf: String::new() };
    assert!(replica.store.raw_get(probe).await.unwrap().get_ref().region_error.is_some());
}

/// Resolves a transaction that spans several clients' prefixes and was abandoned after committing
/// its primary.
async fn a_reader_releases_locks_only_on_keys_that_it_may_read(
    admin: &Client,
    shop: &Client,
    store: &str,
) {
    let now = || async { admin.placement().timestamp().await.unwrap().as_u64() };
    let region = admin.placement().get_region("bank/a").await.unwrap().region;
    let region = quorate_proto::wire::metapb::Region::from(&region);
    let context = || {
        Some(TxnContext {
            region_id: region.id,
            region_epoch: region.region_epoch,
            peer: Some(region.peers[0]),
            ..Default::default()
        })
    };
    let mut writer = TikvClient::new(admin.placement().dialer().dial(store).await.unwrap());
    let mut reader = TikvClient::new(shop.placement().dialer().dial(store).await.unwrap());
    let put = |key| Mutation { key: Bytes::from(key), value: "v".into(), ..Default::default() };
    let start_version = now().await;
    let prewrite = PrewriteRequest {
        context: context(),
        mutations: ["bank/a", "bank/b", "news/a", "news/b"].map(put).into(),
        primary_lock: "bank/a".into(),
        start_version,
        lock_ttl: 600_000,
        ..Default::default()
    };
    writer.kv_prewrite(prewrite).await.unwrap();
    let (keys, commit_version) = (vec!["bank/a".into()], now().await);
    writer
        .kv_commit(CommitRequest { context: context(), start_version, keys, commit_version })
        .await
        .unwrap();

    assert_eq!(shop.begin().await.unwrap().get("news/a").await.unwrap().unwrap(), "v");
    for keys in [vec![], vec!["bank/b".into()]] {
        let resolve = ResolveLockRequest {
            context: context(),
            start_version,
            commit_version,
            keys,
            txn_infos: Vec::new(),
        };
        reader.kv_resolve_lock(resolve).await.unwrap();
    }
    let scan = ScanLockRequest {
        context: context(),
        max_version: commit_version,
        end_key: "o".into(),
        ..Default::default()
    };
    let left = writer.kv_scan_lock(scan.clone()).await.unwrap().into_inner().locks;
    assert_eq!(left.into_iter().map(|lock| lock.key).collect::<Vec<_>>(), ["bank/b"]);

    // A pessimistic rollback that names no keys also releases only locks that the caller may
    // access.
    let holder = admin.begin().await.unwrap();
    for key in ["bank/c", "news/c"] {
        holder.get_for_update(key).await.unwrap();
    }
    let unlock = PessimisticRollbackRequest {
        context: context(),
        start_version: holder.start().as_u64(),
        for_update_ts: u64::MAX,
        keys: Vec::new(),
    };
    reader.kv_pessimistic_rollback(unlock).await.unwrap();
    let scan = ScanLockRequest { max_version: now().await, ..scan };
    let left = writer.kv_scan_lock(scan).await.unwrap().into_inner().locks;
    assert_eq!(left.into_iter().map(|lock| lock.key).collect::<Vec<_>>(), ["bank/b", "bank/c"]);
    holder.rollback().unwrap();
}

async fn a_starving_transaction_reserves_a_key_that_it_may_only_read(
    admin: &Client,
    shop: &Client,
) {
    let body = |txn: Transaction| async move {
        txn.get("news/offer").await?;
        // One request validates both ranges, although the keys between them are not readable.
        txn.scan("news/x", "news/y", 1).await?;
        txn.scan("shop/x", "shop/y", 1).await?;
        crate::transactions::serializable::change_unless_reserved(admin, "news/offer").await;
        txn.put("shop/bill", "paid")?;
        // A body may commit by itself, to learn its commit timestamp.
        txn.commit().await
    };
    let shop = shop.awaiting_lock_release();
    shop.transaction(body).await.unwrap();
}
