//! TLS and roles as an operator sets them up: certificates, their renewal, and enabling TLS under
//! load.

mod at_rest;
mod backups;
mod etcd;
#[cfg(target_os = "linux")]
mod fairness;
mod foreign;
mod forwarding;
mod keyspaces;
mod limits;
mod outside;
pub(crate) mod passwords;
mod plaintext;
mod procedures;
mod rebuilt;
mod relays;
mod reservations;
mod revocation;
mod roles;
mod watch_shares;

use std::fs;
use std::io::{self, Read as _, Write as _};
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::time::Duration;

use quorate_client::{Client, ClientOptions, Dialer, PlacementClient, PlacementOptions, TlsFiles};
use quorate_proto::tls::server_name;
use quorate_test_support::{
    Cluster, ClusterShape, CommandOutput, TestProcess, UpCluster, eventually, free_ports, http,
    run, until,
};
use rustls::{ClientConnection, StreamOwned};

use crate::all_prefixes;
use crate::load::{LoadOptions, TestLoad};

const TIMEOUT: Duration = Duration::from_secs(60);

fn words(line: &str) -> Vec<&str> {
    line.split_whitespace().collect()
}

#[track_caller]
fn quorate(home: &Path, line: &str) -> CommandOutput {
    run(home, &words(line))
}

pub(crate) fn dialer(certs: &Path, name: &str) -> Dialer {
    Dialer::tls(TlsFiles::in_folder(certs, name)).unwrap()
}

pub(crate) async fn connect(dialer: Dialer, placement: &[String]) -> Client {
    let options = ClientOptions { deadline: Duration::from_secs(20), ..ClientOptions::default() };
    Client::connect_with(dialer, placement, options).await.unwrap()
}

/// Sends an HTTPS GET and returns the whole response, or the error text.
pub(crate) fn https(dialer: &Dialer, address: &str, path: &str) -> String {
    https_to(dialer, address, address, path)
}

/// Like [`https`], for a server whose certificate names `host`.
fn https_to(dialer: &Dialer, address: &str, host: &str, path: &str) -> String {
    let get = || {
        let stream = http::send(connect_tls(dialer, address, host)?, "GET", None, path, "")?;
        io::read_to_string(stream)
    };
    get().unwrap_or_else(|error| error.to_string())
}

/// Connects to a server whose certificate names `host`.
fn connect_tls(
    dialer: &Dialer,
    address: &str,
    host: &str,
) -> io::Result<StreamOwned<ClientConnection, TcpStream>> {
    let config = dialer.certificates().unwrap().current().client.clone();
    let tls = ClientConnection::new(config, server_name(host)?).unwrap();
    Ok(StreamOwned::new(tls, http::connect(address, TIMEOUT)?))
}

/// Waits until `text` returns a string that contains `wanted`.
#[track_caller]
pub(crate) fn await_text(wanted: &str, text: impl Fn() -> String) {
    until(wanted, TIMEOUT, || {
        let text = text();
        if text.contains(wanted) { Ok(()) } else { Err(text) }
    });
}

pub(crate) fn make_certificates(home: &Path) {
    for line in ["cert ca", "cert node node 127.0.0.1", "cert client admin"] {
        quorate(home, line).with_code(0);
    }
}

pub(crate) fn use_certificates(node: &mut TestProcess, certs: &Path) {
    for (flag, file) in [("ca", "ca.crt"), ("cert", "node.crt"), ("key", "node.key")] {
        node.replace_flag(&format!("--tls-{flag}={}", certs.join(file).display()));
    }
}

