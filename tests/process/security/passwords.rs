//! Passwords for etcd's clients, which then need no certificate.

use futures::future::join_all;
use futures::stream;
use quorate_etcd::pb::{self, auth_client::AuthClient, kv_client::KvClient};
use quorate_etcd::pb::{lease_client::LeaseClient, watch_client::WatchClient};
use serde_json::{Value, from_value, json};
use tonic::transport::Channel;
use tonic::{Code, Request, Status, Streaming};

use super::revocation::TlsCluster;
use super::*;

pub(crate) const WRONG: &str = "etcdserver: authentication failed, invalid user ID or password";
const INVALID: &str = "etcdserver: invalid auth token";
pub(crate) const DENIED: &str = "etcdserver: permission denied";
pub(crate) const NO_NAME: &str = "etcdserver: user name is empty";

/// Returns a cluster in which `shop` may write the keys with the prefix `a`, its gateway, and a
/// dialer without a certificate.
async fn start() -> (TlsCluster, TestProcess, Dialer) {
    let (cluster, gateway, ..) = etcd::start("shop=write:etcd:a").await;
    let ca = cluster.store.data.with_file_name("certs/ca.crt");
    (cluster, gateway, Dialer::tls(TlsFiles::new(ca)).unwrap())
}

fn set(cluster: &TlsCluster, arguments: &str, password: &str) -> CommandOutput {
    fs::write(cluster.store.data.with_file_name("password"), format!("{password}\n")).unwrap();
    cluster.run("admin", &format!("password set {arguments} --file=password"))
}

pub(crate) async fn log_in(
    channel: &Channel,
    name: &str,
    password: &str,
) -> Result<String, Status> {
    let request = pb::AuthenticateRequest { name: name.into(), password: password.into() };
    Ok(AuthClient::new(channel.clone()).authenticate(request).await?.into_inner().token)
}

pub(crate) fn with_token<T>(token: &str, message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("token", token.parse().unwrap());
    request
}

/// Returns `ok`, or the error's text.
async fn put(channel: &Channel, token: &str, key: &'static str) -> String {
    let request = with_token(token, pb::PutRequest { key: key.into(), ..Default::default() });
    let result = KvClient::new(channel.clone()).put(request).await;
    result.map_or_else(|status| status.message().to_owned(), |_| "ok".to_owned())
}

/// Watches the key `a`, and returns the first response with the stream.
async fn watch(
    channel: &Channel,
    token: &str,
) -> (pb::WatchResponse, Streaming<pb::WatchResponse>) {
    let create: pb::WatchRequest = from_value(json!({"create_request": {"key": "YQ"}})).unwrap();
    let request = with_token(token, stream::iter([create]));
    let mut responses =
        WatchClient::new(channel.clone()).watch(request).await.unwrap().into_inner();
    (responses.message().await.unwrap().unwrap(), responses)
}

