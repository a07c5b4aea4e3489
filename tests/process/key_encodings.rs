//! Clients of every key encoding on regions with arbitrary boundaries, and TiKV's `SplitRegion`.

use bytes::Bytes;
use quorate_proto::memcomparable::encode;
use quorate_proto::wire::kvrpcpb::*;
use quorate_proto::wire::metapb;
use quorate_proto::wire::pdpb::{
    GetRegionRequest, GetRegionResponse, GetStoreRequest, GetStoreResponse,
};
use quorate_proto::wire::tikvpb::BatchCommandsRequest;
use quorate_proto::wire::tikvpb::batch_commands_request::Request;
use quorate_proto::wire::tikvpb::batch_commands_request::request::Cmd as RequestCmd;
use quorate_proto::wire::tikvpb::batch_commands_response::response::Cmd as ResponseCmd;
use quorate_proto::wire::tikvpb::tikv_client::TikvClient;
use quorate_test_support::tikv::TikvConnection;
use quorate_test_support::{Cluster, ClusterShape, eventually};
use tikv_client::{RawClient, TransactionClient};

use crate::RECOVERY_TIMEOUT;

/// The keys 248 to 254 happen to be valid memcomparable encodings.
fn key(number: u64) -> Vec<u8> {
    [&b"p"[..], &number.to_be_bytes()].concat()
}

/// Looks up `key` on a new connection. Returns the address of the leader and the request context.
async fn route(cluster: &Cluster, key: &[u8]) -> (String, Context) {
    let mut pd = TikvConnection::connect(&cluster.placement_addresses()[0]).await.unwrap();
    let request = GetRegionRequest { region_key: key.to_vec().into(), header: None };
    let found: GetRegionResponse = pd.pd("GetRegion", request).await.unwrap();
    let (region, peer) = (found.region.unwrap(), found.leader);
    let request = GetStoreRequest { store_id: peer.unwrap().store_id, header: None };
    let store: GetStoreResponse = pd.pd("GetStore", request).await.unwrap();
    let metapb::Region { id: region_id, region_epoch, .. } = region;
    (store.store.unwrap().address, Context { region_id, region_epoch, peer, ..Default::default() })
}

