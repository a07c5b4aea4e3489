//! TLS and roles on an etcd gateway.

use futures::stream;
use quorate_etcd::pb::{self, kv_client::KvClient, watch_client::WatchClient};
use quorate_test_support::{ClusterPermit, free_port};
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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn roles_cover_the_keys_leases_and_watches_of_a_gateway() {
    let cluster = TlsCluster::start(1).await;
    // In base64, the keys a, b and c are YQ, Yg and Yw.
    cluster.role("grant admin=admin shop=write:etcd:a shop=read:etcd:b");
    let home = cluster.store.data.parent().unwrap();
    let (certs, placement) = (&home.join("certs"), &cluster.members[0].address);
    let mut gateway = TestProcess::gateway(home, 1, vec![format!("--placement={placement}")]);
    use_certificates(&mut gateway, certs);
    gateway.start();
    let (address, admin, shop) =
        (&gateway.address, &dialer(certs, "admin"), &dialer(certs, "shop"));
    let nobody = &Dialer::tls(TlsFiles::new(certs.join("ca.crt"))).unwrap();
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
    let flags = format!("--init --tls-dir=certs --etcd-listen={address}");
    let mut node = crate::nodes::node(home, "a", &flags);
    node.replace_flag("--memory-mib=640");
    node.start();
    let shop = &dialer(certs, "shop");
    await_text("200 OK", || https(shop, address, "/readyz"));
    let grant = format!(
        "role grant admin=admin shop=write:etcd:a --timeout=60 --placement={} \
         --tls-ca=certs/ca.crt --tls-cert=certs/admin.crt --tls-key=certs/admin.key",
        node.address
    );
    quorate(home, &grant).with_code(0);
    await_text("403", || post(shop, address, "kv/put", r#"{"key":"Yg"}"#).to_string());
    await_text("200", || post(shop, address, "kv/put", r#"{"key":"YQ"}"#).to_string());
}
