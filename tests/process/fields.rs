//! Request fields that the SDK never sends, errors as TiKV's clients see them, and follower reads.

use bytes::Bytes;
use futures::StreamExt as _;
use quorate_client::Client;
use quorate_proto::Peer;
use quorate_proto::tls::Dialer;
use quorate_proto::wire::errorpb;
use quorate_proto::wire::kvrpcpb::*;
use quorate_proto::wire::tikvpb::BatchCommandsRequest;
use quorate_proto::wire::tikvpb::batch_commands_request::Request;
use quorate_proto::wire::tikvpb::batch_commands_request::request::Cmd as RequestCmd;
use quorate_proto::wire::tikvpb::batch_commands_response::response::Cmd as ResponseCmd;
use quorate_proto::wire::tikvpb::tikv_client::TikvClient;
use quorate_test_support::{Cluster, ClusterShape, eventually};
use tonic::transport::Channel;

use crate::RECOVERY_TIMEOUT;

/// A replica of the first region.
pub(crate) struct Replica {
    pub(crate) store: TikvClient<Channel>,
    pub(crate) raw: Context,
    pub(crate) txn: TxnContext,
}

impl Replica {
    pub(crate) async fn find(client: &Client, dialer: &Dialer, is_leader: bool) -> Self {
        let found = client.placement().get_region("a").await.unwrap();
        let is_wanted = |peer: &&Peer| (Some(peer.id) == found.leader.map(|it| it.id)) == is_leader;
        let peer = *found.region.peers.iter().find(is_wanted).unwrap();
        let address = client.placement().get_store(peer.store).await.unwrap().address;
        let (region_id, region_epoch) = (found.region.id.0, Some(found.region.epoch.into()));
        let peer = Some(peer.into());
        Self {
            store: TikvClient::new(dialer.dial(&address).await.unwrap()),
            raw: Context { region_id, region_epoch, peer, ..Context::default() },
            txn: TxnContext { region_id, region_epoch, peer, ..TxnContext::default() },
        }
    }

    /// Sends a command in a `BatchCommands` stream, as the Go client does.
    pub(crate) async fn send(&mut self, command: RequestCmd) -> ResponseCmd {
        let requests = vec![Request { cmd: Some(command) }];
        let batch = futures::stream::iter([BatchCommandsRequest {
            requests,
            request_ids: vec![1],
            ..Default::default()
        }]);
        let mut responses = self.store.batch_commands(batch).await.unwrap().into_inner();
        responses
            .next()
            .await
            .unwrap()
            .unwrap()
            .responses
            .remove(0)
            .cmd
            .expect("expected a non-empty response")
    }
}

/// Checks for the region error that all clients report without a retry.
#[track_caller]
pub(crate) fn assert_not_retryable(error: Option<Box<errorpb::Error>>, wanted: &str) {
    let error = error.expect("expected a region error");
    assert!(error.raft_entry_too_large.is_some() && error.message.contains(wanted), "{error:?}");
}

async fn now(client: &Client) -> u64 {
    client.placement().timestamp().await.unwrap().as_u64()
}

