//! Tests of manual merges: refusals, and progress reporting until completion.

use quorate_placement::PlacementConfig;
use quorate_proto::wire::placement::admin_client::AdminClient;
use quorate_proto::wire::{pdpb, placement as wire};
use tonic::Code;

use crate::support::{
    FakeStore, Member, channel, eventually, header, join_request, page, single_member_config,
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_requested_merge_runs_to_completion() {
    let dir = tempfile::tempdir().unwrap();
    let member =
        Member::start_ready(PlacementConfig { replicas: 1, ..single_member_config(dir.path()) })
            .await;
    let mut store = FakeStore::start(member.placement(), join_request(1), true).await;
    let cluster_id = store.joined.cluster_id;
    let right = store.split_at("m").await.regions[0].id;
    let regions: Vec<u64> = store.regions.keys().copied().collect();
    let [left, sentinel] = [regions[0], regions[1]];

    let mut admin = AdminClient::new(channel(&member.address));
    let request = |source_id, target_id| wire::MergeRegionRequest { source_id, target_id };
    for (source, target, code, message) in [
        (0, 0, Code::InvalidArgument, "name a region"),
        (999, 0, Code::NotFound, "r999 is not known"),
        (left, 999, Code::NotFound, "r999 is not known"),
        (left, left, Code::FailedPrecondition, "cannot be merged into itself"),
        (right, sentinel, Code::FailedPrecondition, "the cluster's last region"),
        (left, sentinel, Code::FailedPrecondition, "the cluster's last region"),
    ] {
        let refused = admin.merge_region(request(source, target)).await.unwrap_err();
        assert_eq!(refused.code(), code, "{refused}");
        assert!(refused.message().contains(message), "{refused}");
    }

    let response = admin.merge_region(request(right, 0)).await.unwrap().into_inner();
    assert_eq!(response.target_id, left);
    let req = wire::OperatorsRequest { operator_id: response.operator_id, ended: true };
    let operators = admin.operators(req).await.unwrap().into_inner().operators;
    let steps = [
        format!("freeze r{right}"),
        format!("every replica of r{right} has caught up"),
        format!("r{left} absorbs r{right}"),
    ];
    assert_eq!((operators[0].kind.as_str(), operators[0].steps.as_slice()), ("merge", &steps[..]));
    let busy = admin.merge_region(request(left, right)).await.unwrap_err();
    assert!(busy.message().contains("is busy with operator"), "{busy}");
    assert!(matches!(store.execute_order().await, wire::order::Step::PrepareMerge(_)));
    let explain = wire::ExplainRegionRequest { region_id: right };
    let frozen = format!("frozen for a merge into r{left}");
    eventually("the region is known to be frozen", async || {
        admin.explain_region(explain).await.unwrap().into_inner().state == frozen
    })
    .await;
    assert!(matches!(store.execute_order().await, wire::order::Step::CommitMerge(_)));
    eventually("the operator has ended", async || {
        let operators = admin.operators(req).await.unwrap().into_inner().operators;
        operators[0].ended == "done" && operators[0].done == 3
    })
    .await;
    let find = pdpb::GetRegionRequest { header: header(cluster_id), region_key: "z".into() };
    let found = member.pd().get_region(find).await.unwrap().into_inner().region.unwrap();
    assert_eq!(found.id, left);
    let (_, metrics) = page(&member.status_address, "/metrics").await.unwrap();
    assert!(metrics.contains("quorate_placement_operators_ended{end=\"done\"} 2"), "{metrics}");
    member.stop().await;
}
