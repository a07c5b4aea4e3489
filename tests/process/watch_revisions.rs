//! Resuming `quorate kv watch` when its revision is too large for an event or an argument.

use std::fs;

use bytes::Bytes;
use quorate_client::prefix;
use quorate_test_support::{Cluster, ClusterShape};
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::interactive::{InteractiveCommand, sh};
use crate::kv::{kv, kv_json};

/// With bounds of 2,000 bytes, so few regions give a revision that exceeds an argument's 128 KiB.
const REGIONS: usize = 20;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_with_a_large_revision_has_small_events_and_resumes_from_each() {
    let cluster = Cluster::start(ClusterShape::small()).await;
    let client = cluster.client().await;
    let bound = |at: usize| Bytes::from(format!("w/{at:02}/{}", "x".repeat(2_000)));
    cluster.split(client.placement(), (0..REGIONS).map(bound).collect()).await;
    // The SDK's form, which earlier releases also printed.
    let whole = client.watch(prefix("w/")).await.unwrap().revision().to_string();
    assert!(whole.len() > 128 << 10);
    fs::write(cluster.home().join("whole"), whole).unwrap();

    let mut watches = ["-o json", "--limit 5"].map(|flags| {
        let watch =
            InteractiveCommand::piped(&cluster, &format!("$Q kv watch --prefix w/ {flags}"));
        assert!(watch.expect("\n").len() < 200);
        watch
    });
    let keys = ["w/03", "w/11", "w/03a", "w/19", "w/11a"];
    let mut revisions = Vec::new();
    for key in keys {
        if key == "w/19" {
            cluster.split(client.placement(), vec!["w/11a".into()]).await;
        }
        client.put(key, r"C:\temp").await.unwrap();
        let line = watches[0].expect("\n");
        assert!(line.len() < 300, "{line}");
        let event: Value = serde_json::from_str(&line).unwrap();
        assert_eq!((&event["key"], &event["value"]), (&json!(key), &json!(r"C:\temp")));
        revisions.push(event["revision"].as_str().unwrap().to_owned());
        watches[1].expect(&format!("put\t{key}\t"));
    }
    watches[0].signal(Signal::KILL);
    watches[1].expect("--revision ");
    let at_exit = watches[1].expect("\n");

    // Each revision continues with exactly the later events, in any order of their regions.
    let resumed_keys = |from: &str, count: usize| {
        let events = kv(&cluster, &format!("watch --limit {count} --revision {from}"), 0);
        let mut keys =
            Vec::from_iter(events.lines().map(|it| it.split('\t').nth(1).unwrap().to_owned()));
        keys.sort();
        keys
    };
    let sorted_keys = |from: usize| {
        let mut later = keys[from..].to_vec();
        later.sort_unstable();
        later
    };
    assert_eq!(resumed_keys("@whole", keys.len()), sorted_keys(0));
    for (at, revision) in revisions.iter().enumerate() {
        assert_eq!(resumed_keys(revision, keys.len() - at - 1), sorted_keys(at + 1));
    }
    client.put("w/07", &b"\xff"[..]).await.unwrap();
    for revision in [&at_exit, &revisions[keys.len() - 1]] {
        let event = kv_json(&cluster, &format!("watch --limit 1 --revision {revision}"), 0);
        let fields = json!([event["encoding"], event["key"], event["value"]]);
        assert_eq!(fields, json!(["base64", "dy8wNw==", "/w=="]));
    }

    let resume = |state: &str, revision: &str| {
        let watch = format!("$Q kv watch --limit 1 --revision {revision}");
        sh(&cluster, &format!("XDG_STATE_HOME=$PWD/{state} {watch}"))
    };
    let elsewhere = resume("elsewhere", &at_exit).with_code(2);
    assert!(elsewhere.stdout.starts_with("missed\tw/\t"), "{elsewhere:?}");
    assert!(elsewhere.stderr.contains("the revision is not in"), "{elsewhere:?}");
    resume("state", &at_exit[..at_exit.len() - 1]).assert_fails(1, &["invalid revision"]);
    resume("whole", "@whole").assert_fails(1, &["set XDG_STATE_HOME"]);
}
