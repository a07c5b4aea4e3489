//! Tests of a node's settings and addresses.

use super::*;

fn layers(flags: &str) -> Layers {
    let flags = flags.split_whitespace().filter_map(|flag| flag.split_once('='));
    let flags = flags.map(|(key, text)| (key.to_owned(), text.to_owned())).collect();
    Layers { flags, ..Layers::default() }
}

fn config(flags: &str) -> NodeConfig {
    layers(flags).apply().unwrap().node
}

#[test]
fn every_setting_has_one_description() {
    let keys = flatten(&to_table(NodeConfig::default()).unwrap());
    let mut keys: Vec<&str> = keys.iter().map(|(key, _)| key.as_str()).collect();
    let mut described: Vec<&str> = NodeConfig::help().map(|(key, _)| *key).collect();
    keys.sort_unstable();
    described.sort_unstable();
    assert_eq!(keys, described);
}

#[test]
fn all_addresses_follow_from_the_advertised_one() {
    // The store's advertised, listen and status addresses, and the console.
    for (flags, expected) in [
        ("", "127.0.0.1:2381 127.0.0.1:2381 127.0.0.1:2382 127.0.0.1:2380"),
        ("listen=127.0.0.2:10", "127.0.0.2:12 127.0.0.2:12 127.0.0.2:13 127.0.0.2:11"),
        ("advertise=[::1]", "[::1]:2381 [::1]:2381 [::1]:2382 [::1]:2380"),
        ("advertise=localhost:10", "localhost:12 localhost:12 localhost:13 localhost:11"),
        ("advertise=10.0.0.1:10", "10.0.0.1:12 10.0.0.1:12 127.0.0.1:13 127.0.0.1:11"),
        ("advertise=a:10 tls.dir=certs", "a:12 0.0.0.0:12 0.0.0.0:13 a:11"),
        ("advertise=a:10 listen=[::]:20 status_address=b", "a:12 [::]:22 b:23 b:21"),
    ] {
        let NodeAddresses { store, console, .. } = config(flags).addresses().unwrap();
        assert_eq!([store.advertise, store.listen, store.status, console].join(" "), expected);
    }
    assert_eq!(config("advertise=a join=a,b,a:7").addresses().unwrap().join, ["b:2379", "a:7"]);
}

#[test]
fn unusable_addresses_are_rejected() {
    for (flags, reason) in [
        ("listen=0.0.0.0", "wildcard"),
        ("advertise=a:0", "four consecutive ports"),
        ("advertise=a:65533", "four consecutive ports"),
        ("status_address=a:65535", "four consecutive ports"),
        ("advertise=2379", "host is missing"),
        ("advertise=::1", "brackets"),
        ("advertise=fd09::5", "[ADDRESS]:PORT, here [fd09::5] for the default port"),
        ("join=fd09::5:3000", "here [fd09::5]:3000, or [fd09::5:3000] for"),
        ("join=http://a", "scheme"),
        ("join=localhost:10,a", "to join a:2379, add --advertise"),
    ] {
        let error = config(flags).validate().unwrap_err();
        assert!(error.contains(reason), "{flags}: {error}");
    }
}

#[test]
fn the_store_leaves_memory_for_a_placement_member() {
    let store = layers("memory_mib=896").apply::<StoreConfig>().unwrap().node;
    assert_eq!(config("memory_mib=1024").base.engine, store.engine);
    let error = layers("memory_mib=383").apply::<NodeConfig>().unwrap_err();
    assert!(error.message.contains("use 384 to"), "{}", error.message);
}

#[test]
fn saved_settings_are_the_lowest_layer_and_have_absolute_paths() {
    let text = saved_text(layers("data=old advertise=a join=b labels=zone=x tls.dir=certs"));
    let saved = vec![(SAVED_FILE.into(), text.unwrap().main)];
    let restarted: NodeConfig = Layers { saved, ..layers("join=c") }.apply().unwrap().node;
    let tls_dir = std::path::absolute("certs").unwrap().display().to_string();
    assert_eq!(restarted, NodeConfig { tls_dir, ..config("advertise=a join=c labels=zone=x") });
}

