//! Tests wall clocks that are wrong: one of them, which has no effect, or a majority.

use std::process::Command;
use std::time::{Duration, UNIX_EPOCH};

use quorate_proto::wire::kvrpcpb;
use quorate_test_support::tikv::TikvConnection;
use quorate_test_support::{
    Cluster, ClusterShape, WallClock, eventually, isolated, program, run_to_exit, until,
};

use crate::RECOVERY_TIMEOUT;
use crate::conditions::{await_event, metric};
use crate::placement::TimestampLoad;

const HOUR: Duration = Duration::from_secs(3_600);

/// Checks that each replica serves a stale read with a two-second bound locally.
async fn replicas_serve(cluster: &Cluster, when: &str) {
    let client = cluster.client().await;
    client.put("k", when.to_owned()).await.unwrap();
    for (node, id) in cluster.stores.iter().zip(cluster.store_ids()) {
        eventually(
            &format!("{} serves stale reads ({when})", node.name),
            RECOVERY_TIMEOUT,
            || async {
                let region = client.locate("k").await.map_err(|error| error.to_string())?.region;
                let context = kvrpcpb::Context {
                    region_id: region.id.0,
                    region_epoch: Some(region.epoch.into()),
                    peer: region.peer_on(id).copied().map(Into::into),
                    stale_read: true,
                    stale_ms: 2_000,
                    ..Default::default()
                };
                let key = "k".into();
                let request =
                    kvrpcpb::RawGetRequest { context: Some(context), key, ..Default::default() };
                let mut store = TikvConnection::connect(&node.address)
                    .await
                    .map_err(|error| error.to_string())?;
                let response = store.kv::<_, kvrpcpb::RawGetResponse>("RawGet", request).await;
                let response = response.map_err(|error| error.to_string())?;
                match response.region_error {
                    None => Ok(()),
                    Some(error) => Err(format!("{error:?}")),
                }
            },
        )
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn timestamps_stay_monotonic_when_a_majority_of_fast_clocks_is_corrected() {
    let mut cluster = Cluster::start(ClusterShape::default()).await;
    let clock = match WallClock::new(cluster.home()) {
        Ok(clock) => clock,
        Err(error) => return crate::skip(error),
    };
    // Give two members the fake clock, and later make one of them the leader.
    let skewed_member = (cluster.placement_leader().await + 1) % 3;
    for member in [skewed_member, (skewed_member + 1) % 3] {
        clock.install(&mut cluster.placements[member]);
        cluster.placements[member].kill();
        cluster.placements[member].start();
        cluster.wait_healthy().await;
    }
    let timestamp_load = TimestampLoad::start(&cluster, 2).await;
    let placement = cluster.placement().await;
    let before_skew = placement.timestamp().await.unwrap();
    clock.set_ahead(HOUR).unwrap();
    cluster.make_placement_leader(skewed_member).await;
    let ahead = eventually("time is an hour ahead", RECOVERY_TIMEOUT, || async {
        let now = placement.timestamp().await.map_err(|error| error.to_string())?;
        let ahead = now.physical_ms - before_skew.physical_ms;
        if ahead >= 3_500_000 { Ok(now) } else { Err(format!("{ahead} ms")) }
    })
    .await;
    timestamp_load.await_progress("with a clock an hour ahead").await;
    replicas_serve(&cluster, "an hour ahead").await;

    let name = cluster.placements[skewed_member].name.clone();
    await_event(&cluster, "clock-jumped", &[&name, "ahead by 3600 s"]).await;

    // Correct the clock by an hour. Timestamps must not go back.
    clock.set_ahead(Duration::ZERO).unwrap();
    let after = placement.timestamp().await.unwrap();
    assert!(after > ahead, "timestamp {after:?} is not after {ahead:?}");
    timestamp_load.await_progress("after the clock is corrected").await;
    replicas_serve(&cluster, "corrected").await;
    await_event(&cluster, "clock-jumped", &[&name, "back by 3600 s"]).await;
    assert_eq!(metric(&cluster.placements[skewed_member], "quorate_clock_jumps_total"), 2);
    assert_eq!(metric(&cluster.stores[0], "quorate_clock_jumps_total"), 0);
    // Restart a store and change the leader, so that both start from the corrected clocks.
    cluster.stores[0].kill();
    cluster.stores[0].start();
    cluster.placements[skewed_member].kill();
    eventually("another member leads", RECOVERY_TIMEOUT, || async {
        let now = placement.timestamp().await.map_err(|error| error.to_string())?;
        if now > after { Ok(()) } else { Err(format!("{now:?} is not after {after:?}")) }
    })
    .await;
    cluster.placements[skewed_member].start();
    cluster.wait_healthy().await;
    replicas_serve(&cluster, "another leader").await;
    timestamp_load.await_progress("from another leader").await;
    timestamp_load.check().await;
}

/// Waits until `status` exits with `code` and prints all `fragments`.
pub(crate) fn await_status(cluster: &Cluster, code: i32, fragments: &[&str]) {
    until(&format!("status says {fragments:?}"), RECOVERY_TIMEOUT, || {
        let output = cluster.quorate(&["status", "-o", "plain"]);
        let has_all = fragments.iter().all(|it| output.stdout.contains(it));
        if output.code == code && has_all { Ok(()) } else { Err(format!("{output:?}")) }
    });
}

/// Returns how far a new timestamp is ahead of the system clock, to the nearest hour.
async fn lead_hours(cluster: &Cluster) -> i64 {
    let timestamp = cluster.placement().await.timestamp().await.unwrap();
    let lead = timestamp.physical_ms as f64 / 1e3 - UNIX_EPOCH.elapsed().unwrap().as_secs_f64();
    (lead / 3_600.0).round() as i64
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_wrong_clock_is_named_and_has_no_effect() {
    let mut cluster = Cluster::start(ClusterShape { stores: 1, ..ClusterShape::default() }).await;
    let (wrong, others) = match [(); 2].map(|()| WallClock::new(cluster.home())) {
        [Ok(wrong), Ok(others)] => (wrong, others),
        [Err(error), _] | [_, Err(error)] => return crate::skip(error),
    };
    let client = cluster.client().await;
    client.put_with_ttl("token", "v", 4 * HOUR).await.unwrap();
    wrong.shift(8 * 3_600).unwrap();
    for node in [&mut cluster.placements[0], &mut cluster.stores[0]] {
        wrong.install(node);
        node.kill();
        node.start();
    }
    cluster.wait_healthy().await;
    cluster.make_placement_leader(0).await;
    let run_with_wrong_clock = |arguments: &[&str]| {
        let mut command = isolated(Command::new(program()), cluster.home());
        wrong.apply_to(command.env("QUORATE_PLACEMENT", cluster.placement_addresses().join(",")));
        run_to_exit(command.args(arguments), arguments)
    };
    for (hours, offset, opposite) in [(8, "ahead of", "behind"), (-8, "behind", "ahead of")] {
        wrong.shift(hours * 3_600).unwrap();
        let [member, store] = ["placement-1".to_owned(), cluster.store_ids()[0].to_string()]
            .map(|process| format!("{process} has a clock 8 h {offset}"));
        assert_eq!(lead_hours(&cluster).await, 0);
        await_status(&cluster, 2, &[&member, &store]);
        let own_offset = format!("8 h {opposite} the clock of this machine");
        // `status` omits the line if it cannot read placement's clock, as during an election.
        until(&own_offset, RECOVERY_TIMEOUT, || {
            let status = run_with_wrong_clock(&["status", "-o", "plain"]);
            status.stdout.contains(&own_offset).then_some(()).ok_or(format!("{status:?}"))
        });
        run_with_wrong_clock(&["kv", "put", "own", "v", "--ttl", "1h"]).with_code(0);
        for key in ["token", "own"] {
            assert!(client.get(key).await.unwrap().is_some(), "{key} has expired");
        }
    }

    // Two members start after a month, one of them with a wrong clock.
    cluster.placements.iter_mut().for_each(|member| member.kill());
    others.shift(720 * 3_600).unwrap();
    wrong.shift(728 * 3_600).unwrap();
    others.install(&mut cluster.placements[1]);
    cluster.placements[..2].iter_mut().for_each(|member| member.start());
    cluster.placement_leader().await;
    assert_eq!(lead_hours(&cluster).await, 720);
}
