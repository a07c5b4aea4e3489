//! `etcd import`, with another cluster's gateway as the source.

use std::fs::{self, File};
use std::path::Path;
use std::process::{Command, Stdio};
use std::task::{Context, Poll};

use quorate_etcd::pb;
use quorate_test_support::{
    BackgroundCommand, TestProcess, isolated, members_flag, program, until,
};
use tonic::body::Body;
use tonic::codegen::{Service, http};
use tonic::transport::{Channel, Server, server::TcpIncoming};

use super::session::{LONG_TTL, Session, TIMEOUT, next_keys, start};
use crate::run_cli;

/// Starts a second cluster. Waiting for a second `ClusterPermit` could deadlock.
pub(super) fn start_source(home: &Path, gateway_flags: &[&str]) -> [TestProcess; 3] {
    let flags = ["--id=1", "--initial-stores=1", "--replicas=1"].map(String::from);
    let mut placement = TestProcess::new(home, "placement", 9, flags.to_vec());
    placement.replace_flag(&members_flag(&[&placement.address]));
    let flags = vec![format!("--placement={}", placement.address)];
    let store = TestProcess::new(home, "store", 9, flags.clone());
    let flags = flags.into_iter().chain(gateway_flags.iter().map(|it| (*it).to_owned())).collect();
    let mut processes = [placement, store, TestProcess::gateway(home, 9, flags)];
    processes.iter_mut().for_each(TestProcess::start);
    processes
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_import_resumes_follows_writes_and_serves_only_a_complete_copy() {
    let (cluster, gateway, target) = start().await;
    let [_placement, _store, source_gateway] = &start_source(cluster.home(), &[]);
    let source = Session::new(source_gateway);
    // This gateway has started during its cluster's bootstrap.
    assert_ne!(source.list_at(0).await.unwrap().header.unwrap().cluster_id, 0);
    source.grant(1, LONG_TTL).await;
    source.grant(-2, LONG_TTL + 2).await;
    source.fill("plain/", 1, 0).await;
    source.fill("leased/", 1, 1).await;
    let (log, go) = (cluster.home().join("import.log"), cluster.home().join("go"));
    let line = format!("etcd import http://{} --idle 0s", source_gateway.address);
    let follow = || {
        let mut command = isolated(Command::new(program()), cluster.home());
        command.args(line.split(' ')).arg("--cut-over-file").arg(&go);
        command.args(["--placement", &cluster.placement_addresses()[0]]);
        command.stdout(Stdio::null()).stderr(File::create(&log).unwrap());
        let process = BackgroundCommand::start(command);
        until("the import follows", TIMEOUT, || {
            let text = fs::read_to_string(&log).unwrap();
            text.contains("following").then_some(()).ok_or(text)
        });
        process
    };
    run_cli(&cluster, &format!("etcd import {} --idle 0s", gateway.address))
        .assert_fails(1, &["target cluster"]);
    // Neither a pause nor the file of an earlier import says that the clients have stopped.
    let untold = format!("etcd import {}", source_gateway.address);
    run_cli(&cluster, &untold).assert_fails(1, &["--cut-over-file", "--idle"]);
    fs::write(&go, "").unwrap();
    run_cli(&cluster, &format!("{untold} --cut-over-file {}", go.display()))
        .assert_fails(1, &["exists already"]);
    fs::remove_file(&go).unwrap();
    assert_eq!(target.list().await, []);
    drop(follow());
    target.wait_for_refusal("is unfinished").await;
    run_cli(&cluster, "etcd reset").assert_fails(1, &["is unfinished"]);

    source.put("leased/0/1", -2).await;
    source.revoke(1).await;
    let revision = source.put("plain/0/1", -2).await;
    source.kv().compact(pb::CompactionRequest { revision, physical: true }).await.unwrap();
    let mut import = follow();
    source.put("plain/0/1", 0).await;
    let seen = source.put("late", -2).await;
    fs::write(&go, "").unwrap();
    let status = until("the import ends", TIMEOUT, || import.exit_status());
    assert!(status.success(), "{:?}", fs::read_to_string(&log));
    assert!(!fs::read_to_string(&log).unwrap().contains("password"));

    assert_eq!(target.list().await, source.list().await);
    target.assert_compacted(seen - 1).await;
    let lease = target.lease(-2).await;
    assert_eq!((lease.granted_ttl, target.lease(1).await.ttl), (LONG_TTL + 2, -1));
    assert_eq!(lease.keys, ["late", "leased/0/1"]);
    run_cli(&cluster, &line).assert_fails(1, &["already has"]);
    // A client can watch a key from its own revision, or go on where it left the source.
    let mut of_key = target.watch_keys("plain/0/0", "", source.list().await[2].mod_revision).await;
    let mut resumed = target.watch(source.revision().await + 1).await;
    assert_eq!(next_keys(&mut of_key).await, ["plain/0/0"]);
    assert!(target.put("plain/0/0", -2).await > seen);
    assert_eq!([next_keys(&mut of_key).await, next_keys(&mut resumed).await], [["plain/0/0"]; 2]);
}

/// A proxy that makes a gateway accept logins, like an etcd with passwords.
#[derive(Clone)]
struct WithLogins(Channel);

impl Service<http::Request<Body>> for WithLogins {
    type Response = http::Response<Body>;
    type Error = tonic::transport::Error;
    type Future = <Channel as Service<http::Request<Body>>>::Future;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.0.poll_ready(cx)
    }

    fn call(&mut self, mut request: http::Request<Body>) -> Self::Future {
        // The response of `AuthStatus` decodes as a login with an empty token.
        let path = request.uri().path().replace("Authenticate", "AuthStatus");
        *request.uri_mut() = path.parse().unwrap();
        self.0.call(request)
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_that_had_a_password_enter_an_open_cluster_only_on_request() {
    let (cluster, gateway, target) = start().await;
    let [_placement, _store, source] = &start_source(cluster.home(), &[]);
    Session::new(source).put("secret", 0).await;
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let line = format!("etcd import {} --idle 0s", listener.local_addr().unwrap());
    let proxy = WithLogins(super::channel(source));
    tokio::spawn(Server::builder().serve_with_incoming(proxy, TcpIncoming::from(listener)));
    assert!(run_cli(&cluster, &line).with_code(1).stderr.contains("pass --source-user"));
    assert_eq!(target.list().await, []);

    let mut command = isolated(Command::new(program()), cluster.home());
    command.args(line.split(' ')).arg("--source-user=root").env("ETCDCTL_PASSWORD", "sesame");
    let refused =
        command.args(["--placement", &cluster.placement_addresses()[0]]).output().unwrap();
    let refusal = String::from_utf8(refused.stderr).unwrap();
    assert_eq!(refused.status.code(), Some(1), "{refusal}");
    assert!(refusal.contains("--allow-unprotected"), "{refusal}");
    assert_eq!(target.list().await, []);

    let output = command.arg("--allow-unprotected").output().unwrap();
    let notes = String::from_utf8(output.stderr).unwrap();
    assert!(output.status.success(), "{notes}");
    let (before, _) = notes.split_once("copying:").unwrap();
    for part in ["not imported", "quorate password set", "quorate role grant"] {
        assert!(before.contains(part), "{notes}");
    }
    assert_eq!(target.list().await.len(), 1);
    let login = pb::AuthenticateRequest { name: "root".into(), password: "sesame".into() };
    let refusal =
        pb::auth_client::AuthClient::new(super::channel(&gateway)).authenticate(login).await;
    assert_eq!(refusal.unwrap_err().message(), "etcdserver: authentication is not enabled");
}
