//! Tests of what a data directory keeps between starts.

use std::fs;

use quorate_store::StoreConfig;

use super::*;
use crate::settings::NodeConfig;
use crate::settings::node::{EXTRA_FILE, saved_text};

fn layers<S: Settings>(dir: &Path, flags: &str) -> Layers {
    let flags = flags.split_whitespace().filter_map(|flag| flag.split_once('='));
    let mut given = Layers::default();
    given.flags.extend(flags.map(|(key, text)| (key.to_owned(), text.to_owned())));
    given.flags.insert("data".to_owned(), dir.display().to_string());
    Layers { saved: given.clone().apply::<S>().unwrap().node.saved().unwrap(), ..given }
}

fn start_store(dir: &Path, flags: &str) -> Result<Protection, String> {
    let layered = layers::<StoreConfig>(dir, flags).apply::<StoreConfig>().unwrap();
    let protection = Protection::check(&layered)?;
    fs::create_dir_all(dir).unwrap();
    protection.record(dir).map(|()| protection)
}

fn start_node(dir: &Path, flags: &str) -> Result<Protection, String> {
    let layers = layers::<NodeConfig>(dir, flags);
    let protection = Protection::check(&layers.clone().apply::<NodeConfig>().unwrap())?;
    fs::create_dir_all(dir.join("store")).unwrap();
    protection.record(dir)?;
    let saved = saved_text(layers).unwrap();
    fs::write(dir.join(SAVED_FILE), saved.main).unwrap();
    fs::write(dir.join(EXTRA_FILE), saved.extra).unwrap();
    Ok(protection)
}

fn assert_keeps_tls(started: Result<Protection, String>) {
    assert!(started.unwrap_err().contains("last ran with TLS"));
}

#[test]
fn protections_last_until_they_are_turned_off_by_name() {
    for start in [start_store, start_node] {
        let dir = tempfile::tempdir().unwrap();
        let start = |flags: &str| start(dir.path(), &format!("advertise=127.0.0.1:10 {flags}"));
        start("tls.ca=ca.crt require_encryption=true").unwrap();
        for flags in ["", "insecure=true", "tls.ca=", "tls.mode=require"] {
            assert_keeps_tls(start(flags));
        }
        assert!(start("tls.ca=ca.crt").unwrap().requires_encryption);
        assert!(start("tls.mode=allow").unwrap().requires_encryption);
        start("require_encryption=false").unwrap();
        assert!(!start("").unwrap().requires_encryption);
    }
}

#[test]
fn the_saved_settings_of_an_earlier_release_count_also_for_a_part() {
    let dir = tempfile::tempdir().unwrap();
    let (dir, store) = (dir.path(), &dir.path().join("store"));
    fs::create_dir(store).unwrap();
    let saved = "advertise = \"db1\"\nrequire_encryption = true\ntls.dir = \"/certs\"\n";
    fs::write(dir.join(SAVED_FILE), saved).unwrap();
    assert_keeps_tls(start_node(dir, "advertise=db1 insecure=true"));
    assert_keeps_tls(start_store(store, ""));
    assert!(start_node(dir, "advertise=db1 tls.dir=other").unwrap().requires_encryption);

    fs::write(dir.join(SAVED_FILE), "damaged").unwrap();
    assert_keeps_tls(start_node(dir, "advertise=127.0.0.1"));
}

#[test]
fn a_store_that_becomes_a_node_keeps_tls() {
    let dir = tempfile::tempdir().unwrap();
    start_store(&dir.path().join("store"), "tls.ca=ca.crt").unwrap();
    assert_keeps_tls(start_node(dir.path(), ""));
    start_node(dir.path(), "tls.mode=allow").unwrap();
    start_node(dir.path(), "advertise=127.0.0.1").unwrap();
}

#[test]
fn insecure_is_kept_with_the_saved_settings_but_not_in_their_file() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    for flags in ["advertise=db1", "status_address=0.0.0.0", "etcd.listen=[::] memory_mib=1024"] {
        assert!(start_node(dir, flags).unwrap_err().contains("--insecure"), "{flags}");
    }
    start_node(dir, "advertise=db1 insecure=true http_hosts=proxy").unwrap();
    let saved = fs::read_to_string(dir.join(SAVED_FILE)).unwrap();
    assert!(saved.ends_with("given.\nadvertise = \"db1\"\n"), "0.1.8 rejects this: {saved}");
    assert!(start_node(dir, "").unwrap().is_insecure);
    assert!(start_node(dir, "advertise=db1").is_err());
    assert!(start_node(dir, "insecure=false").is_err());
}

#[test]
fn turning_tls_off_does_not_weaken_a_later_start_with_certificates() {
    let dir = tempfile::tempdir().unwrap();
    start_node(dir.path(), "advertise=db1 tls.mode=allow").unwrap();
    start_node(dir.path(), "").unwrap();
    assert!(start_node(dir.path(), "tls.dir=certs").unwrap().requires_tls);
}

#[test]
fn a_new_file_must_name_what_it_turns_off() {
    let dir = tempfile::tempdir().unwrap();
    let old = dir.path().join("store.toml");
    fs::write(&old, "require_encryption = true\ntls.ca = 'ca.crt'\n").unwrap();
    let check = |flags, has_tls_flags| {
        let new = layers::<StoreConfig>(dir.path(), flags).apply::<StoreConfig>().unwrap();
        check_replacement(&old, &new, has_tls_flags)
    };
    assert!(check("require_encryption=true", false).unwrap_err().contains("has TLS"));
    assert!(check("tls.ca=ca.crt", false).unwrap_err().contains("has require_encryption"));
    assert_eq!(check("require_encryption=true", true), Ok(()));
    assert_eq!(check("require_encryption=false tls.mode=prefer", false), Ok(()));
}
