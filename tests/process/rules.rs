//! Placement rules for every kind of key. A rule for one voter shows which keys it governs.

use quorate_etcd::pb::{PutRequest, RangeRequest, kv_client::KvClient};
use quorate_proto::memcomparable::encode;
use quorate_proto::{KeyRange, key};
use quorate_test_support::{UpCluster, free_ports, until};
use serde_json::Value;

use crate::RECOVERY_TIMEOUT;
use crate::etcd::channel_to;

pub(crate) fn json(up: &UpCluster, arguments: &[&str]) -> Value {
    serde_json::from_str(&up.run(&[arguments, &["-o", "json"]].concat()).with_code(0).stdout)
        .unwrap()
}

/// Waits until the region that holds each of these bounds has that many replicas.
#[track_caller]
pub(crate) fn await_replicas(up: &UpCluster, wanted: &[(Vec<u8>, usize)]) {
    until("the keys have their replicas", RECOVERY_TIMEOUT, || {
        let regions = json(up, &["region", "list"]);
        let bound = |text: &Value| key::parse(text.as_str().unwrap_or_default()).unwrap();
        let replicas = |at: &[u8]| {
            let mut regions = regions.as_array().unwrap().iter();
            let region = regions
                .find(|it| KeyRange::new(bound(&it["start"]), bound(&it["end"])).contains(at));
            Some(region?["replicas"].as_array()?.len())
        };
        match wanted.iter().find(|(at, count)| replicas(at) != Some(*count)) {
            Some((at, count)) => Err(format!("{} needs {count}: {regions}", key::display(at))),
            None => Ok(()),
        }
    });
}

#[tokio::test]
async fn rules_hold_for_long_keys_of_every_kind_across_a_restart() {
    let up = UpCluster::new();
    up.first_up(1, 3).with_code(0);
    let port = free_ports(0);
    up.up(&["--etcd", &format!("--etcd-port={port}")]).with_code(0);
    let stdout_of = |line: &str| up.run(&Vec::from_iter(line.split(' '))).with_code(0).stdout;
    stdout_of("keyspace create shop");
    stdout_of("kv put customers/eu/1 raw");
    stdout_of("kv put --txn customers/eu/1 txn");
    let mut etcd = KvClient::new(channel_to(&format!("127.0.0.1:{port}")));
    let (key, value) = ("/registry/secrets/a".into(), "etcd".into());
    etcd.put(PutRequest { key, value, ..PutRequest::default() }).await.unwrap();

    let set = |rules: &str| up.run(&["settings", "set", &format!("placement.rules={rules}")]);
    let rules = r#"1 voter from "customers/eu/" to "customers/eu0";
        1 voter for etcd from "/registry/secrets/" to "/registry/secrets0";
        1 voter for keyspace "shop""#;
    assert_eq!(set(rules).with_code(0).stderr, "");
    let wanted = [
        (b"customers/eu/1".to_vec(), 1),
        (b"customers/us/1".to_vec(), 3),
        (encode(b"customers/eu/1"), 1),
        (encode(b"customers/de/1"), 3),
        (encode(b"customers/us/1"), 3),
        (encode(b"__etcd/k//registry/secrets/a"), 1),
        (encode(b"__etcd/k//registry/services/a"), 3),
        (encode(b"r\0\0\x01a"), 1),
        (encode(b"x\0\0\x01a"), 1),
        (encode(b"x\0\0\x02a"), 3),
    ];
    await_replicas(&up, &wanted);
    let read = RangeRequest { key: "/registry/secrets/a".into(), ..RangeRequest::default() };
    assert_eq!(&etcd.range(read).await.unwrap().into_inner().kvs[0].value[..], b"etcd");
    up.run(&["keyspace", "remove", "shop", "--yes"]).assert_fails(1, &["`placement.rules`"]);
    set(&format!("{rules}; 1 voter for keyspace shoe"))
        .assert_fails(1, &["there is no keyspace \"shoe\""]);

    up.down().with_code(0);
    up.up(&[]).with_code(0);
    assert_eq!(json(&up, &["status", "--wait-settled=60"])["rule_warnings"], Value::Array(vec![]));
    await_replicas(&up, &wanted);
    assert_eq!(stdout_of("kv get customers/eu/1"), "raw\n");
    assert_eq!(stdout_of("kv get --txn customers/eu/1"), "txn\n");

    // No region can start at the encoding of this key.
    let long = "k".repeat(8_000);
    set(&format!("{rules}; 3 voters from \"{long}/\" to \"{long}0\""))
        .assert_fails(1, &["`for raw`"]);

    // Without a terminal, a change that gives something up needs --yes.
    let cache = r#"1 voter from "cache/" to "cache0""#;
    set(cache).assert_fails(1, &["drops 3 placement rules", "customers/eu/", "--yes"]);
    up.run(&["settings", "set", "replicas=1"]).assert_fails(1, &["loses data", "--yes"]);
    let listed = stdout_of("settings list -o plain");
    assert!(listed.contains("customers/eu/") && listed.contains("replicas\t3\t"), "{listed}");
    up.run(&["settings", "set", "--yes", &format!("placement.rules={cache}")]).with_code(0);
    stdout_of("settings reset placement.rules");
}

/// The first number of an epoch counts a region's changes of membership, and both parts of a split
/// inherit it. So it reveals even a brief change, which polling would miss.
#[test]
fn a_rule_changes_no_replicas_of_the_keys_that_share_its_last_region() {
    let up = UpCluster::new();
    up.first_up(1, 3).with_code(0);
    let cache = "application/cache/";
    for kind in [&[][..], &["--txn"]] {
        up.run(&[&["region", "split"], kind, &[&format!("{cache}5")]].concat()).with_code(0);
    }
    json(&up, &["status", "--wait-settled=60"]);
    let ledger_changes = || {
        [&[][..], &["--txn"]].map(|kind| {
            let show = [&["region", "show", "--key", "application/ledger/"], kind].concat();
            let region = json(&up, &show);
            region["epoch"].as_str().unwrap().split('.').next().unwrap().to_owned()
        })
    };
    let before = ledger_changes();

    let rule = format!(r#"placement.rules=1 voter from "{cache}" to "application/cache0""#);
    up.run(&["settings", "set", &rule]).with_code(0);
    let cached = format!("{cache}9").into_bytes();
    await_replicas(&up, &[(encode(&cached), 1), (cached, 1)]);
    json(&up, &["status", "--wait-settled=60"]);
    assert_eq!(ledger_changes(), before);
}
