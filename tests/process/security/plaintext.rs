//! Plaintext stays on loopback unless it is asked for, and a directory keeps its protections.

use quorate_test_support::{ClusterPermit, FakeDns};

use super::*;

#[test]
fn no_server_listens_beyond_loopback_without_tls_unless_asked() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    // A server that is not refused fails to bind this address, which is reserved for examples.
    let open = "192.0.2.1:7000";
    for server in [
        format!("start --init --advertise={open}"),
        format!("start --init --status-address={open}"),
        format!("start --init --etcd-listen={open} --memory-mib=640"),
        format!("store --placement=127.0.0.1:1 --listen={open}"),
        format!("placement --listen={open}"),
        format!("placement --listen=127.0.0.1:0 --status-address={open}"),
        format!("etcd serve --placement=127.0.0.1:1 --listen={open}"),
    ] {
        quorate(home, &server).assert_fails(1, &[open, "--tls-", "--insecure"]);
        for request in ["--insecure", "--tls-mode=allow"] {
            let asked = quorate(home, &format!("{server} {request}")).with_code(1);
            assert!(!asked.stderr.contains("--insecure"), "{server} {request}: {asked:?}");
        }
    }
    assert!(!home.join("data").exists());
}

#[test]
fn a_gateway_refuses_the_name_that_debian_maps_to_loopback() {
    let home = tempfile::tempdir().unwrap();
    let dns = match FakeDns::new(home.path()) {
        Ok(dns) => dns,
        Err(error) => return crate::skip(format!("cannot fake DNS: {error}")),
    };
    dns.point("db1", "127.0.1.1");
    let mut node = crate::nodes::node(home.path(), "a", "--init --etcd-listen=db1");
    node.replace_flag("--memory-mib=640");
    dns.install(&mut node);
    node.start();
    node.assert_exits_with_error(TIMEOUT, &["etcd.listen db1:22379", "127.0.1.1"]);
}

#[test]
fn a_directory_keeps_tls_and_require_encryption_until_they_are_turned_off() {
    let (_permit, home) = (ClusterPermit::take(), tempfile::tempdir().unwrap());
    let (home, certs) = (home.path(), &home.path().join("certs"));
    make_certificates(home);
    fs::write(home.join("ENCRYPTED"), "").unwrap();
    let (admin, no_placement) = (dialer(certs, "node"), vec!["--placement=127.0.0.1:1".to_owned()]);
    for (role, mut server) in [
        ("node", crate::nodes::node(home, "a", "--init")),
        ("store", TestProcess::new(home, "store", 1, no_placement)),
        ("placement", TestProcess::new(home, "placement", 1, Vec::new())),
    ] {
        let show = format!("config show {role} --data={} -o plain", server.data.display());
        use_certificates(&mut server, certs);
        server.set_variable("QUORATE_REQUIRE_ENCRYPTION", "true");
        server.start();
        await_text("200 OK", || https(&admin, &server.status_address, "/live"));
        await_text("require_encryption\ttrue", || quorate(home, &show).stdout);
        server.kill();

        for flag in ["--tls-ca=", "--tls-cert=", "--tls-key=", "--insecure"] {
            server.replace_flag(flag);
        }
        server.start();
        server.assert_exits_with_error(TIMEOUT, &["last ran with TLS", "--tls-mode allow"]);

        server.replace_flag("--tls-mode=allow");
        server.replace_flag("--require-encryption=false");
        server.start();
        await_text("Ok(200)", || format!("{:?}", server.page("/live").map(|page| page.status)));
        await_text("require_encryption\tfalse", || quorate(home, &show).stdout);
        let shown = quorate(home, &show);
        assert!(!shown.stderr.contains("would refuse"), "{shown:?}");
    }
}
