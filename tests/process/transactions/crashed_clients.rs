//! Clients that crash in the middle of a transaction. Other clients resolve their locks, and their
//! committed writes survive.
//!
//! Each client is this test binary run as a child process. It uses TiKV's Rust client and exits at
//! one of that client's failpoints.

use std::process::Command;
use std::time::Duration;

use quorate_client::change_feed::FeedOptions;
use quorate_test_support::{Cluster, eventually};
use tikv_client::{CheckLevel, Error, TransactionClient, TransactionOptions};

use super::{ACCOUNTS, account, start};

/// The environment variable that holds the crash point and placement's address.
const CRASH_VARIABLE: &str = "TEST_DEATH";
/// Timeout for locks to expire: pessimistic ones live for 20 s, others for 3 s.
const TIMEOUT: Duration = Duration::from_secs(60);

/// The crash points. Each uses its own key in every region, so that they do not conflict.
/// The client exits after a 2PC prewrite, an async commit prewrite, the commit of its primary, or
/// acquiring pessimistic locks, respectively.
const CRASH_POINTS: [&str; 4] = ["locked", "async", "committed", "pessimistic"];

/// Returns the keys of a crash point, one in each of the three regions.
fn keys(crash_point: &str) -> [Vec<u8>; 3] {
    let number = CRASH_POINTS.iter().position(|known| *known == crash_point).unwrap() as u32;
    [number, number + 4, number + 8].map(account)
}

#[test]
#[ignore = "not a test: a crashing client that other tests spawn"]
fn crashing_client() {
    let Ok(setting) = std::env::var(CRASH_VARIABLE) else { return };
    let (crash_point, placement) = setting.split_once('@').unwrap();
    // With a single thread, the client's background tasks never run before the exit.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let client = TransactionClient::new(vec![placement]).await.unwrap();
        let optimistic = TransactionOptions::new_optimistic;
        let options = match crash_point {
            "async" => optimistic().use_async_commit(),
            "pessimistic" => TransactionOptions::new_pessimistic(),
            _ => optimistic(),
        };
        let options = options.drop_check(CheckLevel::None);
        let mut txn = client.begin_with_options(options).await.unwrap();
        for key in keys(crash_point) {
            txn.put(key, "after").await.unwrap();
        }
        match crash_point {
            "pessimistic" => {}
            "committed" => drop(txn.commit().await.unwrap()),
            _ => {
                fail::cfg("after-prewrite", "return").unwrap();
                txn.commit().await.unwrap_err();
            }
        }
        std::process::exit(0);
    });
}

async fn read(client: &TransactionClient, crash_point: &str) -> Result<Vec<String>, Error> {
    let options = TransactionOptions::new_optimistic().read_only();
    let mut txn = client.begin_with_options(options).await?;
    let mut values = Vec::new();
    for key in keys(crash_point) {
        values.push(String::from_utf8(txn.get(key).await?.unwrap()).unwrap());
    }
    Ok(values)
}

async fn write(client: &TransactionClient, crash_point: &str) -> Result<(), Error> {
    let options = TransactionOptions::new_optimistic().drop_check(CheckLevel::None);
    let mut txn = client.begin_with_options(options).await?;
    for key in keys(crash_point) {
        txn.put(key, "new").await?;
    }
    txn.commit().await.map(drop)
}

/// Runs one client to each crash point.
fn leave_locks(cluster: &Cluster) {
    let placement = &cluster.placement_addresses()[0];
    for crash_point in CRASH_POINTS {
        let output = Command::new(std::env::current_exe().unwrap())
            .args([
                "transactions::crashed_clients::crashing_client",
                "--exact",
                "--ignored",
                "--nocapture",
            ])
            .env(CRASH_VARIABLE, format!("{crash_point}@{placement}"))
            .output()
            .unwrap();
        assert!(
            output.status.success(),
            "{crash_point}: {}",
            String::from_utf8_lossy(&output.stderr)
        );
    }
    let locks = cluster.quorate(&["txn", "locks", "-o", "plain"]).with_code(0).stdout;
    let lock_count = |crash_point: &str| {
        let names = keys(crash_point).map(|key| String::from_utf8(key).unwrap());
        names
            .iter()
            .filter(|name| locks.lines().any(|line| line.starts_with(name.as_str())))
            .count()
    };
    assert_eq!(CRASH_POINTS.map(lock_count), [3, 3, 2, 3], "{locks}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_change_feed_resolves_the_locks_of_crashed_clients() {
    let (cluster, _) = start().await;
    let client = cluster.client().await;
    let options = FeedOptions::default().after(client.placement().timestamp().await.unwrap());
    leave_locks(&cluster);
    let mut feed = client.change_feed(.., options).await.unwrap();
    let commits = super::change_feed::catch_up(&client, &mut feed).await.into_iter();
    let changed = commits.map(|it| Vec::from_iter(it.changes.into_iter().map(|it| it.key)));
    assert_eq!(Vec::from_iter(changed), [keys("async"), keys("committed")]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn locks_of_crashed_clients_are_resolved() {
    let (cluster, client) = start().await;
    let mut first = client.begin_optimistic().await.unwrap();
    for number in 0..ACCOUNTS {
        first.put(account(number), "before").await.unwrap();
    }
    first.commit().await.unwrap();
    leave_locks(&cluster);

    // Pessimistic locks do not block readers.
    for (crash_point, value) in [
        ("pessimistic", "before"),
        ("committed", "after"),
        ("async", "after"),
        ("locked", "before"),
    ] {
        let what = format!("reads of a crashed client's keys: {crash_point}");
        let found = eventually(&what, TIMEOUT, || async {
            read(&client, crash_point).await.map_err(|error| error.to_string())
        });
        assert_eq!(found.await, [value; 3], "{crash_point}");
    }
    for crash_point in CRASH_POINTS {
        let what = format!("writes to a crashed client's keys: {crash_point}");
        eventually(&what, TIMEOUT, || async {
            write(&client, crash_point).await.map_err(|error| error.to_string())
        })
        .await;
        assert_eq!(read(&client, crash_point).await.unwrap(), ["new"; 3], "{crash_point}");
    }
    let output = cluster.quorate(&["txn", "show", "account00", "-o", "plain"]).with_code(0).stdout;
    let values: Vec<_> = output.lines().filter_map(|line| line.rsplit('\t').next()).collect();
    assert_eq!(values, ["new", "before"], "{output}");
}
