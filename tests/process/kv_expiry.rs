//! Expiry times in exports and imports, and checksums that notice swapped values.

use std::fs;

use quorate_client::bulk::BulkRecord;
use quorate_client::{Client, KeyRange, Ttl};
use quorate_test_support::{Cluster, ClusterShape};
use serde_json::json;

use crate::conditions::metric;
use crate::interactive::sh;
use crate::kv::{kv, kv_json};

const FUTURE: &str = "2100-01-01T00:00:00.250Z";
const FUTURE_MS: u64 = 4_102_444_800_250;
const PAST: &str = "2020-01-01T00:00:00Z";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn copies_keep_expiry_times_and_checksums_notice_swaps() {
    let cluster = Cluster::start(ClusterShape::small()).await;
    sh(&cluster, "$Q region split s/0300 account/2").with_code(0);
    let client = cluster.client().await;
    swapped_values_change_the_checksum(&cluster);
    every_format_keeps_late_expiry_times(&cluster, &client).await;
    an_export_without_expiry_times_is_not_continued(&cluster);
    an_import_never_extends_a_life(&cluster, &client).await;
    transactional_keys_refuse_an_expiry(&cluster);
}

fn write(cluster: &Cluster, name: &str, text: &str) {
    fs::write(cluster.home().join(name), text).unwrap();
}

async fn records(client: &Client, prefix: &str) -> Vec<BulkRecord> {
    client.scan_records(KeyRange::with_prefix(prefix.as_bytes()), usize::MAX).await.unwrap()
}

fn swapped_values_change_the_checksum(cluster: &Cluster) {
    let scans = || {
        metric(&cluster.stores[0], r#"quorate_store_requests_total{kind="raw_scan",outcome="ok"}"#)
    };
    let sums =
        ["account/1\t100\naccount/2\t900\n", "account/1\t900\naccount/2\t100\n"].map(|text| {
            write(cluster, "accounts.tsv", text);
            kv(cluster, "import accounts.tsv", 0);
            kv(cluster, "import accounts.tsv --txn", 0);
            let scans_before = scans();
            let sum = kv(cluster, "checksum --prefix account/ --raw-keys", 0);
            assert_eq!(scans(), scans_before, "the stores compute it");
            assert_eq!(kv(cluster, "checksum --prefix account/ --txn", 0), sum);
            kv_json(cluster, "checksum --prefix account/ --raw-keys", 0)
        });
    for field in ["hash", "crc64"] {
        assert_ne!(sums[0][field], sums[1][field], "{field}");
    }
}

/// Starts an export that the kernel kills at a file size limit, after its first checkpoint.
fn interrupt_export(cluster: &Cluster, file: &str) {
    sh(cluster, &format!("ulimit -c 0; ulimit -f 4; exec $Q kv export {file} --prefix s/"))
        .with_code(-1);
}

async fn every_format_keeps_late_expiry_times(cluster: &Cluster, client: &Client) {
    let record = |at: u64| BulkRecord {
        key: format!("s/{at:04}").into(),
        value: vec![at.to_le_bytes()[0]; 8].into(),
        expires_ms: (at >= 280 && at.is_multiple_of(2)).then_some(FUTURE_MS + at),
    };
    let all: Vec<_> = (0..600).map(record).collect();
    client.load_raw(all.clone()).await.unwrap();
    let mut imports = vec!["- < piped.csv".to_owned()];
    kv(cluster, "export --prefix s/ --format csv > piped.csv", 0);
    for file in ["s.tsv", "s.csv", "s.jsonl", "s.csv.gz"] {
        interrupt_export(cluster, file);
        let resumed = sh(cluster, &format!("$Q kv export {file} --prefix s/ --resume"));
        assert!(resumed.with_code(0).stderr.contains("resuming after"));
        imports.push(format!("{file} --verify"));
    }
    let regions = "$Q region list --prefix s/ | cut -f1";
    let store = cluster.store_ids()[0];
    let export = format!("for r in $({regions}); do $Q region export $r --from {store}; done");
    sh(cluster, &format!("{export} | grep ^s/ | cmp - s.tsv")).with_code(0);
    for import in imports {
        client.delete_range("s/", "s0").await.unwrap();
        kv(cluster, &format!("import {import}"), 0);
        assert_eq!(records(client, "s/").await, all, "{import}");
    }
}

fn an_export_without_expiry_times_is_not_continued(cluster: &Cluster) {
    interrupt_export(cluster, "old.tsv");
    let checkpoints = "${XDG_STATE_HOME:-$HOME/.local/state}/quorate/checkpoints";
    sh(cluster, &format!(r#"sed -i 's/,"has_expiries":true//' {checkpoints}/export-*"#))
        .with_code(0);
    let resumed = sh(cluster, "$Q kv export old.tsv --prefix s/ --resume && cmp old.tsv s.tsv");
    assert!(resumed.with_code(0).stderr.contains("starting at the beginning"));
}

async fn an_import_never_extends_a_life(cluster: &Cluster, client: &Client) {
    kv(cluster, "put t/renewed new", 0);
    let lines = [
        format!("t/expired\t1\t\\expires={PAST}\n"),
        format!("t/later\t1\t\\expires={FUTURE}\n"),
        "t/permanent\t1\n".to_owned(),
        format!("t/renewed\told\t\\expires={PAST}\n"),
    ];
    write(cluster, "t.tsv", &lines.concat());
    let shown = kv(cluster, "import t.tsv --dry-run", 0);
    assert!(shown.contains(&lines[1..3].concat()), "{shown}");
    assert_eq!(kv_json(cluster, "import t.tsv --dry-run", 0)["first"][1]["expires"], FUTURE);

    let report = kv_json(cluster, "import t.tsv --verify", 0);
    assert_eq!([&report["records"], &report["expired"], &report["verified"]], [&json!(2); 3]);
    assert_eq!(kv(cluster, "export --prefix t/", 0), lines[1..3].concat() + "t/renewed\tnew\n");

    write(cluster, "twice.tsv", &format!("t/expired\tpermanent\n{}", lines[0]));
    kv(cluster, "import twice.tsv --verify", 0);
    assert_eq!(client.get("t/expired").await.unwrap(), None, "the last line wins");

    // The earlier of the two times applies.
    kv(cluster, "import t.tsv --ttl 1h --verify", 0);
    for key in ["t/later", "t/permanent"] {
        let ttl = client.ttl(key).await.unwrap();
        assert!(matches!(ttl, Some(Ttl::Left(left)) if left.as_secs() <= 3_600), "{ttl:?}");
    }
    kv(cluster, "import t.tsv --ttl 36500d", 0);
    let found = records(client, "t/").await;
    assert_eq!(found[0].expires_ms, Some(FUTURE_MS));
    assert!(found[1].expires_ms > Some(FUTURE_MS));
}

fn transactional_keys_refuse_an_expiry(cluster: &Cluster) {
    for flag in ["--dry-run", "--verify"] {
        let import = sh(cluster, &format!("$Q kv import t.tsv --txn {flag}"));
        import.assert_fails(2, &["line 2", "cannot expire"]);
    }
    assert_eq!(kv(cluster, "export --txn --prefix t/", 0), "t/permanent\t1\n");
}
