//! The PD requests of the current Go client: startup, lookups, forwarding, gzip and scatter.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::net::TcpListener;

use futures::channel::mpsc;
use quorate_client::Dialer;
use quorate_proto::memcomparable::{decode, encode};
use quorate_proto::wire::etcdserverpb::MemberListRequest;
use quorate_proto::wire::etcdserverpb::cluster_client::ClusterClient;
use quorate_proto::wire::kvrpcpb::{Context, RawPutRequest};
use quorate_proto::wire::meta_storagepb::GetRequest;
use quorate_proto::wire::meta_storagepb::meta_storage_client::MetaStorageClient;
use quorate_proto::wire::pdpb::pd_client::PdClient;
use quorate_proto::wire::pdpb::{self, OperatorStatus};
use quorate_proto::wire::tikvpb::tikv_client::TikvClient;
use quorate_test_support::{Cluster, ClusterShape, eventually};
use tonic::codec::CompressionEncoding::Gzip;
use tonic::transport::Channel;
use tonic::{Code, Request};

use crate::RECOVERY_TIMEOUT;

async fn dial(address: &str) -> Channel {
    Dialer::default().dial(address).await.unwrap()
}

/// Returns a request that asks a follower to forward it to `leader`.
pub(crate) fn forwarded<T>(leader: &str, message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("pd-forwarded-host", format!("http://{leader}").parse().unwrap());
    request
}

fn region_of(key: &[u8]) -> pdpb::GetRegionRequest {
    pdpb::GetRegionRequest { header: None, region_key: key.to_vec().into() }
}

