//! Concurrent writes that have a key in common share Raft commands, and keep their guarantees.

use futures::future::join_all;
use quorate_etcd::pb::{self, request_op::Request, response_op::Response};
use quorate_test_support::Cluster;
use tonic::Code;

use super::session::{LONG_TTL, Session, await_index_entries, next, put_request, split_at, start};

fn store_counter(cluster: &Cluster, name: &str) -> u64 {
    let page = cluster.stores[0].page("/metrics").unwrap().body;
    page.lines().find_map(|line| line.strip_prefix(name)).unwrap().trim().parse().unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transactions_keep_their_comparisons_revisions_and_events() {
    let (cluster, _gateway, first) = start().await;
    let other = cluster.start_gateway(2, &[]);
    let sessions = [first, Session::new(&other)];
    split_at(&cluster, &["k", "l"]).await;
    // The shared key sorts before the others, and then after them.
    for (shared, gateways) in [("a", 1), ("z", 2)] {
        let mut revision = sessions[0].put(shared, 0).await;
        let mut watch = sessions[0].watch(revision + 1).await;
        // Two transactions try to create each key.
        let create = async |number: usize| {
            let own = put_request(&format!("k/{shared}/{}", number / 2), 0);
            let key = own.key.clone();
            let compare = vec![pb::Compare { key: key.clone(), ..Default::default() }];
            let puts = [own, pb::PutRequest { prev_kv: true, ..put_request(shared, 0) }];
            let success = puts.map(|it| pb::RequestOp { request: Some(Request::RequestPut(it)) });
            let request = pb::TxnRequest { compare, success: success.into(), failure: Vec::new() };
            (key, sessions[number % gateways].kv().txn(request).await.unwrap().into_inner())
        };
        let mut created = join_all((0..200).map(create)).await;
        created.retain(|(_, response)| response.succeeded);
        created.sort_by_key(|(_, response)| response.header.unwrap().revision);
        assert_eq!(created.len(), 100);
        let mut events = Vec::new();
        while events.len() < 200 {
            events.extend(next(&mut watch).await.unwrap().events.into_iter().flat_map(|it| it.kv));
        }
        for (((key, mut response), pairs), version) in
            created.into_iter().zip(events.chunks(2)).zip(1..)
        {
            let Some(Response::ResponsePut(put)) = response.responses.remove(1).response else {
                panic!("not a put")
            };
            assert_eq!(
                put.prev_kv.map(|it| (it.version, it.mod_revision)),
                Some((version, revision))
            );
            revision = response.header.unwrap().revision;
            let seen = pairs.iter().map(|it| (it.key.clone(), it.version, it.mod_revision));
            assert_eq!(
                Vec::from_iter(seen),
                [(key, 1, revision), (shared.into(), version + 1, revision)]
            );
        }
    }
    assert!(store_counter(&cluster, "quorate_store_batched_commits_total") > 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn puts_with_different_leases_are_each_checked() {
    let (cluster, _gateway, session) = start().await;
    join_all((1..=200).map(|lease| session.grant(lease, LONG_TTL))).await;
    session.revoke(77).await;
    let proposals = || store_counter(&cluster, "quorate_raft_proposals_total");
    let before = proposals();
    let put = async |lease| session.kv().put(put_request("a", lease)).await;
    let mut results = join_all((1..=200).map(put)).await;
    let commands = proposals() - before;
    assert!(commands < 200, "{commands} Raft commands");
    assert_eq!(results.remove(76).unwrap_err().code(), Code::NotFound);
    let last =
        results.into_iter().map(|it| it.unwrap().into_inner().header.unwrap().revision).max();
    let pair = session.list().await.remove(0);
    assert_eq!((pair.version, Some(pair.mod_revision)), (199, last));

    await_index_entries(&cluster, 1).await;
    session.revoke(pair.lease).await;
    assert_eq!(session.list().await, []);
}