#[test]
fn probes_need_no_certificate_and_disclose_no_reason() {
    let dir = tempfile::tempdir().unwrap();
    let (home, certs) = (dir.path(), &dir.path().join("certs"));
    make_certificates(home);
    let mut store = TestProcess::new(home, "store", 1, vec!["--placement=127.0.0.1:0".to_owned()]);
    use_certificates(&mut store, certs);
    store.start();
    let anonymous = Dialer::tls(TlsFiles::new(certs.join("ca.crt"))).unwrap();
    let address = &store.status_address;
    await_text("\r\n\r\nlive\n", || https(&anonymous, address, "/live"));
    for path in ["/ready", "/ready?local=1"] {
        await_text("\r\n\r\nnot ready\n", || https(&anonymous, address, path));
        await_text("response from placement", || https(&dialer(certs, "node"), address, path));
    }
    await_text("403 Forbidden", || https(&anonymous, address, "/health"));
}

#[test]
fn wrong_certificates_are_refused_before_anything_is_opened() {
    let home = tempfile::tempdir().unwrap();
    let run = |line: &str| quorate(home.path(), line);
    run("cert client early").assert_fails(1, &["quorate cert ca"]);
    make_certificates(home.path());
    for key in ["certs/ca.key", "certs/node.key", "certs/admin.key"] {
        assert_eq!(
            fs::metadata(home.path().join(key)).unwrap().permissions().mode() & 0o777,
            0o600
        );
    }
    run("cert ca").assert_fails(1, &["exists already"]);
    run("cert node admin localhost --renew").assert_fails(1, &["choose another name"]);
    for line in ["cert client quorate-node", "cert client ../up", "cert node n localhost:1"] {
        assert!(run(line).with_code(1).stderr.contains("invalid value"));
    }
    run("cert node named localhost").with_code(0);
    run("cert ca --dir certs/other").with_code(0);
    assert!(run("cert list -o plain").stdout.contains("named.crt\tquorate-node\tlocalhost\t"));
    for role in ["store --placement=127.0.0.1:0", "placement"] {
        let start = format!("{role} --listen=127.0.0.1:0 --status-address= --data=never");
        run(&format!("{start} --tls-ca=certs/ca.crt")).assert_fails(1, &["set all three"]);
        for (ca, cert, key, why) in [
            ("ca", "named.crt", "named.key", "lacks the host of the advertised address 127.0.0.1"),
            ("ca", "admin.crt", "admin.key", "not a node's certificate"),
            ("ca", "node.crt", "admin.key", "is not the key of"),
            ("ca", "node.key", "node.crt", "holds no certificate"),
            ("other/ca", "node.crt", "node.key", "tls.ca does not hold"),
        ] {
            let files =
                format!("--tls-ca=certs/{ca}.crt --tls-cert=certs/{cert} --tls-key=certs/{key}");
            run(&format!("{start} {files}")).assert_fails(1, &[why]);
        }
    }
    assert!(!home.path().join("never").exists());
}