async fn commit(client: &Client, keys: &[&'static str], value: &'static str) {
    let txn = client.begin().await.unwrap();
    keys.iter().for_each(|key| txn.put(*key, value).unwrap());
    txn.commit().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn request_fields_are_honoured_or_rejected() {
    let cluster = Cluster::start(ClusterShape::small()).await;
    let client = cluster.client().await;
    commit(&client, &["a", "b", "c"], "old").await;
    let before = now(&client).await;
    commit(&client, &["a"], "new").await;
    let after = now(&client).await;
    client.put("a", "raw").await.unwrap();
    let mut replica = eventually("the region has a leader", RECOVERY_TIMEOUT, || async {
        client.placement().get_region("a").await.unwrap().leader.ok_or("no leader is known")?;
        Ok(Replica::find(&client, &Dialer::default(), true).await)
    })
    .await;
    let (raw, txn) = (Some(replica.raw), Some(replica.txn.clone()));

    for (isolation_level, version, wanted) in [
        (2, after, "value: b\"new\""),
        (2, before, "reason: RcCheckTs"),
        (3, after, "isolation_level 3 is not supported"),
    ] {
        let context = Some(TxnContext { isolation_level, ..replica.txn.clone() });
        let get = GetRequest { context, key: "a".into(), version, need_commit_ts: false };
        let response = format!("{:?}", replica.send(RequestCmd::Get(get.into())).await);
        assert!(response.contains(wanted), "{response}");
    }
    let scan = ScanRequest { context: txn.clone(), version: after, limit: 9, ..Default::default() };
    let sample = replica.store.kv_scan(ScanRequest { sample_step: 2, ..scan }).await.unwrap();
    assert_eq!(sample.get_ref().pairs.iter().map(|it| &it.key).collect::<Vec<_>>(), ["a", "c"]);

    let keys = vec!["a".into()];
    let get = BatchGetRequest { context: txn.clone(), keys, version: after, need_commit_ts: true };
    let commit_ts = replica.store.kv_batch_get(get).await.unwrap().get_ref().pairs[0].commit_ts;
    assert!((before..after).contains(&commit_ts), "{commit_ts}");
    let prewrite = PrewriteRequest {
        context: txn.clone(),
        mutations: vec![Mutation { key: "d".into(), value: "v".into(), ..Default::default() }],
        primary_lock: "d".into(),
        start_version: after,
        lock_ttl: 60_000,
        ..Default::default()
    };
    assert_eq!(replica.store.kv_prewrite(prewrite).await.unwrap().get_ref().errors, []);
    for need_commit_ts in [false, true] {
        let context = Some(TxnContext { committed_locks: vec![after], ..replica.txn.clone() });
        let get = GetRequest { context, key: "d".into(), version: after, need_commit_ts };
        let error = replica.store.kv_get(get).await.unwrap().into_inner().error;
        assert_eq!(error.is_some_and(|it| it.locked.is_some()), need_commit_ts);
    }

    let actual_id = client.placement().members().await.unwrap().header.unwrap().cluster_id;
    for (cluster_id, is_refused) in [(actual_id ^ 1, true), (actual_id, false)] {
        let context = Some(Context { cluster_id, ..replica.raw });
        let put = RawPutRequest { context, key: "b".into(), ..Default::default() };
        let put = replica.store.raw_put(put).await.unwrap().into_inner().error;
        let context = Some(TxnContext { cluster_id, ..replica.txn.clone() });
        let (start_key, end_key) = (Bytes::from("x"), Bytes::from("y"));
        let range = UnsafeDestroyRangeRequest { context: context.clone(), start_key, end_key };
        let destroyed = replica.store.unsafe_destroy_range(range).await.unwrap().into_inner().error;
        let commit = CommitRequest { context, start_version: after, ..Default::default() };
        let commit = format!("{:?}", replica.send(RequestCmd::Commit(commit.into())).await);
        for response in [put, destroyed, commit] {
            assert_eq!(response.contains("is for cluster"), is_refused, "{response}");
        }
        assert_eq!(client.get("b").await.unwrap().is_none(), is_refused);
    }

    let get = |key: Bytes| RawBatchGetRequest {
        context: raw,
        keys: vec![key, "a".into()],
        cf: String::new(),
    };
    let found = replica.store.raw_batch_get(get(Bytes::new())).await.unwrap().into_inner();
    assert_eq!(found.pairs.iter().map(|it| &it.value).collect::<Vec<_>>(), ["raw"]);
    let long = replica.store.raw_batch_get(get(vec![b'a'; 9_000].into())).await.unwrap();
    assert_not_retryable(long.into_inner().region_error, "9000 bytes");
    let scan = RawScanRequest { context: raw, cf: "write".into(), ..Default::default() };
    assert_not_retryable(
        replica.store.raw_scan(scan).await.unwrap().into_inner().region_error,
        "column family",
    );
    let scan = RawBatchScanRequest { context: raw, cf: "lock".into(), ..Default::default() };
    assert_not_retryable(
        replica.store.raw_batch_scan(scan).await.unwrap().into_inner().region_error,
        "family",
    );
    let sum = RawChecksumRequest { context: raw, algorithm: 1, ..Default::default() };
    assert_not_retryable(
        replica.store.raw_checksum(sum).await.unwrap().into_inner().region_error,
        "algorithm",
    );
    let check = CheckSecondaryLocksRequest { context: txn, ..Default::default() };
    let checked = replica.store.kv_check_secondary_locks(check).await.unwrap();
    assert_not_retryable(checked.into_inner().region_error, "timestamp");
    let ResponseCmd::Flush(flushed) = replica.send(RequestCmd::Flush(UnsupportedRequest {})).await
    else {
        panic!("expected a Flush response")
    };
    assert_not_retryable(flushed.region_error, "pipelined transactions");

    let (key, previous_value) = ("a".into(), "raw".into());
    let cas =
        RawCasRequest { context: raw, key, previous_value, delete: true, ..Default::default() };
    assert!(replica.store.raw_compare_and_swap(cas).await.unwrap().get_ref().succeed);
    assert_eq!(client.get("a").await, Ok(None));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn followers_serve_snapshot_reads_and_reject_leader_probes() {
    let cluster = Cluster::start(ClusterShape { placements: 1, ..ClusterShape::default() }).await;
    let client = cluster.client().await;
    commit(&client, &["a", "b"], "old").await;
    let before = now(&client).await;
    commit(&client, &["a", "b"], "new").await;
    let after = now(&client).await;

    // Leadership may move at any time, so each attempt verifies that it reached a follower.
    eventually("reads on a follower", RECOVERY_TIMEOUT, || async {
        let mut replica = Replica::find(&client, &Dialer::default(), false).await;
        let mut responses = Vec::new();
        for (version, stale_read, wanted) in [(before, true, "old"), (after, false, "new")] {
            let context =
                TxnContext { replica_read: !stale_read, stale_read, ..replica.txn.clone() };
            let (context, keys) = (Some(context), vec!["a".into(), "b".into()]);
            let get = GetRequest { context: context.clone(), version, ..Default::default() };
            let scan = ScanRequest { context: context.clone(), version, ..Default::default() };
            let batch = BatchGetRequest { context, keys, version, need_commit_ts: false };
            for (command, values) in [
                (RequestCmd::Get(GetRequest { key: "a".into(), ..get }.into()), 1),
                (RequestCmd::BatchGet(batch.into()), 2),
                (RequestCmd::Scan(ScanRequest { limit: 9, ..scan }.into()), 2),
            ] {
                responses.push((format!("{:?}", replica.send(command).await), wanted, values));
            }
        }
        // The Java client's probe for the leader of the first region.
        let probe = RawGetRequest { context: Some(replica.raw), ..Default::default() };
        let probed = replica.store.raw_get(probe).await.unwrap().into_inner();
        if probed.region_error.as_ref().is_none_or(|error| error.not_leader.is_none()) {
            return Err(format!("{probed:?}"));
        }
        for (response, wanted, values) in responses {
            if response.contains("region_error: Some") {
                return Err(response);
            }
            assert_eq!(response.matches(&format!("b\"{wanted}\"")).count(), values, "{response}");
        }
        Ok(())
    })
    .await;
}
