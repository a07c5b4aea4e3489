//! Progress of serializable transactions under contention, and `quorate txn run`.

use std::process::Command;
use std::time::Duration;

use futures::future::join_all;
use quorate_client::{Client, Isolation, Transaction, TxnError, TxnResult};
use quorate_tests::process::{Cluster, ClusterShape, isolated, program, run_to_exit};
use serde_json::{Value, json};

async fn start() -> (Cluster, Client) {
    let cluster = Cluster::start(ClusterShape::small()).await;
    cluster.split(&cluster.placement().await, vec![super::boundary(b"m")]).await;
    let client = cluster.client().await.with_isolation(Isolation::Serializable);
    (cluster, client)
}

/// Changes `key` to a value that it has not had before.
async fn change(client: &Client, key: String) -> TxnResult<()> {
    let txn = client.begin().await?;
    txn.put(key, txn.start().as_u64().to_string())?;
    txn.commit().await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_transaction_that_loses_every_race_still_commits() {
    let (_cluster, client) = start().await;
    let client = &client;
    let row = |number: u64| format!("row/{:03}", number % 200);
    let fill = |txn: Transaction| async move { (0..200).try_for_each(|at| txn.put(row(at), "")) };
    client.transaction(fill).await.unwrap();
    let report = |txn: Transaction| async move {
        let rows = txn.scan("row/", "row0", usize::MAX).await?;
        // Every attempt is overtaken by a writer of some row, unless that writer has to wait.
        let key = row(rand::random());
        let impatient = client.with_deadline(Duration::from_secs(1));
        while let Err(error) = change(&impatient, key.clone()).await {
            if matches!(error, TxnError::Blocked { .. }) {
                break;
            }
        }
        txn.put("count", rows.len().to_string())
    };
    let read_forever = async {
        loop {
            client.begin().await.unwrap().get("count").await.unwrap();
        }
    };
    let patient = client.with_deadline(super::RECOVERY_TIMEOUT).awaiting_lock_release();
    tokio::select! {
        result = patient.transaction(report) => result.unwrap(),
        () = read_forever => {}
    }
    assert_eq!(client.begin().await.unwrap().get("count").await.unwrap().unwrap(), "200");
    assert_eq!(client.txn_locks("", "", 1).await.unwrap(), []);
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
