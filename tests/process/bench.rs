//! Checks that `quorate bench` performs the operations that it reports.

use quorate_etcd::pb::RangeRequest;
use quorate_etcd::pb::kv_client::KvClient;
use quorate_test_support::{Cluster, ClusterShape};
use serde_json::Value;

use crate::conditions::metric;
use crate::etcd::channel_to;
use crate::run_cli;

#[tokio::test(flavor = "multi_thread")]
async fn workloads_run_and_their_results_are_compared() {
    let cluster = Cluster::start(ClusterShape::small()).await;
    let client = cluster.client().await;
    let quorate = |line: &str| cluster.quorate(&line.split(' ').collect::<Vec<_>>());
    let bench = |more: &str| quorate(&format!("bench --keys 100 --warm-up 0 -o json {more}"));
    let run = |more: &str| {
        let output = bench(&format!("--ops 200 {more}")).with_code(0);
        let result: Value = serde_json::from_str(&output.stdout).unwrap();
        assert!(result["operations"] == 200 && result["misses"] == 0, "{result}");
        result
    };
    bench("--load --prepare").with_code(0);

    // The writes are counted through the events that a watch delivers. Only YCSB D and E insert
    // keys, new ones in each run.
    let mut keys = 100;
    for (workload, expected_writes, inserts) in [
        ("a", 70..130, false),
        ("b", 1..25, false),
        ("c", 0..1, false),
        ("d", 1..25, true),
        ("e", 1..25, true),
        ("f", 70..130, false),
        ("cas", 200..201, false),
    ] {
        let result = run(&format!("--workload {workload} --clients 2 --watchers 7"));
        let writes = result["deliveries"].as_u64().unwrap() as usize;
        assert!(expected_writes.contains(&writes), "{result}");
        keys += if inserts { writes } else { 0 };
        assert_eq!(client.scan_keys("", "", 1_000).await.unwrap().len(), keys, "{workload}");
    }

    // All requests are scheduled at once, so the last one's latency includes the service time of
    // all others.
    let open_loop = run("--workload get --clients 1 --rate 100000000");
    let total_service_us = 200.0 * open_loop["service_time_us"]["mean"].as_f64().unwrap();
    assert!(
        open_loop["latency_us"]["max"].as_f64().unwrap() > 0.99 * total_service_us,
        "{open_loop}"
    );

    std::fs::write(cluster.home().join("open"), open_loop.to_string()).unwrap();
    std::fs::write(cluster.home().join("closed"), run("--workload get").to_string()).unwrap();
    let compared = quorate("bench compare open closed").with_code(0).stdout;
    assert!(compared.starts_with("clients\t1\t64\t"), "{compared}");
    assert!(compared.contains("\nlatency_us.p99\t"), "{compared}");

    std::fs::write(cluster.home().join("other"), "[]").unwrap();
    quorate("bench compare open other").assert_fails(1, &["other", "-o json"]);
    bench("--workload cas --clients 101").assert_fails(1, &["at least --clients"]);
    bench("--watchers 101").assert_fails(1, &["raise --keys"]);
    bench("--workload cas --target transactions").assert_fails(1, &["--target quorate"]);

    let feeds = run("--workload put --clients 2 --watchers 3 --target transactions");
    assert!(feeds["deliveries"] == 200 && feeds["delivery_latency_us"]["p50"].as_u64() > Some(0));
}

#[tokio::test(flavor = "multi_thread")]
async fn transfers_keep_the_total_in_every_mode() {
    let cluster = Cluster::start(ClusterShape::small()).await;
    let client = cluster.client().await;
    let bench = |more: &str| {
        let line = format!("bench --workload transfer --ops 50 --clients 4 --warm-up 0 {more}");
        cluster.quorate(&line.split(' ').collect::<Vec<_>>())
    };
    for mode in ["optimistic", "pessimistic", "lock-each", "serializable"] {
        let flags = "--target transactions --keys 10 --extra-reads 2";
        bench(&format!("{flags} --mode {mode} --prefix {mode}")).with_code(0);
        let accounts =
            client.begin().await.unwrap().scan(mode, format!("{mode}~"), 99).await.unwrap();
        let balances = accounts.iter().map(|(_, it)| str::from_utf8(it).unwrap().parse().unwrap());
        let balances: Vec<i64> = balances.collect();
        assert!(balances.iter().any(|balance| *balance != 0), "{mode}: {balances:?}");
        assert_eq!(balances.iter().sum::<i64>(), 0, "{mode}: {balances:?}");
    }
    bench("--keys 10").assert_fails(1, &["--target transactions"]);
    bench("--target transactions --keys 3 --extra-reads 2").assert_fails(1, &["at least 4"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn workloads_run_on_an_etcd_gateway() {
    let cluster = Cluster::start(ClusterShape::small()).await;
    let gateway = cluster.start_gateway(1, &[]);
    let run = |more: &str| {
        let flags = "--keys 600 --clients 2 --ops 20 --warm-up 0 --timeout 60 -o json";
        let line = format!("bench --target etcd --endpoints {} {flags} {more}", gateway.address);
        let output = cluster.quorate(&line.split(' ').collect::<Vec<_>>()).with_code(0);
        let result: Value = serde_json::from_str(&output.stdout).unwrap();
        assert!(result["operations"] == 20 && result["misses"] == 0, "{result}");
        result
    };
    run("--workload list --load");
    run("--workload page");
    run("--workload count");
    run("--workload create --lease");
    let (key, range_end) = ("key".into(), "kez".into());
    let all = RangeRequest { key, range_end, ..RangeRequest::default() };
    let all = KvClient::new(channel_to(&gateway.address)).range(all).await.unwrap().into_inner();
    let created = all.kvs.iter().filter(|pair| pair.lease != 0 && pair.version == 1);
    assert_eq!((all.count, created.count()), (620, 20));
    run("--workload transfer");
    assert_eq!(run("--workload cas --lease --watchers 7")["deliveries"], 20);
    cluster.quorate(&["bench", "--lease"]).assert_fails(1, &["--target etcd"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn puts_to_a_hot_key_take_at_most_one_prewrite_each() {
    const PUTS: u64 = 256;
    let cluster = Cluster::start(ClusterShape::small()).await;
    let sample = r#"quorate_store_requests_total{kind="kv_prewrite",outcome="ok"}"#;
    let prewrites = |target: &str| {
        let before = metric(&cluster.stores[0], sample);
        let load = format!("--workload put --keys 1 --clients 32 --ops {PUTS} --warm-up 0");
        run_cli(&cluster, &format!("bench {load} --timeout 60 --target {target}")).with_code(0);
        metric(&cluster.stores[0], sample) - before
    };
    assert_eq!(prewrites("transactions"), PUTS);
    // A gateway sends the puts that wait for one key in one request.
    let gateway = cluster.start_gateway(1, &[]);
    let sent = prewrites(&format!("etcd --endpoints {}", gateway.address));
    assert!((1..=PUTS).contains(&sent), "{sent} prewrites");
}
