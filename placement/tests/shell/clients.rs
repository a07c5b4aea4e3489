//! Tests of the requests that TiKV's clients make, in their usual order.

use quorate_proto::limits::SENTINEL_START;
use quorate_proto::route::RouteTag;
use quorate_proto::wire::etcdserverpb::RangeRequest;
use quorate_proto::wire::etcdserverpb::kv_client::KvClient;
use quorate_proto::wire::health::HealthCheckRequest;
use quorate_proto::wire::health::health_check_response::ServingStatus;
use quorate_proto::wire::health::health_client::HealthClient;
use quorate_proto::wire::keyspacepb::LoadKeyspaceRequest;
use quorate_proto::wire::keyspacepb::keyspace_client::KeyspaceClient;
use quorate_proto::wire::pdpb;
use quorate_proto::wire::placement::RawClientReport;
use quorate_proto::wire::placement::routes_client::RoutesClient;
use quorate_proto::{Tso, memcomparable};
use tokio_stream::StreamExt as _;

use crate::support::{
    FakeStore, Member, channel, cluster_id, eventually, header, join_request, page,
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_starts_finds_its_regions_and_gets_timestamps() {
    let (_dir, member) = Member::start_single().await;
    let mut pd = member.pd();

    let members = member.members().await.unwrap();
    let id = members.header.unwrap().cluster_id;
    assert!(id > 0);
    let leader = members.leader.unwrap();
    assert_eq!(leader.client_urls, [format!("http://{}", member.address)]);
    assert_eq!((leader.member_id, leader.name.as_str()), (1, "placement-1"));

    // No store has joined yet. The error is reported in the header.
    let request = pdpb::GetRegionRequest { header: header(id), region_key: "k".into() };
    let early = pd.get_region(request.clone()).await.unwrap().into_inner();
    let error = early.header.unwrap().error.unwrap();
    assert_eq!(error.r#type(), pdpb::ErrorType::NotBootstrapped);
    assert!(error.message.contains("1 more store"), "{}", error.message);

    let store = FakeStore::start(member.placement(), join_request(1), true).await;
    let found = pd.get_region(request.clone()).await.unwrap().into_inner();
    assert_eq!(found.header.unwrap().error, None);
    let region = found.region.unwrap();
    assert_eq!((region.start_key.as_ref(), region.end_key.as_ref()), (&b""[..], SENTINEL_START));
    assert_eq!(found.leader.unwrap().store_id, store.joined.store_id);

    let last = pdpb::GetRegionRequest { header: header(id), region_key: vec![0xff, 0xff].into() };
    let last = pd.get_region(last).await.unwrap().into_inner().region.unwrap();
    assert_eq!(last.start_key.as_ref(), SENTINEL_START);
    let before = pdpb::GetRegionRequest { header: header(id), region_key: last.start_key.clone() };
    let before = pd.get_prev_region(before).await.unwrap().into_inner().region.unwrap();
    assert_eq!(before.id, region.id);
    let by_id = pdpb::GetRegionByIdRequest { header: header(id), region_id: last.id };
    assert_eq!(pd.get_region_by_id(by_id).await.unwrap().into_inner().region.unwrap().id, last.id);

    let scan = pdpb::ScanRegionsRequest { header: header(id), ..Default::default() };
    let scanned = pd.scan_regions(scan).await.unwrap().into_inner();
    assert_eq!((scanned.regions.len(), scanned.region_metas.len()), (2, 2));
    let ranges = vec![pdpb::KeyRange::default(), pdpb::KeyRange::default()];
    let scan = pdpb::BatchScanRegionsRequest {
        header: header(id),
        ranges,
        contain_all_key_range: true,
        ..Default::default()
    };
    let scanned = pd.batch_scan_regions(scan).await.unwrap().into_inner();
    assert_eq!(scanned.header.unwrap().error, None);
    assert_eq!(scanned.regions.len(), 4);

    let ask = |store_id| pdpb::GetStoreRequest { header: header(id), store_id };
    let known = pd.get_store(ask(1)).await.unwrap().into_inner();
    assert_eq!(known.store.unwrap().address, "127.0.0.1:20001");
    let unknown = pd.get_store(ask(99)).await.unwrap().into_inner();
    assert!(unknown.header.unwrap().error.unwrap().message.contains("s99 is not known"));
    assert!(unknown.store.is_some(), "clients unwrap the store field");
    let all = pdpb::GetAllStoresRequest { header: header(id), exclude_tombstone_stores: true };
    assert_eq!(pd.get_all_stores(all).await.unwrap().into_inner().stores.len(), 1);

    // Placement itself would soon raise a safe point that is older than the retention.
    let now = pd.get_min_ts(pdpb::GetMinTsRequest { header: header(id) }).await.unwrap();
    let recent = Tso::of_ms(now.into_inner().timestamp.unwrap().physical as u64 - 1_000).0;
    let raise = |by| pdpb::UpdateGcSafePointRequest { header: header(id), safe_point: recent + by };
    for (requested, expected) in [(100, 100), (50, 100), (200, 200)] {
        let response = pd.update_gc_safe_point(raise(requested)).await.unwrap().into_inner();
        assert_eq!(response.new_safe_point, recent + expected);
    }
    let state = pdpb::GetGcStateRequest { header: header(id), keyspace_scope: None };
    let state = pd.get_gc_state(state).await.unwrap().into_inner().gc_state.unwrap();
    assert_eq!(state.gc_safe_point, recent + 200);

    let wrong = pdpb::GetRegionRequest { header: header(id + 1), region_key: "k".into() };
    let refused = pd.get_region(wrong).await.unwrap().into_inner();
    let error = refused.header.unwrap().error.unwrap();
    assert!(error.message.contains(&format!("this is cluster {id}")), "{}", error.message);
    assert!(refused.region.is_none());
    member.stop().await;
}

/// Covers the requests that a transactional client makes in addition to region lookups.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_transactional_client_gets_its_routes() {
    let (_dir, member) = Member::start_single().await;
    let _store = FakeStore::start(member.placement(), join_request(1), true).await;
    let mut pd = member.pd();
    let id = cluster_id(&mut pd).await;

    let mut etcd = KvClient::new(channel(&member.address));
    let key = "/tidb/store/gcworker/saved_safe_point".into();
    let saved = etcd.range(RangeRequest { key, range_end: Default::default() }).await.unwrap();
    assert_eq!(saved.into_inner().header.unwrap().cluster_id, id);
    let mut keyspaces = KeyspaceClient::new(channel(&member.address));
    let load = |name: &str| LoadKeyspaceRequest { header: header(id), name: name.to_owned() };
    let known = keyspaces.load_keyspace(load("DEFAULT")).await.unwrap().into_inner();
    assert_eq!(known.keyspace.map(|keyspace| (keyspace.id, keyspace.state)), Some((0, 0)));
    let unknown = keyspaces.load_keyspace(load("mine")).await.unwrap().into_inner();
    assert!(unknown.header.unwrap().error.unwrap().message.contains("does not exist"));

    let min = pd.get_min_ts(pdpb::GetMinTsRequest { header: header(id) }).await.unwrap();
    let min = min.into_inner().timestamp.unwrap();
    let target = (min.physical as u64) << 18 | min.logical as u64;
    let service = pdpb::UpdateServiceGcSafePointRequest {
        header: header(id),
        service_id: "backup".into(),
        ttl: 600,
        safe_point: target - 1,
    };
    let response = pd.update_service_gc_safe_point(service).await.unwrap().into_inner();
    assert!(response.min_safe_point < target);
    let (header, keyspace_scope) = (header(id), None);
    let advance = pdpb::AdvanceTxnSafePointRequest { header, keyspace_scope, target };
    let advanced = pd.advance_txn_safe_point(advance).await.unwrap().into_inner();
    assert_eq!(advanced.new_txn_safe_point, target - 1);
    let advance = pdpb::AdvanceGcSafePointRequest { header, keyspace_scope, target: target - 1 };
    let advanced = pd.advance_gc_safe_point(advance).await.unwrap().into_inner();
    assert_eq!(advanced.new_gc_safe_point, target - 1);

    let (status, text) = page(&member.address, "/pd/api/v1/regions").await.unwrap();
    assert_eq!((status, text.trim()), (200, r#"{"count":2}"#));
    let (status, text) = page(&member.address, "/quorate.placement.Admin/Settings").await.unwrap();
    assert_eq!(status, 404, "{text}");
    member.stop().await;
}

/// A transactional client and a raw client that scans all regions look up the same key.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_connection_with_plain_keys_gets_exact_boundaries() {
    let (_dir, member) = Member::start_single().await;
    let mut store = FakeStore::start(member.placement(), join_request(1), true).await;
    store.split_at("m").await;
    let (mut transactional, mut raw) = (member.pd(), member.pd());
    let id = cluster_id(&mut raw).await;
    let at =
        |key: &[u8]| pdpb::GetRegionRequest { header: header(id), region_key: key.to_vec().into() };
    let encoded_key = memcomparable::encode(b"a");
    raw.get_region(at(b"")).await.unwrap();
    let exact = raw.get_region(at(&encoded_key)).await.unwrap().into_inner().region.unwrap();
    assert_eq!(exact.end_key, "m");
    let rounded =
        transactional.get_region(at(&encoded_key)).await.unwrap().into_inner().region.unwrap();
    assert_eq!(rounded.end_key, memcomparable::encode(b"m"));
    let (region, Some(RouteTag::Rounded { connection })) = RouteTag::detach(rounded.id) else {
        panic!("{rounded:?} has no tag")
    };
    assert_eq!(region.0, exact.id);

    // A store's report of a raw request corrects placement's guess of the key encoding, unless the
    // connection also requests timestamps, which indicates a transactional client.
    let mut routes = RoutesClient::new(channel(&member.address));
    routes.report_raw_client(RawClientReport { connection }).await.unwrap();
    let corrected = transactional.get_region(at(&encoded_key)).await.unwrap().into_inner().region;
    assert_eq!(corrected, Some(exact));
    let request =
        tokio_stream::iter([pdpb::TsoRequest { header: header(id), count: 1, is_block: false }]);
    transactional.tso(request).await.unwrap().into_inner().message().await.unwrap();
    let mixed = transactional.get_region(at(&encoded_key)).await.unwrap().into_inner().region;
    assert_eq!(mixed, Some(rounded));
    member.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn timestamps_come_in_order_with_their_counts() {
    let (_dir, member) = Member::start_single().await;
    let mut pd = member.pd();
    let id = cluster_id(&mut pd).await;
    let counts = [1u32, 10, 3, 200_000, 200_000, 1, 262_143];
    let requests =
        counts.map(|count| pdpb::TsoRequest { header: header(id), count, is_block: false });
    let responses = pd.tso(tokio_stream::iter(requests)).await.unwrap().into_inner();
    let responses: Vec<_> = responses.collect().await;
    assert_eq!(responses.len(), counts.len());
    let mut last = 0;
    for (response, count) in responses.into_iter().zip(counts) {
        let response = response.unwrap();
        assert_eq!(response.count, count);
        assert_eq!(response.header.unwrap().cluster_id, id);
        let timestamp = response.timestamp.unwrap();
        let highest = (timestamp.physical << 18) | timestamp.logical;
        assert!(timestamp.logical >= i64::from(count) - 1);
        assert!(highest - i64::from(count) >= last, "the timestamps of two responses overlap");
        last = highest;
    }
    for count in [0, 1 << 18] {
        let request =
            tokio_stream::iter([pdpb::TsoRequest { header: header(id), count, is_block: false }]);
        let mut responses = pd.tso(request).await.unwrap().into_inner();
        let refused = responses.message().await.unwrap_err();
        assert_eq!(refused.code(), tonic::Code::InvalidArgument);
    }
    let request = tokio_stream::iter([pdpb::TsoRequest {
        header: header(id + 1),
        count: 1,
        is_block: false,
    }]);
    let refused = pd.tso(request).await.unwrap().into_inner().message().await.unwrap_err();
    assert_eq!(refused.code(), tonic::Code::FailedPrecondition);
    member.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn health_and_pages_report_the_status() {
    let (_dir, member) = Member::start_single().await;
    let mut health = HealthClient::new(channel(&member.address));
    let ask = |service: &str| HealthCheckRequest { service: service.to_owned() };
    let response = health.check(ask("")).await.unwrap().into_inner();
    assert_eq!(response.status(), ServingStatus::Serving);
    assert_eq!(health.check(ask("x")).await.unwrap_err().code(), tonic::Code::NotFound);
    let mut watch = health.watch(ask("pdpb.PD")).await.unwrap().into_inner();
    assert_eq!(watch.message().await.unwrap().unwrap().status(), ServingStatus::Serving);

    let store = FakeStore::start(member.placement(), join_request(1), true).await;
    eventually("the page shows the store as up", async || {
        let (status, text) = page(&member.status_address, "/health").await.unwrap();
        assert_eq!(status, 200);
        let page: serde_json::Value = serde_json::from_str(&text).unwrap();
        assert_eq!(page["role"], "leader");
        assert_eq!(page["leader"]["address"], member.address);
        assert!(page["applied"].as_u64().unwrap() >= 5);
        assert_eq!(page["regions"], 2);
        page["store_states"][store.joined.store_id.to_string()] == "Up"
    })
    .await;
    let (_, text) = page(&member.status_address, "/metrics").await.unwrap();
    for line in ["quorate_placement_leading 1", "quorate_placement_regions 2"] {
        assert!(text.contains(line), "{line} is not in {text}");
    }
    member.stop().await;
    let event = watch.message().await;
    let ended =
        event.map(|event| event.is_none_or(|event| event.status() == ServingStatus::NotServing));
    assert!(ended.unwrap_or(true), "a stopping member does not report serving");
}
