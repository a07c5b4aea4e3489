//! Attempts the classic anomalies at both isolation levels, and checks the table in
//! `docs/transactions.md` against the results.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_client::{Client, Isolation, Transaction, TxnError};
use quorate_test_support::{Cluster, ClusterShape};

/// The result of a schedule that ran as written.
const RAN: &str = "";

/// A name, a schedule, and where it deviates under snapshot isolation and if serializable.
///
/// A schedule starts from `x=0` and `y=0`. Each step names a transaction, which begins at its first
/// step. `get` states the value that it expects, and `scan` its limit and the keys that it expects.
type Case = (&'static str, &'static str, [&'static str; 2]);

const ANOMALIES: [Case; 10] = [
    (
        "G0",
        "A put x 1, B put x 2, B put y 2, A put y 1, A commit, B commit",
        ["B conflicts on x"; 2],
    ),
    ("G1a", "A put x 1, A rollback, B get x 1", ["B reads 0"; 2]),
    ("G1b", "A put x 1, B get x 1, A put x 2, A commit", ["B reads 0"; 2]),
    ("G1c", "A put x 1, B put y 2, A get y 2, B get x 1, A commit, B commit", ["A reads 0"; 2]),
    (
        "P4",
        "A get x 0, B get x 0, A put x 1, B put x 1, A commit, B commit",
        ["B conflicts on x"; 2],
    ),
    ("G-single", "A get x 0, B put x 1, B put y 1, B commit, A get y 1", ["A reads 0"; 2]),
    ("PMP", "A scan 9 xy, B put z 1, B commit, A scan 9 xyz", ["A reads xy"; 2]),
    (
        "G2-item",
        "A get y 0, B get x 0, A put x 1, B put y 1, A commit, B commit",
        [RAN, "B conflicts on x"],
    ),
    (
        "G2",
        "A scan 9 xy, B scan 9 xy, A put v 1, B put w 1, A commit, B commit",
        [RAN, "B conflicts on v"],
    ),
    (
        "Read-only",
        "A get y 0, B put y 1, B commit, C get x 0, C get y 1, C commit, A put x 1, A commit",
        [RAN, "A conflicts on y"],
    ),
];

/// Cases that show exactly which changes conflict.
const READ_SETS: [Case; 8] = [
    (
        "absent key",
        "A get v -, B put v 1, B commit, A put x 1, A commit",
        [RAN, "A conflicts on v"],
    ),
    (
        "deleted row",
        "A scan 9 xy, B delete y, B commit, A put v 1, A commit",
        [RAN, "A conflicts on y"],
    ),
    ("last row", "A scan 1 x, B put x 1, B commit, A put v 1, A commit", [RAN, "A conflicts on x"]),
    ("beyond the limit", "A scan 1 x, B put xx 1, B commit, A put v 1, A commit", [RAN; 2]),
    ("own put ends the scan", "A put v 1, A scan 1 v, B put w 1, B commit, A commit", [RAN; 2]),
    (
        "own delete extends it",
        "A delete x, A scan 1 y, B put xx 1, B commit, A commit",
        [RAN, "A conflicts on xx"],
    ),
    ("shared read", "A get x 0, B get x 0, A put v 1, B put w 1, B commit, A commit", [RAN; 2]),
    ("no write", "A scan 9 xy, B put x 1, B commit, A commit", [RAN; 2]),
];

/// How the transactions of a schedule commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Shape {
    OneRegion,
    /// Each write is accompanied by one in another region.
    TwoRegions,
    /// Each transaction first locks a key of its own.
    Pessimistic,
}

/// Runs a schedule on the keys under `prefix`, and returns its first deviation.
async fn run(client: &Client, prefix: &str, shape: Shape, schedule: &str) -> String {
    let key = |name: &str| format!("{prefix}/{name}");
    let name_of = |key: &Bytes| key[prefix.len() + 1..].escape_ascii().to_string();
    let mut open: BTreeMap<&str, Transaction> = BTreeMap::new();
    for step in ["I put x 0", "I put y 0", "I commit"].into_iter().chain(schedule.split(", ")) {
        let words: Vec<&str> = step.split(' ').collect();
        let (who, action) = (words[0], &words[1..]);
        if !open.contains_key(who) {
            open.insert(who, client.begin().await.unwrap());
            if shape == Shape::Pessimistic {
                open[who].get_for_update(key(who)).await.unwrap();
            }
        }
        let txn = open[who].clone();
        if shape == Shape::TwoRegions && matches!(action[0], "put" | "delete") {
            txn.put(format!("~{}", key(who)), "").unwrap();
        }
        let mut read = None;
        match *action {
            ["put", name, value] => txn.put(key(name), value.to_owned()).unwrap(),
            ["delete", name] => txn.delete(key(name)).unwrap(),
            ["get", name, _] => {
                let value = txn.get(key(name)).await.unwrap().unwrap_or("-".into());
                read = Some(value.escape_ascii().to_string());
            }
            ["scan", limit, _] => {
                let pairs = txn.scan(key("a"), key("~"), limit.parse().unwrap()).await.unwrap();
                read = Some(pairs.iter().map(|(key, _)| name_of(key)).collect());
            }
            ["rollback"] => txn.rollback().unwrap(),
            ["commit"] => match txn.commit().await {
                Ok(_) => {}
                Err(TxnError::Conflict { key }) => {
                    return format!("{who} conflicts on {}", name_of(&key));
                }
                Err(error) => panic!("{prefix}: {step}: {error}"),
            },
            _ => panic!("unknown step {step}"),
        }
        if let Some(read) = read.filter(|read| read != action[2]) {
            return format!("{who} reads {read}");
        }
    }
    RAN.to_owned()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_level_allows_only_its_documented_anomalies() {
    let cluster = Cluster::start(ClusterShape::small()).await;
    cluster.split(&cluster.placement().await, vec![super::boundary(b"~")]).await;
    let client = cluster.client().await.awaiting_lock_release();
    for (name, schedule, results) in ANOMALIES.into_iter().chain(READ_SETS) {
        for (level, expected) in
            [Isolation::Snapshot, Isolation::Serializable].into_iter().zip(results)
        {
            for shape in [Shape::OneRegion, Shape::TwoRegions, Shape::Pessimistic] {
                let prefix = format!("{name}, {level:?}, {shape:?}");
                let result = run(&client.with_isolation(level), &prefix, shape, schedule).await;
                assert_eq!(result, expected, "{prefix}");
            }
        }
    }
    let page = include_str!("../../../docs/transactions.md");
    for (name, _, results) in ANOMALIES {
        let row = page.lines().find(|line| line.starts_with(&format!("| {name} "))).expect(name);
        let cells = results.map(|result| if result == RAN { "**possible**" } else { "prevented" });
        assert!(row.ends_with(&format!("| {} |", cells.join(" | "))), "{row}");
    }
}
