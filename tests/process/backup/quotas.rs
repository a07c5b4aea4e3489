//! No quota limits a restore.

use super::point_in_time::*;
use super::*;
use crate::etcd::session::{Session, put_request};
use crate::quotas::await_state;
use crate::run_cli;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_its_replay_and_a_reset_pass_quotas_that_refuse_all_other_writers() {
    let repository = tempfile::tempdir().unwrap();
    let (cluster, client) = start(1, &repository).await;
    let gateway = cluster.start_gateway(1, &[]);
    let session = Session::new(&gateway);
    let run = |line: &str| run_cli(&cluster, line);
    let put_both = |key: &str, value: &str| {
        ["", " --txn"].map(|flags| run(&format!("kv put {key} {value}{flags}")))
    };
    let get_both =
        |key: &str| ["", " --txn"].map(|flags| run(&format!("kv get {key}{flags}")).stdout);
    session.put("/saved", 0).await;
    put_both("shop/1", "saved");
    let stream = Stream::start(&cluster, STREAM);
    stream.wait_for("builds on backup");
    put_both("shop/1", "logged");
    let at = quiet_time(&client).await;
    stream.stop();
    put_both("shop/1", "rubbish");
    put_both("copy", "other");
    // The reset must rewrite this key, to give it its revisions.
    session.put("/later", 0).await;

    for keys in ["shop/", "copy", "--etcd"] {
        run(&format!("quota set {keys} --size 1")).with_code(0);
    }
    let assert_refused = async || {
        for output in ["shop/2", "copy/2"].into_iter().flat_map(|key| put_both(key, "v")) {
            output.assert_fails(1, &["quota exceeded"]);
        }
        let refusal = session.kv().put(put_request("/new", 0)).await.unwrap_err();
        assert!(refusal.message().contains("space exceeded"), "{refusal}");
    };
    await_state(&cluster, "exceeded");
    // A change returns only when the store has all verdicts.
    run("quota set shop/ --size 1").with_code(0);
    assert_refused().await;

    backup(&cluster, &format!("restore repo --at {at} --into-prefix copy/")).with_code(0);
    assert_eq!(get_both("copy/shop/1"), ["logged\n"; 2]);
    let listed = json(backup(&cluster, "list repo"));
    let base = listed[0]["name"].as_str().unwrap();
    backup(&cluster, &format!("restore repo {base} --overwrite")).with_code(0);
    assert_eq!(get_both("shop/1"), ["saved\n"; 2]);
    run("etcd reset").with_code(0);
    assert_eq!(session.list().await.len(), 2);
    assert_refused().await;
}
