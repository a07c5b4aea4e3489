//! `quorate config set` takes effect on running processes and persists across restarts.

use std::time::Duration;

use quorate_test_support::{Cluster, ClusterShape, TestProcess, eventually, until};

use crate::conditions::metric;
use crate::run_cli;

const TIMEOUT: Duration = Duration::from_secs(60);

#[track_caller]
fn await_output(cluster: &Cluster, line: &str, message: &str) {
    until(&format!("{line} shows {message}"), TIMEOUT, || {
        let output = run_cli(cluster, line);
        if output.stdout.contains(message) { Ok(()) } else { Err(output.stdout + &output.stderr) }
    });
}

fn cached_mib(store: &TestProcess) -> u64 {
    metric(store, "quorate_engine_block_cache_bytes ") >> 20
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dynamic_settings_apply_at_once_and_persist() {
    let shape = ClusterShape::small()
        .store_flag("--engine-block-cache-mib=1")
        .store_flag("--engine-memtable-mib=1");
    let mut cluster = Cluster::start(shape).await;
    for (line, expected_error) in [
        ("s1 split.concurrent=2 listen=a:1", "with --listen, and restart"),
        ("s1 split.concurrent=0", "set it to 1 or more"),
        ("s1 split.concurrent=-1", "write 1 or more"),
        ("s1 split.concurrent=many", "a whole number"),
        ("s1 split.concurent=2", "did you mean split.concurrent?"),
        ("s1 merge.enabled=off", "cluster-wide"),
        ("merge.enabled=off", "quorate settings set merge.enabled="),
        ("placement replicas=5", "quorate settings set replicas="),
        ("s1 engine.block_cache_mib=7", "1 to 6"),
        ("placement log.level=debgu", "is invalid"),
        ("s9 log.level=debug", "no such process"),
    ] {
        run_cli(&cluster, &format!("config set {line}")).assert_fails(1, &[expected_error]);
    }
    for (line, advice) in [
        ("settings set log.level=debug", "quorate config set stores log.level="),
        ("settings reset save_interval_ms", "quorate config get placement save_interval_ms"),
    ] {
        run_cli(&cluster, line).assert_fails(1, &[advice]);
    }
    assert!(!run_cli(&cluster, "config get s1").with_code(0).stdout.contains("config set"));

    let member = &cluster.placements[0];
    assert!(!member.log_text().contains("DEBUG"));
    run_cli(&cluster, "config set placement/1 log.level=debug").with_code(0);
    await_output(
        &cluster,
        "config reset placement log.level",
        "placement/1\tlog.level\tinfo\tdefault",
    );
    assert!(member.log_text().contains("DEBUG"));
    await_output(&cluster, "events", r#"placement-1 changed log.level from "info" to "debug""#);

    // Write 6 MiB. Most of it is flushed, so that reading it fills the block cache.
    let client = cluster.client().await;
    let keys = || (0..192).map(|number| format!("k{number:03}"));
    for key in keys() {
        client.put(key, vec![7; 32 << 10]).await.unwrap();
    }
    let read_all = async || {
        for key in keys() {
            assert!(client.get(key).await.unwrap().is_some());
        }
        cached_mib(&cluster.stores[0])
    };
    assert!(read_all().await < 3);
    run_cli(&cluster, "config set s1 engine.block_cache_mib=6").with_code(0);
    eventually("the cache grows", TIMEOUT, || async {
        let mib = read_all().await;
        if mib >= 3 { Ok(()) } else { Err(format!("{mib} MiB")) }
    })
    .await;

    let placement = cluster.placement().await;
    run_cli(&cluster, "config set stores split.region_keys=100").with_code(0);
    eventually("an idle region is split", TIMEOUT, || async {
        let regions = placement.scan_regions("k", "l", 10).await;
        if regions.as_ref().is_ok_and(|all| all.len() > 1) {
            Ok(())
        } else {
            Err(format!("{regions:?}"))
        }
    })
    .await;
    await_output(&cluster, "events", "s1 changed split.region_keys from 960000 to 100");

    // If one store rejects a value, none gets it. A store that is down does not block the others.
    let second = cluster.join_store(&["--engine-block-cache-mib=64"]);
    run_cli(&cluster, "config set stores engine.block_cache_mib=100").assert_fails(1, &["s1: "]);
    await_output(&cluster, &format!("config get {second}"), "block_cache_mib\t64\tflag");
    cluster.stores[0].kill();
    run_cli(&cluster, "config set stores snapshot.sending=1").assert_fails(2, &["s1 at", "repeat"]);
    await_output(&cluster, &format!("config get {second}"), "sending\t1\tconfig set");
    run_cli(&cluster, "config get s1").assert_fails(3, &["does not respond"]);

    let persisted_override = "block_cache_mib\t6\tconfig set";
    await_output(&cluster, "config show store --data store-1 --origin", persisted_override);
    cluster.stores[0].start();
    await_output(&cluster, "config get s1", persisted_override);
    await_output(
        &cluster,
        "config reset s1 engine.block_cache_mib",
        "\t1\tflag --engine-block-cache-mib",
    );

    let store = &mut cluster.stores[0];
    store.kill();
    std::fs::write(store.data.join("overrides.toml"), "log.level = ").unwrap();
    store.start();
    store.assert_exits_with_error(TIMEOUT, &["overrides.toml line 1", "correct or remove"]);
}
