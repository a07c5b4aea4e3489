//! Size limits for prefixes, keyspaces and etcd's keys.

use std::time::Duration;

use quorate_client::{Client, ErrorCategory};
use quorate_etcd::pb::{self, alarm_request::AlarmAction, maintenance_client::MaintenanceClient};
use quorate_test_support::{Cluster, ClusterShape, eventually, until};
use serde_json::{Value, json};
use tikv_client::{CheckLevel, Config, RawClient, TransactionClient, TransactionOptions};
use tonic::Code;

use crate::conditions::{await_event, metric};
use crate::etcd::channel_to;
use crate::etcd::session::{self, LONG_TTL, put_request};
use crate::run_cli;

const TIMEOUT: Duration = Duration::from_secs(120);
/// Longer than eight bytes, so that its raw and transactional keys are in different regions.
const PREFIX: &str = "customers/eu/";

/// Waits until all quotas are in this state, and returns the first.
pub(crate) fn await_state(cluster: &Cluster, state: &str) -> Value {
    until(&format!("the quota is {state}"), TIMEOUT, || {
        let listed = run_cli(cluster, "quota list -o json");
        let all: Value = serde_json::from_str(&listed.stdout).map_err(|_| listed.stderr)?;
        let has_state = all.as_array().unwrap().iter().all(|quota| quota["state"] == state);
        if has_state { Ok(all[0].clone()) } else { Err(all.to_string()) }
    })
}

async fn put_values(client: &Client, numbers: std::ops::Range<usize>) {
    let pairs = numbers.map(|at| (format!("{PREFIX}{at:04}").into(), vec![b'v'; 1_000].into()));
    client.batch_put(Vec::<(bytes::Bytes, bytes::Bytes)>::from_iter(pairs)).await.unwrap();
}