/// Sends a JSON request with an `Authorization` header, and returns the status and the body.
fn post(dialer: &Dialer, address: &str, path: &str, token: &str, body: &Value) -> (u16, Value) {
    let (mut stream, body) = (connect_tls(dialer, address, address).unwrap(), body.to_string());
    let head = format!("Authorization: {token}\r\nContent-Length: {}", body.len());
    write!(stream, "POST /v3/{path} HTTP/1.0\r\n{head}\r\n\r\n{body}").unwrap();
    let response = io::read_to_string(stream).unwrap();
    let body = serde_json::from_str(response.split_once("\r\n\r\n").unwrap().1).unwrap();
    (http::read_status(response.as_bytes()).unwrap(), body)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_password_proves_a_name_on_every_gateway_until_it_changes() {
    let (cluster, gateway, stranger) = start().await;
    let home = cluster.store.data.parent().unwrap();
    let certs = &home.join("certs");
    let flags = vec![format!("--placement={}", cluster.members[0].address)];
    let mut second = TestProcess::gateway(home, 2, flags);
    second.replace_flag(&format!("--tls-dir={}", certs.display()));
    second.start();
    await_text("200 OK", || https(&stranger, &second.address, "/readyz"));

    let certified = &dialer(certs, "shop").dial(&gateway.address).await.unwrap();
    let off = log_in(certified, "shop", "any").await.unwrap_err();
    assert_eq!(off.message(), "etcdserver: authentication is not enabled");
    assert_eq!(put(certified, "ignored", "a").await, "ok");

    set(&cluster, "shop", "first sésame").with_code(0);
    let one = &stranger.dial(&gateway.address).await.unwrap();
    let other = &stranger.dial(&second.address).await.unwrap();
    let token = &log_in(one, "shop", "first sésame").await.unwrap();
    for (channel, token, key, expected) in [
        (other, token.as_str(), "a", "ok"),
        (one, token, "a", "ok"),
        (one, token, "b", DENIED),
        // A token proves nothing for the other calls of its connection.
        (one, "", "a", NO_NAME),
        (certified, "", "b", DENIED),
        (one, "forged", "a", INVALID),
        (certified, "", "a", "ok"),
        (certified, "forged", "a", INVALID),
    ] {
        assert_eq!(put(channel, token, key).await, expected, "{token} {key}");
    }
    let login = json!({"name": "shop", "password": "first sésame"});
    let (_, response) = post(&stranger, &second.address, "auth/authenticate", "old", &login);
    let get =
        |token: &str| post(&stranger, &gateway.address, "kv/range", token, &json!({"key": "YQ"}));
    assert_eq!(get(response["token"].as_str().unwrap()).1["count"], "1");
    assert_eq!((get(&format!("Bearer {token}")).0, get("").0, get("old").0), (200, 400, 401));
    let status = post(&stranger, &gateway.address, "auth/status", token, &json!({}));
    assert_eq!(status.1["enabled"], true);
    let (code, added) = post(&stranger, &gateway.address, "auth/user/add", token, &json!({}));
    assert!(code == 501 && added.to_string().contains("quorate password"), "{added}");

    let (created, mut events) = watch(other, token).await;
    assert!(!created.canceled);
    let grant = with_token(token, pb::LeaseGrantRequest { id: 1, ttl: 600 });
    LeaseClient::new(one.clone()).lease_grant(grant).await.unwrap();
    let renewal = stream::iter([pb::LeaseKeepAliveRequest { id: 1 }]);
    let renewals = with_token(token, futures::StreamExt::chain(renewal, stream::pending()));
    let renewals = LeaseClient::new(one.clone()).lease_keep_alive(renewals).await;
    let mut renewals = renewals.unwrap().into_inner();
    assert_eq!(renewals.message().await.unwrap().unwrap().ttl, 600);

    set(&cluster, "shop", "second").with_code(0);
    for ended in [events.message().await.unwrap_err(), renewals.message().await.unwrap_err()] {
        assert_eq!((ended.code(), ended.message()), (Code::Unavailable, INVALID));
    }
    assert_eq!(put(one, token, "a").await, INVALID);
    let (refused, _) = watch(other, token).await;
    assert!(refused.canceled && refused.cancel_reason.ends_with(INVALID), "{refused:?}");
    let (refused, _) = watch(other, "").await;
    assert_eq!(
        refused.cancel_reason,
        format!("rpc error: code = InvalidArgument desc = {NO_NAME}")
    );
    assert_eq!(log_in(other, "shop", "first sésame").await.unwrap_err().message(), WRONG);
    assert_eq!(put(other, &log_in(one, "shop", "second").await.unwrap(), "a").await, "ok");

    let events = cluster.run("admin", "events").stdout;
    assert!(events.contains("asked to set the password of \"shop\""), "{events}");
    let logs = [&gateway, &second, &cluster.members[0], &cluster.store].map(TestProcess::log_text);
    for text in logs.iter().chain([&events]) {
        assert!(!text.contains("sésame") && !text.contains("$argon2"), "{text}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn passwords_need_roles_and_stay_secret() {
    let plain = Cluster::start(ClusterShape::small()).await;
    fs::write(plain.home().join("password"), "x").unwrap();
    let refused = plain.quorate(&words("password set shop --file=password"));
    refused.assert_fails(1, &["TLS and roles", "quorate role grant"]);
    drop(plain);

    let mut cluster = TlsCluster::start(1).await;
    set(&cluster, "shop", "x").assert_fails(1, &["quorate role grant"]);
    cluster.role("grant admin=admin shop=write");
    set(&cluster, "quorate-node", "x").assert_fails(1, &["name of nodes"]);
    set(&cluster, "anonymous", "x").assert_fails(1, &["another name"]);
    set(&cluster, "shop:secret", "x").assert_fails(1, &["only the name"]);
    set(&cluster, "shop", "").assert_fails(1, &["empty"]);
    cluster.run("admin", "password remove shop").assert_fails(1, &["has no password"]);
    assert_eq!(set(&cluster, "shop --token-ttl=1h", "x").with_code(0).stderr, "");
    cluster.role("grant raw=write:raw/");
    let warning = set(&cluster, "raw", "x").with_code(0).stderr;
    assert!(warning.contains("no grant on etcd's keys"), "{warning}");
    cluster.run("admin", "password remove raw").with_code(0);
    assert!(set(&cluster, "shop", "y").with_code(0).stdout.ends_with("\t3600\n"));
    cluster.run("admin", "role clear --yes").assert_fails(1, &["quorate password remove"]);
    cluster.run("shop", "password list").assert_fails(1, &["the role admin"]);

    cluster.members[0].kill();
    cluster.members[0].start();
    let certs = cluster.store.data.with_file_name("certs");
    let node = connect(dialer(&certs, "node"), &[cluster.members[0].address.clone()]).await;
    for (client, sees_secrets) in [(&cluster.admin, false), (&node, true)] {
        let listed = client.placement().passwords(0).await.unwrap().passwords.remove(0);
        assert_eq!(listed.name, "shop");
        assert_eq!([listed.hash.is_empty(), listed.secret.is_empty()], [!sees_secrets; 2]);
    }
    cluster.run("admin", "password remove shop").with_code(0);
    cluster.role("clear --yes");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn guessing_is_audited_and_locks_no_name_out() {
    let (cluster, gateway, stranger) = start().await;
    set(&cluster, "shop", "right").with_code(0);
    let dial = async || stranger.dial(&gateway.address).await.unwrap();
    let guesser = &dial().await;
    let guesses = (0..20).map(|at| log_in(guesser, ["shop", "typed password"][at % 2], "wrong"));
    let honest = async {
        put(&dial().await, &log_in(&dial().await, "shop", "right").await.unwrap(), "a").await
    };
    let (guesses, honest) = tokio::join!(join_all(guesses), honest);
    assert_eq!(honest, "ok");
    for refused in guesses.into_iter().map(Result::unwrap_err) {
        assert_eq!((refused.code(), refused.message()), (Code::InvalidArgument, WRONG));
    }
    log_in(guesser, "shop", "right").await.unwrap();
    let long = log_in(guesser, "shop", &"x".repeat(100_000)).await.unwrap_err();
    assert_eq!(long.message(), "etcdserver: request is too large");

    let admin = dialer(&cluster.store.data.with_file_name("certs"), "admin");
    await_text("\nquorate_etcd_failed_logins_total 20\n", || {
        https(&admin, &gateway.address, "/metrics")
    });
    await_text("a login failed from=127.0.0.1 name=\"shop\"", || gateway.log_text());
    assert!(!gateway.log_text().contains("typed password"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unused_token_expires_but_its_connection_and_streams_stay() {
    let (cluster, gateway, stranger) = start().await;
    set(&cluster, "shop --token-ttl=6s", "right").with_code(0);
    let channel = &stranger.dial(&gateway.address).await.unwrap();
    let token = &log_in(channel, "shop", "right").await.unwrap();
    let (_, mut events) = watch(channel, token).await;
    // This later connection is closed after the ten seconds that one without a name gets.
    let mut plain = http::connect(&gateway.address, TIMEOUT).unwrap();
    assert_eq!(tokio::task::block_in_place(|| plain.read(&mut [0])).unwrap(), 0);

    assert_eq!(put(channel, token, "a").await, INVALID);
    assert_eq!(put(channel, &log_in(channel, "shop", "right").await.unwrap(), "a").await, "ok");
    assert_eq!(events.message().await.unwrap().unwrap().events.len(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn logins_beyond_their_memory_fail_with_a_code_that_clients_retry() {
    let (cluster, mut gateway, stranger) = start().await;
    set(&cluster, "shop", "right").with_code(0);
    gateway.kill();
    gateway.replace_flag("--memory-mib=256");
    gateway.start();
    await_text("200 OK", || https(&stranger, &gateway.address, "/readyz"));
    // These logins never send their request, so each keeps its memory.
    let mut logins = stream::FuturesUnordered::new();
    for _ in 0..20 {
        let channel = stranger.dial(&gateway.address).await.unwrap();
        logins.extend((0..200).map(|_| login_without_request(channel.clone())));
    }
    let refused = futures::StreamExt::next(&mut logins).await.unwrap();
    assert_eq!(refused.code(), Code::Unavailable, "{refused}");
    assert!(refused.message().contains("logins"), "{refused}");
}

async fn login_without_request(channel: Channel) -> Status {
    let mut client = tonic::client::Grpc::new(channel);
    client.ready().await.unwrap();
    let request = Request::new(stream::pending::<pb::AuthenticateRequest>());
    let path = "/etcdserverpb.Auth/Authenticate".parse().unwrap();
    let codec = tonic_prost::ProstCodec::<_, pb::AuthenticateResponse>::default();
    client.client_streaming(request, path, codec).await.unwrap_err()
}
