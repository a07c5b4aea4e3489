//! Progress of serializable transactions under contention, and `quorate txn run`.

use std::cell::Cell;
use std::process::Command;
use std::time::Duration;

use futures::future::join_all;
use quorate_client::{Client, Transaction};
use quorate_test_support::{Cluster, ClusterShape, isolated, program, run_to_exit};
use serde_json::{Value, json};

async fn start() -> (Cluster, Client) {
    let cluster = Cluster::start(ClusterShape::small()).await;
    cluster.split(&cluster.placement().await, vec![super::boundary(b"m")]).await;
    let client = cluster.client().await;
    (cluster, client)
}

/// Gives `key` a value that it has not had before, unless it is reserved.
pub(crate) async fn change_unless_reserved(client: &Client, key: &str) {
    for attempt in 1.. {
        let impatient = client.with_deadline(Duration::from_millis(200 * attempt));
        let change = async {
            let txn = impatient.begin().await?;
            txn.put(key.to_owned(), txn.start().as_u64().to_string())?;
            txn.commit().await
        };
        match change.await {
            Err(error) if !error.to_string().contains(&format!("{key} is reserved")) => {
                assert!(attempt < 30, "{error}");
            }
            _ => return,
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_transaction_that_loses_every_race_still_commits() {
    let (_cluster, client) = start().await;
    let client = &client.with_deadline(super::RECOVERY_TIMEOUT).awaiting_lock_release();
    let (attempts, is_done) = (&Cell::new(0), Cell::new(false));
    let new_key = |table: &str| format!("{table}/{}", rand::random::<u64>());
    let count_rows = |txn: Transaction| async move {
        assert!(attempts.replace(attempts.get() + 1) < 40, "the transaction starves");
        let (rows, job) = (txn.scan("index/", "row0", usize::MAX).await?, new_key("todo"));
        txn.get(job.clone()).await?;
        // Every attempt is overtaken, unless these writers have to wait: by an update, by an insert,
        // and on a key that no earlier attempt has read.
        let keys = ["row/0".to_owned(), new_key("row"), job];
        join_all(keys.iter().map(|key| change_unless_reserved(client, key))).await;
        txn.put("count", rows.len().to_string())?;
        Ok(rows.len().to_string())
    };
    // These writers hold a lock in one reserved region while they need the other.
    let insert = |txn: Transaction| async move {
        txn.get_for_update(new_key("index")).await?;
        txn.put(new_key("row"), "")
    };
    let read_and_insert = async {
        while !is_done.get() {
            client.begin().await.unwrap().get("count").await.unwrap();
            client.transaction(insert).await.unwrap();
        }
    };
    let report = async {
        let count = client.transaction(count_rows).await.unwrap();
        is_done.set(true);
        count
    };
    let (count, ()) = tokio::join!(report, read_and_insert);
    assert_eq!(client.begin().await.unwrap().get("count").await.unwrap().unwrap(), count);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_inserts_keep_a_quota_without_deadlock() {
    let (_cluster, client) = start().await;
    // The two writes lie in different regions, so each transaction validates while it holds locks.
    let join = |number: u32| {
        client.transaction(move |txn| async move {
            let has_room = txn.scan("guest/", "guest0", usize::MAX).await?.len() < 5;
            if has_room {
                txn.put(format!("guest/{number}"), "")?;
                txn.put(format!("ticket/{number}"), "")?;
            }
            Ok(has_room)
        })
    };
    let results = join_all((0..12).map(join)).await;
    assert_eq!(results.into_iter().map(Result::unwrap).filter(|joined| *joined).count(), 5);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_cli_runs_a_conditional_transaction_from_stdin() {
    let (cluster, _) = start().await;
    let run = |script: &str, flags: &str| {
        let mut shell = isolated(Command::new("sh"), cluster.home());
        shell.env("QUORATE_PLACEMENT", cluster.placement_addresses().join(","));
        shell
            .args(["-c", r#"printf %s "$1" | "$0" txn run $2"#])
            .arg(program())
            .args([script, flags]);
        run_to_exit(&mut shell, &[script])
    };
    assert_eq!(run("put stock 5\nput cart pen", "").with_code(0).stdout, "");
    assert_eq!(run("put a ''\nput b -\nget a\nget b", "").with_code(0).stdout, "a\t\nb\t-\n");
    let order = "\u{feff}if stock >= 1\r\nif order absent\r\nput stock 4\r\nput order 'a pen'\r\n\
                 delete cart\r\nget order\r\nelse\r\nput late yes\r\nget stock\r\nget cart";
    assert_eq!(run(order, "").with_code(0).stdout, "order\ta pen\n");
    let repeated = run(order, "-o json").with_code(4);
    assert!(repeated.stderr.contains("line 2: the condition on order"), "{repeated:?}");
    let values = json!([{"key": "stock", "value": "4"}, {"key": "cart", "value": null}]);
    let document: Value = serde_json::from_str(&repeated.stdout).unwrap();
    assert_eq!(document, json!({"succeeded": false, "values": values}));
    run("put stock 0\nput oops", "").assert_fails(1, &["line 2", "put KEY VALUE"]);
    run("if order > 1\nelse\nput stock 0", "").assert_fails(1, &["order is not an integer"]);
    assert_eq!(
        run("get stock\nget cart\nget late", "").with_code(0).stdout,
        "stock\t4\nlate\tyes\n"
    );
}