/// Waits until a put under the prefix has this result.
async fn await_put(client: &Client, expected: Option<ErrorCategory>) {
    eventually("the verdict reaches the stores", TIMEOUT, async || {
        let result = client.put(format!("{PREFIX}probe"), "v").await;
        let category = result.as_ref().err().map(|error| error.category());
        (category == expected).then_some(()).ok_or(format!("{result:?}"))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_prefix_refuses_only_its_own_values_until_there_is_room() {
    let mut cluster = Cluster::start(ClusterShape::small()).await;
    let client = cluster.client().await;
    run_cli(&cluster, &format!("quota set {PREFIX} --size 1MB")).with_code(0);
    await_state(&cluster, "ok");
    for _ in 0..5 {
        put_values(&client, 0..900).await;
    }
    let used = await_state(&cluster, "nearly-full")["used"].as_u64().unwrap();
    assert!((800_000..1_200_000).contains(&used), "{used}");
    await_event(&cluster, "quota-nearly-full", &[PREFIX]).await;
    put_values(&client, 0..900).await;

    let add = async |name| client.operation(name).increment(format!("{PREFIX}count"), 1).await;
    add("applied").await.unwrap();

    // Transactional keys count toward the same limit.
    let txn = client.begin().await.unwrap();
    txn.put(format!("{PREFIX}txn"), vec![b'v'; 150_000]).unwrap();
    txn.commit().await.unwrap();
    await_put(&client, Some(ErrorCategory::QuotaExceeded)).await;
    assert!(add("applied").await.unwrap_err().is_undetermined());
    assert_eq!(add("new").await.unwrap_err().category(), ErrorCategory::QuotaExceeded);
    await_event(&cluster, "quota-exceeded", &[PREFIX]).await;
    assert!(run_cli(&cluster, "status").stdout.contains("and refuses writes"));
    let labels = format!(r#"{{keyspace="",prefix="{PREFIX}",scope="plain"}}"#);
    assert_eq!(
        metric(&cluster.placements[0], &format!("quorate_placement_quota_exceeded{labels}")),
        1
    );
    let assert_is_full = |cluster: &Cluster| {
        for flags in ["", " --txn"] {
            run_cli(cluster, &format!("kv put {PREFIX}new v --timeout 60{flags}")).assert_fails(
                1,
                &["quota exceeded", PREFIX, "set PREFIX --size", "limit raised first"],
            );
            run_cli(cluster, &format!("kv put customers/ev v --timeout 60{flags}")).with_code(0);
        }
    };
    assert_is_full(&cluster);
    let txn = client.begin().await.unwrap();
    ["a", &format!("{PREFIX}new")].iter().for_each(|key| txn.put(key.to_string(), "v").unwrap());
    assert!(txn.commit().await.unwrap_err().to_string().contains("quota exceeded"));
    assert_eq!(client.begin().await.unwrap().get("a").await.unwrap(), None);

    run_cli(&cluster, &format!("region split {PREFIX}0500")).with_code(0);
    cluster.placements.iter_mut().chain(&mut cluster.stores).for_each(|it| it.kill());
    cluster.placements.iter_mut().chain(&mut cluster.stores).for_each(|it| it.start());
    assert_is_full(&cluster);

    run_cli(&cluster, &format!("quota set {PREFIX} --size 2MB")).with_code(0);
    await_put(&client, None).await;
    run_cli(&cluster, &format!("quota set {PREFIX} --size 1MB")).with_code(0);
    await_put(&client, Some(ErrorCategory::QuotaExceeded)).await;
    run_cli(&cluster, &format!("kv delete {PREFIX}txn --txn")).with_code(0);
    client.delete_range(format!("{PREFIX}0000"), format!("{PREFIX}0500")).await.unwrap();
    await_put(&client, None).await;
    await_state(&cluster, "ok");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rewrites_fill_only_a_quota_that_counts_old_versions() {
    let cluster = Cluster::start(ClusterShape::small()).await;
    let client = cluster.client().await;
    let set = |flags: &str| run_cli(&cluster, &format!("quota set {PREFIX} {flags}")).with_code(0);
    set("--size 100Ki");
    // The key before the prefix makes each commit span regions.
    let keys = &Vec::from_iter((0..20).map(|at| format!("{PREFIX}{at}")).chain(["a".to_owned()]));
    for _ in 0..20 {
        let rewrite = client.transaction(|txn| async move {
            keys.iter().try_for_each(|key| txn.put(key.clone(), vec![b'v'; 3_000]))
        });
        rewrite.await.unwrap();
    }
    let listed = until("all versions are measured", TIMEOUT, || {
        let listed = await_state(&cluster, "ok");
        (listed["used"].as_u64() > Some(1_100_000))
            .then_some(listed.clone())
            .ok_or(listed.to_string())
    });
    let live = listed["live"].as_u64().unwrap();
    assert!((60_000..63_000).contains(&live), "{listed}");
    assert_eq!((&listed["limit"], &listed["counts"]), (&json!(102_400), &json!("live")));
    let size = |name: &str| {
        let labels = format!(r#"{{keyspace="",prefix="{PREFIX}",scope="plain"}}"#);
        metric(&cluster.placements[0], &format!("quorate_placement_quota_{name}_bytes{labels}"))
    };
    assert_eq!([size("live"), size("counted")], [live, live]);

    set("--size 100Ki --count-old-versions");
    await_put(&client, Some(ErrorCategory::QuotaExceeded)).await;
    assert!(size("used") > 1_100_000 && size("counted") > 1_100_000);
    let advice = ["--size SIZE --count-old-versions`", "only after GC"];
    run_cli(&cluster, &format!("kv put {PREFIX}new v")).assert_fails(1, &advice);
    // Neither the limit nor its measure is dropped by the omission of a flag.
    run_cli(&cluster, &format!("quota set {PREFIX}"))
        .assert_fails(1, &["lifts the limit", "--yes", "--size 102400 --count-old-versions"]);
    run_cli(&cluster, &format!("quota set {PREFIX} --size 1GiB"))
        .assert_fails(1, &["stops counting old versions", "--yes"]);
    let listed = await_state(&cluster, "exceeded");
    assert_eq!((&listed["limit"], &listed["counts"]), (&json!(102_400), &json!("used")));
    set("--size 100Ki --yes");
    await_put(&client, None).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_that_expire_make_room() {
    let cluster = Cluster::start(ClusterShape::small()).await;
    let client = cluster.client().await;
    run_cli(&cluster, &format!("quota set {PREFIX} --size 1KB")).with_code(0);
    let value = "v".repeat(2_000);
    run_cli(&cluster, &format!("kv put {PREFIX}session {value} --ttl 15s")).with_code(0);
    await_event(&cluster, "quota-exceeded", &[PREFIX]).await;
    await_event(&cluster, "quota-resumed", &[PREFIX]).await;
    await_put(&client, None).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn etcd_monitors_see_a_quota_on_all_keys() {
    let (cluster, gateway, session) = session::start().await;
    let maintenance = || MaintenanceClient::new(channel_to(&gateway.address));
    let status = async || maintenance().status(pb::StatusRequest {}).await.unwrap().into_inner();
    let alarm = async |action: AlarmAction, kind: pb::AlarmType| {
        let request = pb::AlarmRequest { action: action.into(), alarm: kind.into(), member_id: 7 };
        maintenance().alarm(request).await.map(|response| response.into_inner().alarms)
    };
    session.fill("/a/", 3, 0).await;
    assert_eq!(status().await.db_size_quota, 0);
    run_cli(&cluster, "quota set --etcd --size 10KB").with_code(0);
    let live = await_state(&cluster, "exceeded")["live"].as_i64().unwrap();

    let full = status().await;
    let member_id = full.header.unwrap().member_id;
    assert_eq!((full.db_size, full.db_size_quota), (live, 10_000));
    assert_eq!(full.errors, [format!("memberID:{member_id} alarm:NOSPACE")]);
    let no_space = [pb::AlarmMember { member_id, alarm: pb::AlarmType::Nospace.into() }];
    assert_eq!(alarm(AlarmAction::Get, pb::AlarmType::None).await.unwrap(), no_space);
    assert_eq!(alarm(AlarmAction::Get, pb::AlarmType::Corrupt).await.unwrap(), []);
    assert_eq!(metric(&gateway, "etcd_server_quota_backend_bytes"), 10_000);
    assert_eq!(metric(&gateway, "etcd_mvcc_db_total_size_in_bytes"), live as u64);
    assert!(gateway.page("/health").unwrap().body.contains(r#""health":"true""#));
    assert_eq!(gateway.page("/readyz").unwrap().body, "ok\n");
    assert_eq!(alarm(AlarmAction::Deactivate, pb::AlarmType::Nospace).await.unwrap().len(), 1);
    assert_eq!(alarm(AlarmAction::Get, pb::AlarmType::Nospace).await.unwrap(), no_space);

    run_cli(&cluster, "quota set --etcd --size 10KB --count-old-versions").with_code(0);
    let refusal = alarm(AlarmAction::Deactivate, pb::AlarmType::Nospace).await.unwrap_err();
    assert!(refusal.message().contains("gc.retention_ms"), "{refusal}");

    run_cli(&cluster, "quota set --etcd --size 10KB --yes").with_code(0);
    let all =
        pb::DeleteRangeRequest { key: "/a/".into(), range_end: "/a0".into(), ..Default::default() };
    session.kv().delete_range(all).await.unwrap();
    await_state(&cluster, "ok");
    assert_eq!(alarm(AlarmAction::Get, pb::AlarmType::None).await.unwrap(), []);
    assert_eq!(status().await.errors, [""; 0]);
    assert_eq!(metric(&gateway, "etcd_mvcc_db_total_size_in_bytes"), 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_quota_that_is_split_off_other_data_raises_no_warning() {
    let cluster = Cluster::start(ClusterShape::small()).await;
    put_values(&cluster.client().await, 0..3_000).await;
    until("placement knows the size", TIMEOUT, || {
        let regions = run_cli(&cluster, "region list -o json").stdout;
        let all: Value = serde_json::from_str(&regions).unwrap_or_default();
        (all[0]["approximate_bytes"].as_u64() > Some(2_000_000)).then_some(()).ok_or(regions)
    });
    run_cli(&cluster, "quota set a/ --size 100KiB").with_code(0);
    assert_eq!(await_state(&cluster, "ok")["used"], 0);
    let events = run_cli(&cluster, "events").with_code(0).stdout;
    assert!(!events.contains("quota-nearly-full"), "{events}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn etcd_clients_can_delete_and_renew_above_their_limit_and_resume_without_gc() {
    let (cluster, gateway, session) = session::start().await;
    session.grant(1, LONG_TTL).await;
    session.fill("/full/leased/", 1, 1).await;
    session.fill("/full/", 3, 0).await;
    run_cli(&cluster, "quota set /full/ --etcd --size 10KB").with_code(0);
    let put = async || session.kv().put(put_request("/full/new", 1)).await.map(drop);
    let refused = eventually("puts are refused", TIMEOUT, async || {
        put().await.err().ok_or_else(|| "accepted".to_owned())
    })
    .await;
    let text = "etcdserver: mvcc: database space exceeded";
    assert_eq!((refused.code(), refused.message()), (Code::ResourceExhausted, text));
    until("the log names the prefix", TIMEOUT, || {
        Some(gateway.log_text()).filter(|log| log.contains("/full/")).ok_or(String::new())
    });
    session.put("/other", 1).await;
    let mut maintenance = MaintenanceClient::new(channel_to(&gateway.address));
    let alarms = maintenance.alarm(pb::AlarmRequest::default()).await.unwrap().into_inner().alarms;
    assert_eq!(alarms, [], "the other keys have room");
    assert_eq!(session.keep_alive(&[1]).await[0].ttl, LONG_TTL);

    // A deletion may wait in the same queue as puts of its key.
    let delete = |key: &str, end: &'static str| {
        let (key, mut kv) = (key.to_owned().into(), session.kv());
        let request = pb::DeleteRangeRequest { key, range_end: end.into(), ..Default::default() };
        async move { kv.delete_range(request).await.unwrap().into_inner().deleted }
    };
    for key in (0..20).map(|at| format!("/full/0/{at}")) {
        let put = async || session.kv().put(put_request(&key, 0)).await.unwrap_err();
        assert_eq!(tokio::join!(put(), put(), delete(&key, ""), put()).2, 1);
    }
    session.revoke(1).await;
    assert_eq!(delete("/full/", "/full0").await, 280);
    session.grant(1, LONG_TTL).await;
    eventually("puts resume", TIMEOUT, async || put().await.map_err(|it| it.to_string())).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_keyspace_is_measured_and_limited_until_its_removal() {
    let cluster = Cluster::start(ClusterShape::small()).await;
    let run = |line: &str| run_cli(&cluster, line);
    for (line, problem) in [
        ("quota set --keyspace shop", "no keyspace"),
        ("quota set __etcd/k/", "--etcd"),
        ("quota set x", "all keyspaces"),
        ("quota set a/ --size 0", "above 0"),
        ("quota set a/ --size lots", "500MiB"),
        ("quota set a/ --count-old-versions", "--size"),
        ("quota remove a/", "has no quota"),
    ] {
        run(line).assert_fails(1, &[problem]);
    }
    run("keyspace create shop").with_code(0);
    let (config, members) =
        (Config::default().with_keyspace("shop"), cluster.placement_addresses());
    let config = config.with_timeout(TIMEOUT);
    let raw = RawClient::new_with_config(members.clone(), config.clone()).await.unwrap();
    let txns = TransactionClient::new_with_config(members, config).await.unwrap();
    let put = async |value: String| {
        let options = TransactionOptions::new_optimistic().drop_check(CheckLevel::None);
        let mut txn = txns.begin_with_options(options).await.unwrap();
        txn.put("k".to_owned(), value.clone()).await.unwrap();
        [raw.put("k".to_owned(), value).await, txn.commit().await.map(drop)]
    };
    put("v".repeat(5_000)).await.into_iter().for_each(Result::unwrap);
    run("quota set --keyspace shop").with_code(0);
    until("both values are measured", TIMEOUT, || {
        let quota = await_state(&cluster, "ok");
        let sizes = ["used", "live"].map(|name| quota[name].as_u64().unwrap());
        let is_measured = sizes.iter().all(|size| (10_000..11_000).contains(size));
        (is_measured && quota["limit"] == json!(null)).then_some(()).ok_or(quota.to_string())
    });
    run("quota set --keyspace shop --size 8KB").with_code(0);
    await_state(&cluster, "exceeded");
    eventually("puts are refused", TIMEOUT, async || {
        let results = put("v".repeat(5_000)).await.map(|result| format!("{result:?}"));
        let is_refused = results.iter().all(|text| text.contains("the keyspace shop"));
        is_refused.then_some(()).ok_or(results.join(", "))
    })
    .await;
    let status = run("status").stdout;
    assert!(status.contains("`quorate quota set --keyspace shop --size SIZE`"), "{status}");
    raw.delete("k".to_owned()).await.unwrap();
    run("kv put k v").with_code(0);
    run("quota set --keyspace shop --yes").with_code(0);
    assert_eq!(await_state(&cluster, "ok")["limit"], json!(null));
    run("keyspace remove shop --yes").with_code(0);
    assert_eq!(run("quota list").with_code(0).stdout, "");
}
