//! Imports a file with some malformed lines while regions split.

use std::fmt::Write as _;

use quorate_test_support::{Cluster, ClusterShape, eventually};

const RECORDS: usize = 20_000;

/// Returns shuffled records with values of 40 to 240 bytes, and a file of them with four bad lines.
fn lines() -> (Vec<(String, String)>, String) {
    let (mut records, mut file) = (Vec::new(), String::new());
    for number in 0..RECORDS {
        // 7919 is coprime to the count, so this is a permutation.
        let key = format!("record/{:05}", number * 7919 % RECORDS);
        let value = format!("{number}:{}", "v".repeat(40 + number % 200));
        writeln!(file, "{key}\t{value}").unwrap();
        records.push((key, value));
        match number {
            10 => file.push_str("this line has no tab\n"),
            5_000 => file.push_str("\tno key\n"),
            10_000 => file.push_str("bad\\escape\tvalue\n"),
            15_000 => writeln!(file, "{}\ttoo long a key", "k".repeat(9_000)).unwrap(),
            _ => {}
        }
    }
    (records, file)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn import_succeeds_while_regions_split() {
    let shape = ClusterShape::default()
        .store_flag("--split-region-bytes=400000")
        .store_flag("--split-check-interval-ms=100")
        // The key count triggers these splits, since sizes are only estimated from memtables and
        // SSTs.
        .store_flag("--split-region-keys=2000");
    let mut cluster = Cluster::start(shape).await;
    let (mut records, file) = lines();
    let path = cluster.home().join("records.tsv");
    std::fs::write(&path, file).unwrap();
    let path = path.to_str().unwrap().to_owned();

    let strict = cluster.quorate(&["kv", "import", &path, "--strict"]);
    strict.assert_fails(1, &["line 12", "no TAB", "omit --strict"]);

    let import = cluster.quorate(&["kv", "import", &path, "--verify", "-o", "json"]).with_code(2);
    let summary: serde_json::Value = serde_json::from_str(&import.stdout).unwrap();
    assert_eq!(summary["records"], RECORDS);
    assert_eq!(summary["bad_lines"], 4);
    assert_eq!(summary["verified"], RECORDS);
    for fragment in ["line 12: no TAB", "line 5003: an empty key", "line 10004: key:"] {
        assert!(import.stderr.contains(fragment), "{fragment:?} is not in {}", import.stderr);
    }
    println!("{}", import.stdout.trim());

    // Scan all records back, across all regions.
    let client = cluster.client().await;
    let mut found = Vec::new();
    let mut start = bytes::Bytes::from_static(b"record/");
    loop {
        let page = client.scan(start.clone(), "record0", 1_000).await.unwrap();
        let Some((last, _)) = page.last() else { break };
        start = [last.as_ref(), &[0]].concat().into();
        found.extend(page);
    }
    records.sort();
    assert_eq!(found.len(), records.len());
    for ((key, value), (wanted_key, wanted_value)) in found.iter().zip(&records) {
        assert_eq!(
            (key.as_ref(), value.as_ref()),
            (wanted_key.as_bytes(), wanted_value.as_bytes())
        );
    }
    // The import may end before the last splits.
    eventually("at least 8 regions", crate::RECOVERY_TIMEOUT, || async {
        let regions = cluster.try_covering_regions().await?.len();
        (regions >= 8).then_some(()).ok_or(format!("{regions} regions"))
    })
    .await;
    cluster.wait_healthy().await;
}
