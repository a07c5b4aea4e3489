//! The SDK: its in-memory `Fake` client behaves like a real cluster, and its examples run.

use std::fs::{self, File};
use std::io::Write as _;
use std::process::Command;
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt};
use quorate_client::{
    Checksum, Client, ClientOptions, Error, Fake, RawKv, Scan, Swap, Ttl, WatchEvent, WatchStream,
    only, prefix,
};
use quorate_proto::limits::{MAX_KEY_BYTES, MAX_VALUE_BYTES};
use quorate_proto::{KeyRange, memcomparable};
use quorate_test_support::{BackgroundCommand, Cluster, ClusterShape, eventually, until};

use crate::RECOVERY_TIMEOUT;

const SECOND: Duration = Duration::from_secs(1);
const HOUR: Duration = Duration::from_secs(3_600);

#[tokio::test(flavor = "multi_thread")]
async fn the_fake_behaves_like_a_cluster() {
    let fake = Fake::new();
    check_conformance(&fake, |time| fake.advance(time)).await;

    // Scans cross pages and regions.
    let cluster = Cluster::start(ClusterShape::small()).await;
    cluster.split(&cluster.placement().await, vec!["d".into(), "ee".into()]).await;
    let options = ClientOptions { scan_page: 2, ..ClientOptions::default() };
    let client = Client::connect(&cluster.placement_addresses(), options).await.unwrap();
    check_conformance(&client, |_| {}).await;

    assert_eq!(refusals(&fake).await, refusals(&client).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_examples_run() {
    let cluster = Cluster::start(ClusterShape::small()).await;
    for (name, expected) in [
        (
            "counter",
            "visits: 100\nsold with order-17: 3\nsold with order-17: 3\nsold with order-18: 5\n",
        ),
        ("lease", "ada has the lease, and stalls\nbob has the lease\nada renews: false\n"),
        ("configuration", "{b\"config/level\": b\"info\"}\n{b\"config/level\": b\"debug\"}\n{}\n"),
        (
            "booking",
            "Snapshot: the room is booked twice\nSerializable: bob conflicts with booking/attic/09\n",
        ),
        ("transfer", "3 of 5 transfers done\nada 10, bob 90\n"),
        (
            "table",
            "York: Di (101), Ada (36)\nYork: Ada (36), Bob (9)\nYorkton: Di (101), Cy (70)\n",
        ),
    ] {
        let mut example = Command::new(quorate_test_support::example(name));
        example.env("QUORATE_PLACEMENT", cluster.placement_addresses().join(","));
        assert_eq!(
            quorate_test_support::run_to_exit(&mut example, &[name]).with_code(0).stdout,
            expected
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_job_queue_counts_each_job_once_while_a_store_is_killed() {
    let mut cluster = Cluster::start(ClusterShape::default()).await;
    let placement = cluster.placement().await;
    // The index, the jobs and the total each get a region.
    let boundary = |key: &str| Bytes::from(memcomparable::encode(key.as_bytes()));
    cluster.split(&placement, vec![boundary("queue/job/"), boundary("queue/total")]).await;
    cluster.wait_healthy().await;

    let (stdin, mut input) = std::io::pipe().unwrap();
    let path = cluster.home().join("job_queue.out");
    let mut command = Command::new(quorate_test_support::example("job_queue"));
    command.env("QUORATE_PLACEMENT", cluster.placement_addresses().join(","));
    command.stdin(stdin).stdout(File::create(&path).unwrap());
    let mut queue = BackgroundCommand::start(command);
    let output = || fs::read_to_string(&path).unwrap();

    (1..=60).for_each(|amount| writeln!(input, "{amount}").unwrap());
    until("some jobs are done", RECOVERY_TIMEOUT, || {
        (output().lines().count() >= 10).then_some(()).ok_or_else(output)
    });
    let leader = eventually("the total has a leader", RECOVERY_TIMEOUT, || async {
        let info = placement.get_region(boundary("queue/total")).await;
        info.map_err(|error| error.to_string())?.leader.ok_or_else(|| "no leader".to_owned())
    })
    .await;
    let victim = cluster.store_ids().iter().position(|id| *id == leader.store).unwrap();
    cluster.stores[victim].kill();
    (61..=90).for_each(|amount| writeln!(input, "{amount}").unwrap());
    drop(input);
    assert!(until("the queue is empty", 3 * RECOVERY_TIMEOUT, || queue.exit_status()).success());

    let output = output();
    let (jobs, total) = output.trim_end().rsplit_once('\n').unwrap();
    assert_eq!(total, "total: 90 jobs, sum 4095");
    let parse = |line: &str| -> Option<(u32, u32)> {
        let (amount, delivery) = line.strip_prefix("job ")?.split_once(" done in delivery ")?;
        Some((amount.parse().ok()?, delivery.parse().ok()?))
    };
    let mut jobs: Vec<_> = jobs.lines().map(|line| parse(line).unwrap()).collect();
    jobs.sort_unstable();
    assert!(jobs.iter().map(|(amount, _)| *amount).eq(1..=90), "{output}");
    // The example abandons the first lease of every tenth job.
    assert!(jobs.iter().all(|(amount, delivery)| amount % 10 != 0 || *delivery > 1), "{output}");
}

/// Runs the conformance suite. `advance_clock` affects only the fake, not a real cluster.
async fn check_conformance(kv: &impl RawKv, advance_clock: impl Fn(Duration)) {
    ranges(kv).await;
    swaps_and_increments(kv).await;
    watches(kv).await;
    times_to_live(kv, advance_clock).await;
}

fn some(value: &'static str) -> Option<Bytes> {
    Some(value.into())
}

fn put(key: &'static str, value: &'static str) -> WatchEvent {
    WatchEvent::Put { key: key.into(), value: value.into() }
}

async fn keys(scan: Scan) -> String {
    String::from_utf8(scan.keys().try_collect::<Vec<_>>().await.unwrap().concat()).unwrap()
}

async fn next(watch: &mut impl WatchStream) -> WatchEvent {
    tokio::time::timeout(RECOVERY_TIMEOUT, watch.next()).await.unwrap().unwrap().unwrap()
}

async fn ranges(kv: &impl RawKv) {
    let pairs = Vec::from_iter((b'a'..=b'g').map(|it| (vec![it].into(), vec![it; 2].into())));
    kv.batch_put(pairs.clone()).await.unwrap();
    assert_eq!(kv.range(..).try_collect::<Vec<_>>().await.unwrap(), pairs);
    assert_eq!(keys(kv.range(..).rev()).await, "gfedcba");
    assert_eq!(keys(kv.range("b".."f")).await, "bcde");
    assert_eq!(keys(kv.range("b"..="f").rev()).await, "fedcb");
    assert_eq!(keys(kv.range("c"..).limit(3)).await, "cde");
    assert_eq!(keys(kv.range(.."f").rev().limit(3)).await, "edc");
    assert_eq!(keys(kv.range("c".."c")).await + &keys(kv.range(..).limit(0)).await, "");

    // A scan that is reversed midway returns no key twice.
    let mut scan = kv.range(..).limit(6);
    assert_eq!(scan.try_next().await.unwrap().as_ref(), pairs.first());
    scan = scan.rev();
    assert_eq!(scan.try_next().await.unwrap().as_ref(), pairs.last());
    assert_eq!(keys(scan).await, "fedc");

    // Pages are fetched lazily.
    let mut scan = kv.range(..);
    scan.try_next().await.unwrap();
    kv.batch_delete(vec!["g".into(), "c".into(), "none".into()]).await.unwrap();
    assert_eq!(scan.count().await, 4);

    kv.delete_range("b", "f").await.unwrap();
    let found = kv.batch_get(vec!["f".into(), "b".into(), "a".into()]).await.unwrap();
    assert_eq!(found, [("f".into(), some("ff")), ("b".into(), None), ("a".into(), some("aa"))]);
    let mut sum = Checksum::of(b"a", b"aa");
    sum += Checksum::of(b"f", b"ff");
    assert_eq!(kv.checksum(..).await, Ok(sum));

    // The range of this prefix has no end.
    let last = prefix(b"\xff");
    kv.put(&b"\xff\xff"[..], "v").await.unwrap();
    kv.delete_from(last.start).await.unwrap();
    assert_eq!(kv.checksum(..).await, Ok(sum));
    kv.delete_before("f").await.unwrap();
    assert_eq!(keys(kv.range(..)).await, "f");
    kv.delete_all().await.unwrap();
    assert_eq!(keys(kv.range(..)).await, "");
}

async fn swaps_and_increments(kv: &impl RawKv) {
    assert_eq!(kv.compare_and_swap("k", some(""), "x").await, Ok(Swap::Found(None)));
    assert_eq!(kv.compare_and_swap("k", None, "").await, Ok(Swap::Swapped));
    assert_eq!(kv.compare_and_swap("k", None, "x").await, Ok(Swap::Found(some(""))));
    assert_eq!(kv.compare_and_swap("k", some(""), "5").await, Ok(Swap::Swapped));
    assert_eq!(kv.increment("k", -7).await, Ok(-2));
    assert_eq!(kv.get("k").await, Ok(some("-2")));
    kv.delete("k").await.unwrap();
    assert_eq!(kv.increment("k", 3).await, Ok(3));
}

async fn watches(kv: &impl RawKv) {
    kv.put("w/a", "before").await.unwrap();
    let mut watch = kv.watch(prefix("w/")).await.unwrap();
    kv.put("w", "beside").await.unwrap();
    let pairs = [("w/b", "0"), ("w/a", "1"), ("w/b", "2")];
    kv.batch_put(pairs.map(|(key, value)| (key.into(), value.into())).into()).await.unwrap();
    assert_eq!(next(&mut watch).await, put("w/a", "1"));

    let revision = watch.revision().to_string();
    drop(watch);
    assert_ne!(kv.compare_and_swap("w/a", None, "x").await.unwrap(), Swap::Swapped);
    kv.delete_range("w/a", "w/a").await.unwrap();
    kv.increment("w/a", 2).await.unwrap();
    kv.delete("w/none").await.unwrap();
    kv.delete_range("w", "w/b").await.unwrap();
    let mut watch = kv.resume_watch(&revision.parse().unwrap());
    assert_eq!(next(&mut watch).await, put("w/b", "2"));
    assert_eq!(next(&mut watch).await, put("w/a", "3"));
    assert_eq!(next(&mut watch).await, WatchEvent::Delete { key: "w/none".into() });
    let range = KeyRange::new("w/", "w/b");
    assert_eq!(next(&mut watch).await, WatchEvent::DeleteRange { range });
}

async fn times_to_live(kv: &impl RawKv, advance_clock: impl Fn(Duration)) {
    kv.batch_put_with_ttl(vec![("t1".into(), "1".into())], HOUR).await.unwrap();
    kv.increment("t1", 1).await.unwrap();
    assert_eq!(kv.compare_and_swap_with_ttl("t2", None, "", HOUR).await, Ok(Swap::Swapped));
    for key in ["t1", "t2"] {
        let ttl = kv.ttl(key).await;
        assert!(
            matches!(ttl, Ok(Some(Ttl::Left(left))) if left.abs_diff(HOUR) < HOUR / 2),
            "{ttl:?}"
        );
    }
    kv.put("t2", "").await.unwrap();
    assert_eq!(kv.ttl("t2").await, Ok(Some(Ttl::Forever)));

    let mut watch = kv.watch(only("t3")).await.unwrap();
    kv.put_with_ttl("t3", "short", SECOND).await.unwrap();
    advance_clock(SECOND);
    assert_eq!(next(&mut watch).await, put("t3", "short"));
    assert_eq!(next(&mut watch).await, WatchEvent::Expire { key: "t3".into() });
    assert_eq!((kv.get("t3").await, kv.ttl("t3").await), (Ok(None), Ok(None)));
    assert_eq!(keys(kv.range(prefix("t"))).await, "t1t2");
}

async fn refusals(kv: &impl RawKv) -> Vec<Error> {
    let long = || Bytes::from(vec![b'k'; MAX_KEY_BYTES + 2]);
    let large = || Bytes::from(vec![0; MAX_VALUE_BYTES + 1]);
    kv.put("text", "one").await.unwrap();
    kv.put("full", i64::MAX.to_string()).await.unwrap();
    let before = kv.checksum(..).await.unwrap();
    let refusals = vec![
        kv.get("").await.unwrap_err(),
        kv.ttl(long()).await.unwrap_err(),
        kv.put("k", large()).await.unwrap_err(),
        kv.put_with_ttl("k", "v", Duration::ZERO).await.unwrap_err(),
        kv.delete("").await.unwrap_err(),
        kv.compare_and_swap("", None, "v").await.unwrap_err(),
        kv.compare_and_swap_with_ttl("k", None, "v", Duration::ZERO).await.unwrap_err(),
        kv.increment("", 1).await.unwrap_err(),
        kv.increment("text", 1).await.unwrap_err(),
        kv.increment("full", 1).await.unwrap_err(),
        kv.batch_get(vec![long()]).await.unwrap_err(),
        kv.batch_put(vec![("a".into(), "v".into()), ("b".into(), large())]).await.unwrap_err(),
        kv.batch_delete(vec!["full".into(), long()]).await.unwrap_err(),
        kv.delete_range("z", "a").await.unwrap_err(),
        kv.delete_range("a", "").await.unwrap_err(),
        kv.delete_range("", "z").await.unwrap_err(),
        kv.delete_range("", "").await.unwrap_err(),
        kv.delete_from("").await.unwrap_err(),
        kv.delete_before("").await.unwrap_err(),
        kv.checksum("z".."a").await.unwrap_err(),
        kv.range("z".."a").try_next().await.unwrap_err(),
        kv.range(long()..).try_next().await.unwrap_err(),
        kv.watch("z".."a").await.map(drop).unwrap_err(),
    ];
    assert_eq!(kv.checksum(..).await, Ok(before));
    refusals
}
