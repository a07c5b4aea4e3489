//! TLS and roles on an etcd gateway.

use futures::{TryStreamExt as _, future::try_join_all, stream};
use quorate_etcd::core::layout;
use quorate_etcd::pb::{self, kv_client::KvClient, watch_client::WatchClient};
use quorate_etcd::pb::{lease_client::LeaseClient, lock_client::LockClient};
use quorate_test_support::{ClusterPermit, eventually, free_port};
use serde_json::{from_value, json};
use tonic::Code;

use super::revocation::TlsCluster;
use super::*;

/// Sends a JSON request over TLS, and returns the HTTP status.
fn post(dialer: &Dialer, address: &str, path: &str, body: &str) -> u16 {
    let stream = connect_tls(dialer, address, address).unwrap();
    let sent = http::send(stream, "POST", None, &format!("/v3/{path}"), body);
    sent.and_then(http::read_status).unwrap()
}

/// Returns a cluster with these grants, a gateway that is ready, and the dialers `admin` and `shop`.
pub(super) async fn start(grants: &str) -> (TlsCluster, TestProcess, Dialer, Dialer) {
    let cluster = TlsCluster::start(1).await;
    cluster.role(&format!("grant admin=admin {grants}"));
    let home = cluster.store.data.parent().unwrap();
    let (certs, placement) = (&home.join("certs"), &cluster.members[0].address);
    let mut gateway = TestProcess::gateway(home, 1, vec![format!("--placement={placement}")]);
    use_certificates(&mut gateway, certs);
    gateway.start();
    let (admin, shop) = (dialer(certs, "admin"), dialer(certs, "shop"));
    await_text("200 OK", || https(&shop, &gateway.address, "/readyz"));
    (cluster, gateway, admin, shop)
}