#[test]
fn a_local_cluster_changes_its_authority_without_a_restart() {
    let up = UpCluster::new();
    let ports = format!("--placement-port={} --store-port={}", free_ports(1), free_ports(2));
    up.up(&words(&format!("--tls --placements=1 --stores=1 {ports}"))).with_code(0);
    let certs = up.home().join("certs");
    std::os::unix::fs::symlink(up.data.join("certs"), &certs).unwrap();
    let run = |line: &str| quorate(up.home(), line);
    let (addresses, pages) = (up.manifest_values("address"), up.manifest_values("status_address"));

    // A stalled handshake blocks no other connection.
    let mut stalled = TcpStream::connect(&addresses[0]).unwrap();
    stalled.write_all(&[0x16]).unwrap();
    run("kv put hello world").with_code(0);
    run("config set s1 snapshot.sending=3").with_code(0);
    await_text("TLS mode require", || run("status").stdout);
    let get = |more: &str| run(&format!("kv get hello --placement={} {more}", addresses[0]));
    get("").assert_fails(1, &["requires TLS"]);
    get("--tls-ca=certs/ca.crt").assert_fails(1, &["requires a client certificate"]);

    await_text("\"tls\"", || https(&dialer(&certs, "admin"), &pages[0], "/console/api/overview"));

    let (old_dialer, node_cert) =
        (dialer(&certs, "admin"), fs::read(certs.join("node.crt")).unwrap());
    fs::write(certs.join("node.crt"), &node_cert[..100]).unwrap();
    await_text("s1 keeps its old certificates", || run("status").stdout);
    for event in [
        "certificate-reload-failed\ts1",
        "certificate-reload-failed\tplacement-1",
        "by \"admin\" at 127.0.0.1",
    ] {
        await_text(event, || run("events").stdout);
    }
    for page in &pages {
        await_text("\nquorate_tls_reload_failing 1\n", || https(&old_dialer, page, "/metrics"));
    }
    run("kv get hello").with_code(0);
    fs::write(certs.join("node.crt"), node_cert).unwrap();

    for file in ["ca.crt", "admin.crt"] {
        fs::copy(certs.join(file), up.home().join(file)).unwrap();
    }
    run("cert ca --rotate").with_code(0);
    run("cert node node --renew --days=10").with_code(0);
    for address in addresses.iter().chain(&pages) {
        await_text("UnknownIssuer", || https(&old_dialer, address, "/ready"));
    }
    get("--tls-ca=ca.crt").assert_fails(1, &["unknown authority"]);
    await_text("expires in 9 days: renew it", || run("status").stdout);
    run("cert client admin --renew").with_code(0);
    let old_cert_flags = "--tls-ca=certs/ca.crt --tls-cert=admin.crt --tls-key=certs/admin.key";
    get(old_cert_flags).with_code(0);
    run("cert ca --retire").with_code(0);
    await_text("UnknownCA", || get(old_cert_flags).stderr);

    // Moving the replicas also sends snapshots over TLS.
    run("store add").with_code(0);
    run("store remove s1 --watch").with_code(0);
    assert_eq!(run("kv get hello").with_code(0).stdout.trim(), "world");
    stalled.set_read_timeout(Some(TIMEOUT)).unwrap();
    assert_eq!(stalled.read(&mut [0]).unwrap(), 0, "the stalled connection is eventually closed");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tls_is_switched_on_under_load() {
    let mut cluster = Cluster::start(ClusterShape::default()).await;
    make_certificates(cluster.home());
    let (certs, members) = (cluster.home().join("certs"), cluster.placement_addresses());
    let (admin, plain) = (dialer(&certs, "admin"), cluster.client().await);
    let early =
        PlacementClient::connect_with(admin.clone(), 0, &members, PlacementOptions::default());
    let early = early.await.err().unwrap().to_string();
    assert!(early.contains("connect refused") && early.contains("does not speak TLS"), "{early}");
    cluster.quorate(&words("role grant admin=admin")).assert_fails(1, &["switch TLS on first"]);

    // The client uses plaintext in the first iteration and TLS in the second. Both use the same
    // keys, so each starts by deleting them.
    let mut client = plain.clone();
    for modes in [&["allow", "prefer"][..], &["require"]] {
        client.delete_all().await.unwrap();
        let load = TestLoad::start(std::slice::from_ref(&client), LoadOptions::default());
        for mode in modes {
            for node in cluster.placements.iter_mut().chain(&mut cluster.stores) {
                use_certificates(node, &certs);
                node.replace_flag(&format!("--tls-mode={mode}"));
                node.terminate();
                assert!(node.wait_for_exit(TIMEOUT).success());
                node.start();
                await_text("200 OK", || https(&admin, &node.status_address, "/ready?local=1"));
                load.wait_for_progress(&all_prefixes(), 1, TIMEOUT).await;
            }
        }
        load.stop().await.check(10);
        client = connect(admin.clone(), &members).await;
    }
    eventually("all require TLS", TIMEOUT, || async {
        let all = client.placement().status().await.map_err(|error| error.to_string())?.transports;
        let required = all.iter().filter(|it| it.tls_mode == "require").count();
        if required == 6 { Ok(()) } else { Err(format!("{all:?}")) }
    })
    .await;
    assert!(plain.with_deadline(Duration::from_millis(500)).get("a").await.is_err());
    assert_eq!(cluster.stores[0].page("/metrics").unwrap().status, 403);
}