/// Returns the addresses of the leader and of a follower that knows it.
async fn leader_and_follower(cluster: &Cluster) -> (String, String) {
    let (at, addresses) = (cluster.placement_leader().await, cluster.placement_addresses());
    (addresses[at].clone(), addresses[(at + 1) % addresses.len()].clone())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn followers_serve_client_startup_requests_and_forward_to_the_leader() {
    let placement_flags = vec![crate::SLOW_ELECTIONS.to_owned()];
    let mut cluster =
        Cluster::start(ClusterShape { stores: 1, placement_flags, ..ClusterShape::default() })
            .await;
    cluster.wait_healthy().await;
    let placement = cluster.placement().await;
    cluster.split(&placement, vec!["m".into()]).await;
    // The two regions are reported separately, and a raw KV client's region lookup does not wait
    // for the reports.
    for key in ["k", "x"] {
        eventually("placement knows both regions", RECOVERY_TIMEOUT, || async {
            let found = placement.get_region(key).await.map_err(|error| error.to_string())?;
            let range = found.region.range;
            if range.start == "m" || range.end == "m" { Ok(()) } else { Err(format!("{range:?}")) }
        })
        .await;
    }
    let addresses = cluster.placement_addresses();
    let urls: Vec<String> = addresses.iter().map(|address| format!("http://{address}")).collect();
    for address in &addresses {
        let channel = dial(address).await;
        let listed = ClusterClient::new(channel.clone()).member_list(MemberListRequest {}).await;
        let members = listed.unwrap().into_inner().members;
        assert!(members.iter().all(|member| !member.name.is_empty()));
        assert_eq!(members.into_iter().flat_map(|it| it.client_urls).collect::<Vec<_>>(), urls);
        MetaStorageClient::new(channel).get(GetRequest {}).await.unwrap();
    }

    let (leader, follower) = leader_and_follower(&cluster).await;
    let mut raw = PdClient::new(dial(&follower).await).send_compressed(Gzip);
    let refused = raw.get_region(region_of(b"k")).await.unwrap_err();
    assert!(refused.message().contains("not leader"), "{refused}");
    let mut already_forwarded = forwarded(&leader, region_of(b"k"));
    already_forwarded.metadata_mut().insert("quorate-forwarded", "1".parse().unwrap());
    assert_eq!(raw.get_region(already_forwarded).await.unwrap_err().code(), Code::Unavailable);

    // The follower never dials the forwarding address in the request's gRPC metadata.
    let non_member = TcpListener::bind("127.0.0.1:0").unwrap();
    non_member.set_nonblocking(true).unwrap();
    let non_member_address = non_member.local_addr().unwrap().to_string();
    let found =
        raw.get_region(forwarded(&non_member_address, region_of(b"k"))).await.unwrap().into_inner();
    assert_eq!(found.region.unwrap().end_key, "m");
    assert_eq!(non_member.accept().unwrap_err().kind(), ErrorKind::WouldBlock);

    // The raw client's lookup has no effect on the boundaries that a transactional client gets.
    let mut txn = PdClient::new(dial(&follower).await);
    let (queries, queued) = mpsc::unbounded();
    let mut responses = txn.query_region(queued).await.unwrap().into_inner();
    for key in [b"k", b"x"] {
        let keys = vec![encode(key).into()];
        queries.unbounded_send(pdpb::QueryRegionRequest { keys, ..Default::default() }).unwrap();
        let response = responses.message().await.unwrap().unwrap();
        let region = response.regions_by_id[&response.key_id_map[0]].region.clone().unwrap();
        let end = decode(&region.end_key).expect("a transactional client decodes the boundary");
        assert!(region.start_key <= encode(key) && key[..] < end[..], "{region:?}");
    }

    let all = || pdpb::GetAllStoresRequest::default();
    let stores = txn.get_all_stores(forwarded(&leader, all())).await.unwrap().into_inner().stores;
    assert_eq!(stores[0].version, "6.1.0");
    let stores = cluster.placement().await.get_all_stores().await.unwrap();
    assert_ne!(stores[0].version, "6.1.0", "the SDK sees Quorate's own version");
    // The leader's gRPC error reaches the client through the follower.
    let refused = txn.scatter_region(forwarded(&leader, Default::default())).await.unwrap_err();
    assert_eq!(refused.code(), Code::InvalidArgument, "{refused}");

    // A closed connection no longer counts towards the follower's limit of 256 forwarded
    // connections.
    for _ in 0..260 {
        let mut pd = PdClient::new(dial(&follower).await);
        pd.get_all_stores(forwarded(&leader, all())).await.unwrap();
    }

    // Timestamps continue on the same connection after the leader is killed.
    let timestamp = async |mut pd: PdClient<Channel>| {
        let requests =
            futures::stream::iter([pdpb::TsoRequest { header: None, count: 1, is_block: false }]);
        let mut responses = pd.tso(forwarded(&leader, requests)).await?.into_inner();
        let timestamp = responses.message().await?.and_then(|response| response.timestamp);
        let timestamp = timestamp.ok_or_else(|| tonic::Status::unknown("the stream ended"))?;
        Ok::<_, tonic::Status>((timestamp.physical, timestamp.logical))
    };
    let before = timestamp(txn.clone()).await.unwrap();
    cluster.placements.iter_mut().find(|it| it.address == leader).unwrap().kill();
    let after = eventually("a timestamp from the next leader", RECOVERY_TIMEOUT, || async {
        timestamp(txn.clone()).await.map_err(|status| status.to_string())
    });
    assert!(after.await > before);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scatter_spreads_regions_and_stores_accept_gzip() {
    let mut cluster = Cluster::start(ClusterShape { placements: 1, ..Default::default() }).await;
    for scheduler in ["balance-leader", "balance-region", "hot-region"] {
        cluster.quorate(&["scheduler", "pause", scheduler]).with_code(0);
    }
    cluster.join_store(&[]);
    cluster.wait_healthy().await;
    let keys = [b"b", b"c", b"d", b"e"];
    cluster.split(&cluster.placement().await, keys.map(|key| encode(key).into()).into()).await;
    let pd = PdClient::new(dial(&cluster.placement_addresses()[0]).await);
    let find = async |key: &[u8]| {
        pd.clone().get_region(region_of(&encode(key))).await.unwrap().into_inner()
    };

    let found = find(b"b").await;
    let (region, peer) = (found.region.unwrap(), found.leader);
    let request = pdpb::GetStoreRequest { header: None, store_id: peer.unwrap().store_id };
    let address = pd.clone().get_store(request).await.unwrap().into_inner().store.unwrap().address;
    let store = TikvClient::new(dial(&address).await).send_compressed(Gzip).accept_compressed(Gzip);
    let (region_id, region_epoch) = (region.id, region.region_epoch);
    let context = Some(Context { region_id, region_epoch, peer, ..Default::default() });
    let (key, value) = (region.start_key.clone(), vec![7; 10_000].into());
    let put = RawPutRequest { context, key, value, ..Default::default() };
    let response = store.clone().raw_put(put).await.unwrap();
    assert_eq!(response.metadata().get("grpc-encoding"), None);
    // Whether or not this replica leads by now, the store has decoded the request.
    if response.into_inner().region_error.is_none() {
        assert_eq!(
            cluster.client().await.get(region.start_key).await.unwrap().unwrap().len(),
            10_000
        );
    }
    // Placement's limit of 4 MiB applies to the decompressed size.
    let large = pd.clone().send_compressed(Gzip).get_region(region_of(&vec![0; 5 << 20])).await;
    assert_eq!(large.unwrap_err().code(), Code::ResourceExhausted);

    let mut regions_id = Vec::new();
    for key in keys {
        regions_id.push(find(key).await.region.unwrap().id);
    }
    let request =
        pdpb::ScatterRegionRequest { regions_id: regions_id.clone(), ..Default::default() };
    assert_eq!(
        pd.clone().scatter_region(request).await.unwrap().get_ref().finished_percentage,
        100
    );
    for &region_id in &regions_id {
        eventually("the region is scattered", RECOVERY_TIMEOUT, || async {
            let request = pdpb::GetOperatorRequest { header: None, region_id };
            let operator = pd.clone().get_operator(request).await.unwrap().into_inner();
            let is_done = operator.status() == OperatorStatus::Success;
            is_done.then_some(()).ok_or(format!("{operator:?}"))
        })
        .await;
    }
    let (mut replicas, mut leaders) = (Vec::new(), BTreeSet::new());
    for key in keys {
        let found = find(key).await;
        replicas.extend(found.region.unwrap().peers.iter().map(|peer| peer.store_id));
        leaders.insert(found.leader.unwrap().store_id);
    }
    for store in cluster.store_ids() {
        assert_eq!(replicas.iter().filter(|id| **id == store.0).count(), 3, "{replicas:?}");
    }
    assert!(leaders.len() >= 2, "{leaders:?}");
    let explained = cluster.quorate(&["region", "explain", &format!("r{}", regions_id[0])]).stdout;
    assert!(explained.contains("scatter-region"), "{explained}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_pre_split_through_placement() {
    let cluster = Cluster::start(ClusterShape::small()).await;
    let mut pd = PdClient::new(dial(&cluster.placement_addresses()[0]).await);
    // More keys than one split of a region takes.
    let keys: Vec<bytes::Bytes> = (0..150).map(|number| format!("k{number:03}").into()).collect();
    let request = pdpb::SplitRegionsRequest { header: None, split_keys: keys.clone() };
    let response = pd.split_regions(request).await.unwrap().into_inner();
    assert_eq!((response.finished_percentage, response.regions_id.len()), (100, keys.len()));
    let placement = cluster.placement().await;
    for (key, id) in keys.iter().zip(response.regions_id) {
        let region = placement.get_region(key.clone()).await.unwrap().region;
        assert_eq!((&region.range.start, region.id.0), (key, id));
    }

    let split_keys = vec![keys[0].clone(), "z".into()];
    let request = pdpb::SplitAndScatterRegionsRequest { split_keys, ..Default::default() };
    let response = pd.split_and_scatter_regions(request).await.unwrap().into_inner();
    assert_eq!(
        [response.split_finished_percentage, response.scatter_finished_percentage],
        [100; 2]
    );
    let [region_id] = response.regions_id[..] else { panic!("{response:?}") };
    let operator = pd.get_operator(pdpb::GetOperatorRequest { header: None, region_id }).await;
    assert_eq!(operator.unwrap().get_ref().desc, "scatter-region");
}
