//! The procedures of `docs/security.md` on a local cluster.

use std::path::PathBuf;

use super::*;

#[test]
fn an_authority_is_not_retired_while_its_certificates_are_in_use() {
    let home = tempfile::tempdir().unwrap();
    let run = |line: &str| quorate(home.path(), line);
    let read = |file: &str| fs::read(home.path().join("certs").join(file)).unwrap();
    make_certificates(home.path());
    run("cert ca --rotate").with_code(0);
    let both = read("ca.crt");
    run("cert ca --retire").assert_fails(1, &["admin.crt", "node.crt", "--renew"]);
    run("cert node node --renew").with_code(0);
    let refusal = run("cert ca --retire").with_code(1).stderr;
    assert!(refusal.contains("admin.crt") && !refusal.contains("node.crt"), "{refusal}");
    assert_eq!(read("ca.crt"), both);
    run("cert ca --retire --force").with_code(0);
    assert_ne!(read("ca.crt"), both);
    run("cert ca --retire").with_code(0);
    assert_eq!(read("ca.crt.before-retire"), both);
}

#[test]
fn a_certificate_gets_its_full_validity_from_a_longer_lived_authority() {
    let home = tempfile::tempdir().unwrap();
    let run = |line: &str| quorate(home.path(), line).with_code(0);
    run("cert ca");
    let cut_short = run("cert client long --days=9999").stderr;
    assert!(cut_short.contains("authority expires first"), "{cut_short}");
    run("cert ca --rotate --days=10000");
    let renewed = run("cert client long --renew --days=9999").stderr;
    assert!(!renewed.contains("authority expires first"), "{renewed}");
}

#[test]
fn rolling_restarts_switch_tls_on_and_off() {
    let up = UpCluster::new();
    up.first_up(1, 3).with_code(0);
    make_certificates(up.home());
    let configure = |mode: &str| {
        let files = "ca = 'certs/ca.crt'\ncert = 'certs/node.crt'\nkey = 'certs/node.key'";
        let text = format!("[tls]\n{files}\nmode = '{mode}'\n");
        fs::write(up.home().join("tls.toml"), if mode == "off" { "" } else { &text }).unwrap();
        up.up(&words("--store-config tls.toml --placement-config tls.toml")).with_code(0);
    };
    // A TLS setting that running processes have not loaded yet must not lock the CLI out.
    configure("require");
    for mode in ["allow", "prefer", "require", "prefer", "allow", "off"] {
        configure(mode);
        up.run(&["rolling-restart"]).with_code(0);
        if mode == "require" {
            fs::write(up.home().join("plain.toml"), "").unwrap();
            up.up(&words("--store-config plain.toml")).assert_fails(1, &["the cluster has TLS"]);
            up.run(&["status"]).assert_fails(1, &["requires TLS"]);
        }
    }
    up.run(&["kv", "put", "a", "1"]).with_code(0);
}

#[test]
fn a_reader_takes_a_backup_that_only_its_owner_can_read() {
    let up = UpCluster::new();
    let ports = format!("--placement-port={} --store-port={}", free_ports(1), free_ports(2));
    up.up(&words(&format!("--tls --placements=1 --stores=1 {ports}"))).with_code(0);
    std::os::unix::fs::symlink(up.data.join("certs"), up.home().join("certs")).unwrap();
    let run = |line: &str| quorate(up.home(), line);
    let as_holder = |name: &str, line: &str| {
        run(&format!("{line} --tls-cert=certs/{name}.crt --tls-key=certs/{name}.key"))
    };
    for line in ["cert client all", "cert client some", "kv put a 1"] {
        run(line).with_code(0);
    }
    run("role grant admin=admin all=read some=read:a").with_code(0);
    as_holder("some", "backup create repo")
        .assert_fails(1, &["lacks the role read on all keys, which a backup needs"]);
    let created = as_holder("all", "backup create repo -o json").with_code(0);
    assert!(
        created.stdout.contains("\"keys\":1,") && !created.stderr.contains("cleanup"),
        "{created:?}"
    );
    as_holder("all", "backup restore repo latest --into-prefix b")
        .assert_fails(1, &["lacks the role"]);
    run("backup verify repo").with_code(0);

    let mut paths: Vec<PathBuf> = vec![up.home().join("repo")];
    while let Some(path) = paths.pop() {
        assert_eq!(path.metadata().unwrap().permissions().mode() & 0o077, 0, "{path:?}");
        paths.extend(path.read_dir().into_iter().flatten().map(|entry| entry.unwrap().path()));
    }
}