/// Returns the sum of the store's samples that start with `name`.
fn store_metric(cluster: &TlsCluster, admin: &Dialer, name: &str) -> u64 {
    let page = https(admin, &cluster.store.status_address, "/metrics");
    let samples = page.lines().filter(|line| line.starts_with(name));
    samples.map(|line| line.rsplit(' ').next().unwrap().parse::<u64>().unwrap()).sum()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keep_alives_with_a_prefix_role_share_commits() {
    let (cluster, gateway, admin, shop) = start("shop=write:etcd:a").await;
    let leases = LeaseClient::new(shop.dial(&gateway.address).await.unwrap());
    let grant = async |id| leases.clone().lease_grant(pb::LeaseGrantRequest { id, ttl: 600 }).await;
    try_join_all((1..=301).map(grant)).await.unwrap();
    assert_eq!(post(&admin, &gateway.address, "kv/put", r#"{"key":"Yw","lease":301}"#), 200);

    let commands = || store_metric(&cluster, &admin, "quorate_raft_proposals_total ");
    let before = commands();
    let requests = stream::iter((1..=301).map(|id| pb::LeaseKeepAliveRequest { id }));
    let mut responses = leases.clone().lease_keep_alive(requests).await.unwrap().into_inner();
    for id in 1..=300 {
        let response = responses.message().await.unwrap().unwrap();
        assert_eq!((response.id, response.ttl), (id, 600));
    }
    assert_eq!(responses.message().await.unwrap_err().code(), Code::PermissionDenied);
    let commands = commands() - before;
    assert!((1..50).contains(&commands), "{commands} commits");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn outdated_entries_of_a_lease_are_checked_in_runs() {
    let (cluster, gateway, admin, shop) = start("shop=write:etcd:a").await;
    let address = &gateway.address;
    assert_eq!(post(&shop, address, "lease/grant", r#"{"ID":1,"TTL":600}"#), 200);
    // A gateway that stops just after deleting these keys leaves their entries.
    let txn = cluster.admin.begin().await.unwrap();
    for at in 0..600 {
        txn.put(layout::index_key(1, format!("b{at}").as_bytes()), layout::INDEX_VALUE).unwrap();
    }
    txn.commit().await.unwrap();

    let scans = || store_metric(&cluster, &admin, "quorate_store_requests_total{kind=\"kv_scan\"");
    let before = scans();
    assert_eq!(post(&shop, address, "kv/put", r#"{"key":"YQ","lease":1}"#), 200);
    let scans = scans() - before;
    assert!((1..100).contains(&scans), "{scans} scans");
    assert_eq!(post(&admin, address, "kv/put", r#"{"key":"Yw","lease":1}"#), 200);
    assert_eq!(post(&shop, address, "lease/revoke", r#"{"ID":1}"#), 403);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_waiting_lock_and_a_streamed_list_end_with_their_role() {
    let (cluster, gateway, admin, shop) = start("shop=write:etcd:a shop=read:etcd:b").await;
    let address = &gateway.address;
    let mut kv = KvClient::new(admin.dial(address).await.unwrap());
    for at in 0..40 {
        let (key, value) = (format!("ab{at}").into(), vec![7; 1 << 20].into());
        kv.put(pb::PutRequest { key, value, ..Default::default() }).await.unwrap();
    }
    let range = |key: &'static str, end: &'static str| pb::RangeRequest {
        key: key.into(),
        range_end: end.into(),
        ..Default::default()
    };
    let await_contenders = async |wanted: i64| {
        eventually("the queue has the contenders", TIMEOUT, || async {
            let count = kv.clone().range(range("a/", "a0")).await.unwrap().into_inner().count;
            (count == wanted).then_some(()).ok_or(format!("{count} contenders"))
        })
        .await;
    };
    assert_eq!(post(&admin, address, "lease/grant", r#"{"ID":1,"TTL":600}"#), 200);
    assert_eq!(post(&admin, address, "lock/lock", r#"{"name":"YQ","lease":1}"#), 200);
    assert_eq!(post(&shop, address, "lease/grant", r#"{"ID":2,"TTL":600}"#), 200);
    let mut locks = LockClient::new(shop.dial(address).await.unwrap());
    let request = pb::LockRequest { name: "a".into(), lease: 2 };
    let waiting = tokio::spawn(async move { locks.lock(request).await });
    await_contenders(2).await;
    let mut reader = KvClient::new(shop.dial(address).await.unwrap());
    let mut list = reader.range_stream(range("ab", "ac")).await.unwrap().into_inner();
    assert!(list.message().await.unwrap().is_some());

    cluster.role("revoke shop=write:etcd:a");
    await_text("403", || post(&shop, address, "kv/range", r#"{"key":"YQ"}"#).to_string());
    let rest = list.map_ok(drop).try_collect::<()>().await;
    assert_eq!(rest.unwrap_err().code(), Code::Unavailable);
    await_contenders(1).await;
    assert_eq!(waiting.await.unwrap().unwrap_err().code(), Code::PermissionDenied);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn roles_cover_the_keys_leases_and_watches_of_a_gateway() {
    // In base64, the keys a, b and c are YQ, Yg and Yw.
    let (cluster, gateway, admin, shop) = start("shop=write:etcd:a shop=read:etcd:b").await;
    let (address, admin, shop) = (&gateway.address, &admin, &shop);
    let ca = cluster.store.data.with_file_name("certs/ca.crt");
    let nobody = &Dialer::tls(TlsFiles::new(ca)).unwrap();
    await_text("200 OK", || https(nobody, address, "/readyz"));
    await_text("403 Forbidden", || https(shop, address, "/metrics"));
    await_text("quorate_etcd_serving 1", || https(admin, address, "/metrics"));
    let mut plain = KvClient::connect(format!("http://{address}")).await.unwrap();
    let range = pb::RangeRequest { key: "a".into(), ..Default::default() };
    assert_eq!(plain.range(range).await.unwrap_err().code(), Code::Unauthenticated);

    for (caller, path, body, status) in [
        (nobody, "kv/range", r#"{"key":"YQ"}"#, 401),
        (admin, "lease/grant", r#"{"ID":1,"TTL":600}"#, 200),
        (admin, "kv/put", r#"{"key":"Yw","lease":1}"#, 200),
        (admin, "kv/put", r#"{"key":"YWE","lease":1}"#, 200),
        (admin, "lease/grant", r#"{"ID":3,"TTL":600}"#, 200),
        (admin, "kv/put", r#"{"key":"Yg","lease":3}"#, 200),
        (shop, "lease/timetolive", r#"{"ID":3,"keys":true}"#, 200),
        (shop, "lease/keepalive", r#"{"ID":3}"#, 403),
        (admin, "kv/put", r#"{"key":"Yg"}"#, 200),
        (shop, "lease/keepalive", r#"{"ID":3}"#, 200),
        (shop, "lease/grant", r#"{"ID":2,"TTL":600}"#, 200),
        (shop, "kv/put", r#"{"key":"YQ","lease":2}"#, 200),
        (shop, "kv/put", r#"{"key":"YQ","lease":1}"#, 403),
        (shop, "kv/range", r#"{"key":"YQ","range_end":"Yw"}"#, 200),
        (shop, "kv/range", r#"{"key":"YQ","range_end":"AA"}"#, 403),
        (shop, "kv/deleterange", r#"{"key":"YQ","range_end":"Yw"}"#, 403),
        (shop, "kv/txn", r#"{"failure":[{"request_txn":{"compare":[{"key":"Yw"}]}}]}"#, 403),
        (shop, "kv/compaction", r#"{"revision":1}"#, 403),
        (shop, "lease/timetolive", r#"{"ID":1,"keys":true}"#, 403),
        (shop, "lease/keepalive", r#"{"ID":1}"#, 403),
        (shop, "lease/keepalive", r#"{"ID":2}"#, 200),
        (shop, "lease/revoke", r#"{"ID":1}"#, 403),
        (shop, "lock/lock", r#"{"name":"YQ","lease":2}"#, 200),
        (shop, "lock/lock", r#"{"name":"Yg","lease":2}"#, 403),
        (shop, "lock/unlock", r#"{"key":"Yw"}"#, 403),
        (shop, "election/resign", r#"{"leader":{"name":"YQ","key":"Yw"}}"#, 403),
        (shop, "election/observe", r#"{"name":"Yw"}"#, 403),
        (shop, "lease/revoke", r#"{"ID":2}"#, 200),
    ] {
        assert_eq!(post(caller, address, path, body), status, "{path} {body}");
    }
    let stored = cluster.shop.begin().await.unwrap().get("__etcd/k/a").await;
    assert!(stored.unwrap_err().to_string().contains("permission denied"));

    let requests: [pb::WatchRequest; 2] =
        ["Yw", "Yg"].map(|key| from_value(json!({ "create_request": { "key": key } })).unwrap());
    let mut watches = WatchClient::new(shop.dial(address).await.unwrap());
    let mut watch = watches.watch(stream::iter(requests)).await.unwrap().into_inner();
    assert!(watch.message().await.unwrap().unwrap().cancel_reason.contains("permission denied"));
    assert!(!watch.message().await.unwrap().unwrap().canceled);
    cluster.role("revoke shop=read:etcd:b");
    await_text("403", || post(shop, address, "kv/range", r#"{"key":"Yg"}"#).to_string());
    assert_eq!(post(admin, address, "kv/put", r#"{"key":"Yg"}"#), 200);
    assert_eq!(watch.message().await.unwrap_err().code(), Code::Unavailable);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_gateway_in_a_node_has_the_certificate_and_roles_of_its_store() {
    let (_permit, dir) = (ClusterPermit::take(), tempfile::tempdir().unwrap());
    let (home, certs) = (dir.path(), &dir.path().join("certs"));
    make_certificates(home);
    quorate(home, "cert client shop").with_code(0);
    let address = &format!("127.0.0.1:{}", free_port());
    let flags = format!("--init --tls-dir=certs --etcd-listen={address} --etcd-advertise=other");
    let mut node = crate::nodes::node(home, "a", &flags);
    node.replace_flag("--memory-mib=640");
    node.start();
    let shop = &dialer(certs, "shop");
    await_text("200 OK", || https(shop, address, "/readyz"));
    assert!(node.log_text().contains("set etcd.advertise to a host that the certificate has"));
    let grant = format!(
        "role grant admin=admin shop=write:etcd:a --timeout=60 --placement={} \
         --tls-ca=certs/ca.crt --tls-cert=certs/admin.crt --tls-key=certs/admin.key",
        node.address
    );
    quorate(home, &grant).with_code(0);
    await_text("403", || post(shop, address, "kv/put", r#"{"key":"Yg"}"#).to_string());
    await_text("200", || post(shop, address, "kv/put", r#"{"key":"YQ"}"#).to_string());
}

#[tokio::test(flavor = "multi_thread")]
async fn the_benchmark_uses_certificates_unless_only_plaintext_works() {
    let (_permit, dir) = (ClusterPermit::take(), tempfile::tempdir().unwrap());
    let home = dir.path();
    make_certificates(home);
    let start = |name: &str, flags: &str| {
        let address = format!("127.0.0.1:{}", free_port());
        let flags = format!("--init --etcd-listen={address}{flags}");
        let mut node = crate::nodes::node(home, name, &flags);
        node.replace_flag("--memory-mib=640");
        node.start();
        (node, address)
    };
    let bench = |address: &str, flags: &str| {
        let load = "--workload=put --keys=9 --ops=20 --warm-up=0 --watchers=2 --timeout=60 -o json";
        quorate(home, &format!("bench --target=etcd --endpoints={address} {load}{flags}"))
    };
    let admin = " --tls-ca=certs/ca.crt --tls-cert=certs/admin.crt --tls-key=certs/admin.key";
    let operations = |output: &CommandOutput| {
        serde_json::from_str::<serde_json::Value>(&output.stdout).unwrap()["operations"].clone()
    };

    let (_secure_node, secure) = &start("a", " --tls-dir=certs");
    await_text("200 OK", || https(&dialer(&home.join("certs"), "admin"), secure, "/readyz"));
    let output = bench(secure, admin).with_code(0);
    assert!(operations(&output) == 20 && !output.stderr.contains("without TLS"));
    bench(secure, " --tls-ca=absent.crt").assert_fails(1, &["absent.crt"]);

    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let closing = listener.local_addr().unwrap().to_string();
    let server = std::thread::spawn(move || {
        // Like etcd with TLS, it closes the connection when the client has sent plaintext.
        std::io::Read::read_exact(&mut listener.accept().unwrap().0, &mut [0; 24]).unwrap();
    });
    bench(&closing, "").assert_fails(1, &["pass --tls-ca"]);
    server.join().unwrap();

    let (_plain_node, plain) = &start("b", "");
    await_text("Ok(200)", || format!("{:?}", http::get(plain, "/readyz").map(|page| page.status)));
    for (flags, reason) in [(admin, plain.as_str()), (" --tls-ca=absent.crt", "absent.crt")] {
        let output = bench(plain, flags).with_code(0);
        assert!(operations(&output) == 20 && output.stderr.contains("without TLS"));
        assert!(output.stderr.contains(reason), "{}", output.stderr);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_import_with_a_certificate_needs_a_cluster_that_keeps_strangers_out() {
    let cluster = TlsCluster::start(1).await;
    let home = cluster.store.data.parent().unwrap();
    let placement = format!("--placement={}", cluster.members[0].address);
    let mut gateway = TestProcess::gateway(home, 1, vec![placement]);
    use_certificates(&mut gateway, &home.join("certs"));
    gateway.start();
    let admin = dialer(&home.join("certs"), "admin");
    await_text("200 OK", || https(&admin, &gateway.address, "/readyz"));
    let line = format!(
        "etcd import {} --idle=0s --source-ca=certs/ca.crt --source-cert=certs/admin.crt \
         --source-key=certs/admin.key",
        gateway.address
    );
    // An import that passes this check fails at the next one, since it is of the cluster itself.
    let passed = ["a gateway of the target cluster"];
    cluster.run("admin", &line).assert_fails(1, &passed);
    cluster.role("grant admin=admin shop=write shop=monitor anonymous=read:etcd:");
    await_text("200 OK", || https(&admin, &gateway.address, "/readyz"));
    cluster.run("admin", &line).assert_fails(1, &["anonymous clients", "--allow-unprotected"]);
    cluster.run("shop", &line).assert_fails(1, &["role admin", "--allow-unprotected"]);
    cluster.run("shop", &format!("{line} --allow-unprotected")).assert_fails(1, &passed);
    cluster.role("revoke anonymous=read:etcd:");
    cluster.run("admin", &line).assert_fails(1, &passed);
}