fn boundaries(regions: &[metapb::Region]) -> Vec<Vec<u8>> {
    assert!(regions.windows(2).all(|pair| pair[0].end_key == pair[1].start_key), "{regions:?}");
    let end = regions.last().map(|last| last.end_key.to_vec());
    regions.iter().map(|region| region.start_key.to_vec()).chain(end).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wrong_guess_of_the_key_encoding_loses_no_keys() {
    let cluster = Cluster::start(ClusterShape::small()).await;
    let addresses = cluster.placement_addresses();
    // If a new connection first looks up key 248, placement wrongly guesses that its client uses
    // memcomparable keys.
    let connect = || async { RawClient::new(addresses.clone()).await.unwrap() };
    let sdk = cluster.client().await;
    connect().await.batch_put((0..2_000).map(|number| (key(number), "v"))).await.unwrap();
    cluster.split(&cluster.placement().await, vec![key(600).into(), key(1_300).into()]).await;
    // Waits until every region serves.
    for number in [0, 600, 1_300] {
        sdk.get(key(number)).await.unwrap().unwrap();
    }

    // Key 700 lies between the region boundary at 600 and that boundary rounded to a memcomparable
    // key.
    for end in [700, 2_000] {
        let found = connect().await.scan_keys(key(248)..key(end), 10_000).await.unwrap();
        assert_eq!(found.len() as u64, end - 248);
        assert!(found.into_iter().map(Vec::from).eq((248..end).map(key)));
    }
    let found = connect().await.batch_scan_keys([key(248)..key(2_000)], 10_000).await.unwrap();
    assert_eq!(found.len(), 1_752);
    connect().await.delete_range(key(248)..key(1_999)).await.unwrap();
    assert_eq!(connect().await.scan_keys(key(0)..key(2_000), 10_000).await.unwrap().len(), 249);

    // A transactional client accepts region ids tagged with the guessed encoding
    // (`docs/design/routing.md#key-encodings`).
    let client = TransactionClient::new(addresses.clone()).await.unwrap();
    let keys = [b"p".to_vec(), key(2 << 8), key(9 << 8)];
    let mut writer = client.begin_pessimistic().await.unwrap();
    for key in &keys {
        writer.put(key.clone(), "t").await.unwrap();
    }
    writer.commit().await.unwrap();
    let mut reader = client.begin_optimistic().await.unwrap();
    let found = reader.scan_keys(b"a".to_vec()..b"z".to_vec(), 10).await.unwrap();
    assert_eq!(found.map(Vec::from).collect::<Vec<_>>(), keys);
    reader.commit().await.unwrap();

    // Region errors of raw API V2 requests have memcomparable boundaries, both in unary calls and
    // in streams.
    let (address, context) = route(&cluster, &encode(b"p")).await;
    let context = Some(Context { api_version: 2, region_epoch: None, ..context });
    let get = RawGetRequest { context, key: "p".into(), ..Default::default() };
    let mut store = TikvClient::connect(format!("http://{address}")).await.unwrap();
    let unary = store.raw_get(get.clone()).await.unwrap().into_inner();
    let requests = vec![Request { cmd: Some(RequestCmd::RawGet(get)) }];
    let batch = futures::stream::iter([BatchCommandsRequest {
        requests,
        request_ids: vec![1],
        ..Default::default()
    }]);
    let mut stream = store.batch_commands(batch).await.unwrap().into_inner();
    let streamed = stream.message().await.unwrap().unwrap().responses.remove(0).cmd;
    assert_eq!(streamed, Some(ResponseCmd::RawGet(unary.clone())));
    let current = unary.region_error.unwrap().epoch_not_match.unwrap().current_regions;
    assert_eq!(boundaries(&current), [Vec::new(), quorate_proto::memcomparable::up(&key(600))]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tikv_clients_split_regions_through_a_store() {
    let cluster = &Cluster::start(ClusterShape::small()).await;
    let send = |address: String, request: SplitRegionRequest| async move {
        let mut store = TikvConnection::connect(&address).await.unwrap();
        store.kv::<_, SplitRegionResponse>("SplitRegion", request).await.unwrap()
    };
    let request = |context, keys: &[&[u8]], is_raw_kv| {
        let split_keys = keys.iter().map(|key| Bytes::copy_from_slice(key)).collect();
        SplitRegionRequest { context: Some(context), split_keys, is_raw_kv, ..Default::default() }
    };
    // Retries until a new region has a leader.
    let split = |keys: &'static [&'static [u8]], is_raw_kv: bool, api_version: u32| {
        eventually("the split succeeds", RECOVERY_TIMEOUT, move || async move {
            let is_plain = is_raw_kv && api_version == 0;
            let first = if is_plain { keys[0].to_vec() } else { encode(keys[0]) };
            let (address, context) = route(cluster, &first).await;
            let context = Context { api_version, ..context };
            let response = send(address, request(context, keys, is_raw_kv)).await;
            match &response.region_error {
                Some(error) => Err(error.message.clone()),
                None => Ok(response),
            }
        })
    };
    let last = quorate_proto::limits::SENTINEL_START;

    let (address, before) = route(cluster, b"a").await;
    let raw = split(&[b"t", b"c", b"t"], true, 0).await;
    assert_eq!(boundaries(&raw.regions), [&b""[..], b"c", b"t", last]);
    // The Go client treats all returned regions except the last as new, and scatters them.
    assert_eq!(raw.regions[2].id, before.region_id, "the last region must keep the original id");
    // This request's region id is tagged with the guessed key encoding. The response rounds
    // boundaries to memcomparable form.
    let transactional = split(&[b"m"], false, 0).await;
    assert_eq!(boundaries(&transactional.regions), [b"c", b"m", b"t"].map(|key| encode(key)));
    assert_eq!(transactional.left.as_ref(), transactional.regions.first());
    let v2 = split(&[b"r\0\0\0k"], true, 2).await;
    assert_eq!(boundaries(&v2.regions), [encode(b"m"), encode(b"r\0\0\0k"), encode(b"t")]);
    assert_eq!(split(&[b"m"], false, 0).await.regions.len(), 1, "a repeat changes nothing");

    let refused = |request| async { send(address.clone(), request).await.region_error.unwrap() };
    assert!(refused(request(before, &[b"x"], true)).await.epoch_not_match.is_some());
    let (_, context) = route(cluster, b"x").await;
    assert!(refused(request(context, &[b"x", b"a"], true)).await.key_not_in_region.is_some());
    for keys in [&[][..], &[&b"x"[..]; 2_049], &[&[b'x'; 8_000][..]]] {
        let error = refused(request(context, keys, false)).await;
        assert!(error.raft_entry_too_large.is_some(), "{error:?}");
    }
    assert_eq!(cluster.covering_regions().await.len(), 6);
}
