//! Learners that a split copies to new regions.

use quorate_proto::Role;
use quorate_proto::wire::placement::ChangeReplicaRequest;
use quorate_test_support::{Cluster, ClusterShape, eventually};

use crate::membership::{
    ALLOW_PROMOTIONS, BLOCK_PROMOTIONS, CHANGE_TIMEOUT, change_replicas, change_settings,
    pause_balance, region_of,
};
use crate::run_cli;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_import_during_a_move_leaves_no_learner_behind() {
    let shape = ClusterShape { placements: 1, ..ClusterShape::default() }
        .store_flag("--split-region-keys=1000")
        .store_flag("--split-check-interval-ms=500");
    let mut cluster = Cluster::start(shape).await;
    let placement = cluster.placement().await;
    pause_balance(&placement).await;
    change_settings(&placement, &[BLOCK_PROMOTIONS]).await;
    let (from, to) = (cluster.store_ids()[0], cluster.join_store(&[]));
    let request = ChangeReplicaRequest {
        region_id: region_of(&placement, b'k').await.id.0,
        add_store_id: to.0,
        remove_store_id: from.0,
        analytics: false,
    };
    change_replicas(&placement, request).await;
    let cluster = &cluster;
    let await_regions = |what: &'static str, min_count: usize| {
        eventually(what, CHANGE_TIMEOUT, move || async move {
            let mut regions = cluster.try_covering_regions().await?;
            regions.retain(|it| !it.region.is_sentinel());
            let all_match = regions
                .iter()
                .all(|it| it.region.peer_on(to).is_some_and(|peer| peer.role == Role::Learner));
            if all_match && regions.len() >= min_count {
                Ok(())
            } else {
                Err(format!("{regions:?}"))
            }
        })
    };
    await_regions("the learner has joined", 1).await;
    run_cli(cluster, "bench --keys 8000 --value-size 10 --load --prepare").with_code(0);
    await_regions("the region has split", 5).await;
    change_settings(&placement, &[ALLOW_PROMOTIONS]).await;
    eventually("every region has three replicas", CHANGE_TIMEOUT, || async {
        let regions = cluster.try_covering_regions().await?;
        let surplus = regions.iter().find(|it| it.region.peers.len() != 3);
        surplus.map_or(Ok(()), |it| Err(format!("{it:?}")))
    })
    .await;
}
