//! The supply of revisions: fine ones, and what uses them up.

use quorate_test_support::{Cluster, ClusterShape, TestProcess, eventually, until};

use super::import::start_source;
use super::session::{Session, TIMEOUT, next, next_keys, start};
use crate::conditions::metric;
use crate::run_cli;

const FINE: &str = "--fine-revisions";
const DEFAULT_PER_MS: u64 = 128;
const FINE_PER_MS: u64 = 2_048;

/// Returns how many revisions pass in a millisecond, from the commits of two puts.
async fn revisions_per_ms(cluster: &Cluster, session: &Session) -> u64 {
    let client = cluster.client().await;
    let put = async || {
        let revision = session.put("probe", 0).await;
        let row = client.begin().await.unwrap().get_versioned("__etcd/k/probe").await.unwrap();
        (revision as u64, row.unwrap().commit_ts.as_u64())
    };
    let (first_revision, first_commit) = put().await;
    let (second_revision, second_commit) = put().await;
    ((second_revision - first_revision) << 18) / (second_commit - first_commit)
}

fn await_log(gateway: &TestProcess, text: &str) {
    until(text, TIMEOUT, || {
        let log = gateway.log_text();
        log.contains(text).then_some(()).ok_or(log)
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn empty_data_gets_fine_revisions_which_resets_and_restores_keep() {
    let repository = tempfile::tempdir().unwrap();
    let link =
        |it: &Cluster| std::os::unix::fs::symlink(&repository, it.home().join("repo")).unwrap();
    let (cluster, plain_gateway, plain) = start().await;
    link(&cluster);
    let before = plain.revision().await;
    let mut watch = plain.watch(before + 1).await;
    let gateway = cluster.start_gateway(2, &[FINE]);
    let session = Session::new(&gateway);
    next(&mut watch).await.unwrap_err();
    assert!(plain.revision().await > before);
    assert_eq!(revisions_per_ms(&cluster, &plain).await, FINE_PER_MS);

    // Only a write moves the revision, and every gateway reports it at once.
    let placement = cluster.placement().await;
    let mut watch = plain.watch(0).await;
    for _ in 0..20 {
        let written = session.put("a", 0).await;
        placement.timestamp_block(1_000).await.unwrap();
        assert_eq!([plain.revision().await, session.revision().await], [written; 2]);
        assert_eq!(next_keys(&mut watch).await, ["a"]);
    }

    let above = 1_i64 << 50;
    run_cli(&cluster, &format!("etcd reset --above {above}")).with_code(0);
    assert_eq!(revisions_per_ms(&cluster, &plain).await, FINE_PER_MS);
    let saved = session.list().await;
    run_cli(&cluster, "backup create repo").with_code(0);
    let seen = session.put("lost", 0).await;
    assert!(seen > above);
    drop((plain_gateway, gateway, cluster));

    let (cluster, _gateway, session) = start().await;
    link(&cluster);
    run_cli(&cluster, "backup restore repo latest").with_code(0);
    run_cli(&cluster, "etcd reset").with_code(0);
    assert_eq!(session.list().await, saved);
    assert!(session.revision().await > seen);
    assert_eq!(revisions_per_ms(&cluster, &session).await, FINE_PER_MS);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn data_with_keys_gets_fine_revisions_only_by_an_import() {
    let cluster = Cluster::start(ClusterShape::small()).await;
    let [_placement, _store, mut source_gateway] = start_source(cluster.home(), &[]);
    let source = Session::new(&source_gateway);
    let written = source.put("a", 0).await;
    source_gateway.kill();
    source_gateway.replace_flag(FINE);
    source_gateway.start();
    await_log(&source_gateway, "fine_revisions has no effect");
    assert_eq!(source.list_at(written).await.unwrap().count, 1, "the history must stay");

    let import = format!("etcd import {} --idle 0s {FINE}", source_gateway.address);
    run_cli(&cluster, &import).with_code(0);
    let gateway = cluster.start_gateway(1, &[]);
    let target = Session::new(&gateway);
    assert_eq!(target.list().await, source.list().await);
    assert_eq!(revisions_per_ms(&cluster, &target).await, FINE_PER_MS);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_put_of_a_forgotten_key_takes_one_revision() {
    const KEYS: u64 = 100;
    const BLOCK: u64 = 2_048;
    let (cluster, mut gateway, session) = start().await;
    assert_eq!(revisions_per_ms(&cluster, &session).await, DEFAULT_PER_MS);
    let too_high = run_cli(&cluster, &format!("etcd reset --above {}", 1_i64 << 50));
    too_high.assert_fails(1, &["must be less than"]);
    session.fill("", 1, 0).await;
    gateway.kill();
    gateway.start();
    session.revision().await;

    let blocks = || metric(&cluster.placements[0], "quorate_placement_timestamps_total") / BLOCK;
    let before = blocks();
    for key in 0..KEYS {
        session.put(&format!("0/{key}"), 0).await;
    }
    // A round of the change feed can overtake a revision, and the write then needs another.
    let used = blocks() - before;
    assert!((KEYS..KEYS * 7 / 4).contains(&used), "{used}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn status_names_the_way_out_while_the_revisions_are_used_up() {
    let cluster = Cluster::start(ClusterShape::small()).await;
    let placement = cluster.placement().await;
    // Blocks of half a millisecond use up the supply with few requests. Placement serves a burst of
    // each client after one wait, so several clients reach the limit on any machine.
    let mut writers = tokio::task::JoinSet::new();
    for _ in 0..32 {
        let placement = cluster.placement().await;
        writers.spawn(async move {
            loop {
                placement.timestamp_block(130_000).await.ok();
            }
        });
    }
    let status = || tokio::task::block_in_place(|| run_cli(&cluster, "status -o table"));
    eventually("the status warns", TIMEOUT, || async {
        let output = status();
        let warns = output.code == 0 && output.stdout.contains("etcd import --fine-revisions");
        warns.then_some(()).ok_or(output.stdout)
    })
    .await;
    let page = cluster.placements[0].page("/metrics").unwrap().body;
    assert!(!page.contains("\nquorate_placement_revisions_used_ratio 0\n"), "{page}");

    writers.shutdown().await;
    placement.timestamp().await.unwrap();
    eventually("the warning ends", TIMEOUT, || async {
        let output = status().stdout;
        (!output.contains("revisions")).then_some(()).ok_or(output)
    })
    .await;
}