#[test]
fn a_start_with_advertise_keeps_only_the_labels() {
    let dir = tempfile::tempdir().unwrap();
    let line = |flags: &str| format!("data={} advertise=a {flags}", dir.path().display());
    std::fs::write(dir.path().join(SAVED_FILE), "damaged").unwrap();
    for (flags, effective) in [
        ("join=b labels=zone=x,host=a", "join=b labels=zone=x,host=a"),
        ("", "labels=zone=x,host=a"),
        ("", "labels=zone=x,host=a"),
        ("labels=zone=y", "labels=zone=y"),
        ("labels=", ""),
        ("", ""),
    ] {
        let given = Layers { saved: config(&line(flags)).saved().unwrap(), ..layers(&line(flags)) };
        assert_eq!(given.clone().apply::<NodeConfig>().unwrap().node, config(&line(effective)));
        std::fs::write(dir.path().join(SAVED_FILE), saved_text(given).unwrap().main).unwrap();
    }
}

#[test]
fn an_etcd_gateway_takes_its_memory_and_its_host_from_the_node() {
    assert_eq!(config("advertise=a").etcd_gateway(), Ok(None));
    let node = config("advertise=a memory_mib=2048 etcd.listen=0.0.0.0");
    let gateway = node.etcd_gateway().unwrap().unwrap();
    assert_eq!((&*gateway.listen, &*gateway.advertise), ("0.0.0.0:22379", "a:22379"));
    assert_eq!(gateway.memory_mib, 512);
    assert_eq!(node.base.engine, config("memory_mib=1536").base.engine);
    let error = layers("memory_mib=500 etcd.listen=a").apply::<NodeConfig>().unwrap_err();
    assert!(error.message.contains("use at least 640"), "{}", error.message);
}

#[test]
fn the_limits_on_etcd_requests_must_fit_the_gateways_memory() {
    let node = |flags| config(&format!("advertise=a memory_mib=1024 etcd.listen=a {flags}"));
    let raised = node("etcd.max_request_bytes=10485760 etcd.max_txn_ops=5000");
    let limits = raised.etcd_gateway().unwrap().unwrap().request_limits();
    assert_eq!((limits.max_bytes, limits.max_txn_ops), (10 << 20, 5_000));
    assert_eq!(raised.validate(), Ok(()));
    for (flags, reason) in [
        ("etcd.max_txn_ops=0", "etcd.max_txn_ops is 0; set it to 1 or more"),
        ("etcd.max_request_bytes=99999999", "set it to 33554432 or less"),
        ("etcd.max_txn_ops=65536", "use at least 800"),
    ] {
        let error = node(flags).validate().unwrap_err();
        assert!(error.contains(reason), "{error}");
    }
}

#[test]
fn a_repeated_flag_overrides_a_value_and_extends_a_list() {
    use crate::settings::value::of_repeated_flag;
    assert_eq!(of_repeated_flag("status_address", &["0.0.0.0", "[::]"]), "[::]");
    assert_eq!(of_repeated_flag("join", &["a,b", "b", "c:1"]), "a,b,c:1");
    assert_eq!(of_repeated_flag("labels", &["zone=a,disk=ssd", "zone=b"]), "disk=ssd,zone=b");
}

#[test]
fn a_name_that_may_have_only_ipv6_is_served_on_both_families() {
    let listen = |flags| config(flags).resolved_addresses().unwrap().node.listen;
    assert_eq!(listen("advertise=node.invalid"), "[::]:2379");
    assert_eq!(listen("advertise=node.invalid listen=0.0.0.0"), "0.0.0.0:2379");
    assert_eq!(listen("advertise=127.0.0.2"), "127.0.0.2:2379");
}

#[test]
fn loopback_is_recognised_in_each_spelling() {
    let hosts = ["127.0.0.2", "localhost", "[::1]", "[::ffff:127.0.0.1]", "[::ffff:10.0.0.1]"];
    let found = hosts.map(|it| crate::settings::node_addresses::is_on_loopback(&format!("{it}:1")));
    assert_eq!(found, [true, true, true, true, false]);
}
