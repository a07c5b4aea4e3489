//! An unavailable region stops only the watches and leases of its own keys.

use quorate_test_support::{Cluster, ClusterShape, until};

use super::session::{Session, TIMEOUT, next_keys, split_at};
use crate::run_cli;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watches_and_leases_depend_only_on_the_regions_of_their_keys() {
    let mut cluster = Cluster::start(ClusterShape::small()).await;
    run_cli(&cluster, "settings set schedule.paused=balance-region,hot-region").with_code(0);
    let mut gateway = cluster.start_gateway(1, &[]);
    let session = Session::new(&gateway);
    split_at(&cluster, &["m/", "m0"]).await;
    let (first, second) = (cluster.store_ids()[0], cluster.join_store(&[]));
    let region = cluster.covering_regions().await[1].region.id;
    until("the region moves", TIMEOUT, || {
        let output = run_cli(&cluster, &format!("region move-replica {region} {first} {second}"));
        let log = cluster.stores[0].log_text();
        log.contains("removed a replica").then_some(()).ok_or(output.stderr)
    });
    let before = session.put("m/old", 0).await;
    let mut healthy = session.watch_keys("z/", "z0", 0).await;
    let mut affected = session.watch_keys("m/", "z0", before + 1).await;

    cluster.stores[1].kill();
    let written = session.put("z/1", 0).await;
    assert_eq!(next_keys(&mut healthy).await, ["z/1"]);
    // On a slow machine, the lease may expire before it has its key.
    loop {
        session.grant(1, 3).await;
        if session.kv().put(super::session::put_request("z/lock", 1)).await.is_ok() {
            break;
        }
    }
    for _ in ["put", "deletion"] {
        assert_eq!(next_keys(&mut healthy).await, ["z/lock"]);
    }

    // A gateway also starts meanwhile, and serves watchers on both sides of the region.
    let late = cluster.start_gateway(2, &[]);
    let last = Session::new(&late).put("a", 0).await;
    let mut resumed = Session::new(&late).watch_keys("z/1", "z/2", written).await;
    assert_eq!(next_keys(&mut resumed).await, ["z/1"]);
    assert_eq!(next_keys(&mut Session::new(&late).watch_keys("a", "b", last).await).await, ["a"]);

    cluster.stores[1].start();
    Session::new(&late).put("m/new", 0).await;
    let mut keys = Vec::new();
    while keys.len() < 4 {
        keys.extend(next_keys(&mut affected).await);
    }
    assert_eq!(keys, ["z/1", "z/lock", "z/lock", "m/new"]);
    assert!(!gateway.has_exited());
}
