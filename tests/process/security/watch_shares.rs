//! With roles, no caller can take all of a store's watch polls or change feed calls.

use futures::{StreamExt as _, stream};
use quorate_proto::wire::change_feed::{self, change_feed_client::ChangeFeedClient};
use quorate_proto::wire::kvrpcpb::Context;
use quorate_proto::wire::raw::{Cursor, WatchRequest};
use quorate_proto::wire::tikvpb::batch_commands_request::{Request, request::Cmd as RequestCmd};
use quorate_proto::wire::tikvpb::batch_commands_response::response::Cmd as ResponseCmd;
use quorate_proto::wire::tikvpb::{BatchCommandsRequest, tikv_client::TikvClient};
use quorate_test_support::ClusterPermit;

use super::*;

/// The store's limit of both pending polls and gRPC change feeds.
const SLOTS: usize = 16;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_reader_gets_a_share_of_the_watches_and_feeds() {
    let _permit = tokio::task::spawn_blocking(ClusterPermit::take).await.unwrap();
    let home = tempfile::tempdir().unwrap();
    let (home, certs) = (home.path(), &home.path().join("certs"));
    make_certificates(home);
    for name in ["shop", "news"] {
        quorate(home, &format!("cert client {name}")).with_code(0);
    }
    let shape = ClusterShape::small()
        .store_flag(&format!("--limits-requests={}", 2 * SLOTS))
        .store_flag(&format!("--limits-answer-bytes={}", SLOTS << 20));
    let (mut members, mut stores) = shape.processes(home, |it| use_certificates(it, certs));
    members.iter_mut().chain(&mut stores).for_each(TestProcess::start);
    let (member, store) = (&members[0], &stores[0]);
    let placement = format!("--placement={}", member.address);
    await_text("200 OK", || https(&dialer(certs, "admin"), &store.status_address, "/ready"));
    let admin = connect(dialer(certs, "admin"), std::slice::from_ref(&member.address)).await;
    admin.put("first", "write").await.unwrap();
    let tls = "--tls-ca=certs/ca.crt --tls-cert=certs/admin.crt --tls-key=certs/admin.key";
    quorate(home, &format!("role grant admin=admin shop=read news=read {placement} {tls}"))
        .with_code(0);
    let dial = async |name| dialer(certs, name).dial(&store.address).await.unwrap();

    let mut feeds = Vec::new();
    for (name, share) in
        [("shop", SLOTS / 2), ("shop", 0), ("news", SLOTS / 4), ("admin", SLOTS / 4)]
    {
        let mut service = ChangeFeedClient::new(dial(name).await);
        for _ in 0..share {
            feeds.push(service.watch(change_feed::WatchRequest::default()).await.unwrap());
        }
        let refused = service.watch(change_feed::WatchRequest::default()).await.unwrap_err();
        assert_eq!(refused.code(), tonic::Code::ResourceExhausted);
    }
    drop(feeds);

    let region = admin.placement().get_region("first").await.unwrap().region;
    let context = Some(Context {
        region_id: region.id.0,
        region_epoch: Some(region.epoch.into()),
        peer: Some(region.peers[0].into()),
        ..Context::default()
    });
    let cursor = Some(Cursor { revision: 1, ..Cursor::default() });
    let cmd = Some(RequestCmd::Watch(
        WatchRequest { context, cursor, limit_bytes: 1, is_timed: false }.into(),
    ));
    let polls = BatchCommandsRequest {
        requests: vec![Request { cmd }; SLOTS],
        request_ids: (0..SLOTS as u64).collect(),
        cancelled_ids: Vec::new(),
    };
    for (name, share) in [("shop", SLOTS / 2), ("admin", SLOTS)] {
        let requests = stream::iter([polls.clone()]).chain(stream::pending());
        let mut service = TikvClient::new(dial(name).await);
        let batches = service.batch_commands(requests).await.unwrap().into_inner();
        let responses: Vec<_> =
            batches.flat_map(|it| stream::iter(it.unwrap().responses)).take(SLOTS).collect().await;
        let served = responses
            .iter()
            .filter(|it| matches!(&it.cmd, Some(ResponseCmd::Watch(it)) if !it.next.is_empty()));
        assert_eq!(served.count(), share, "{responses:?}");
    }
}
