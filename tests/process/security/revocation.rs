//! Once `role revoke` has returned, the role is gone for running calls and on every process.

use futures::StreamExt as _;
use prost::Message as _;
use quorate_client::change_feed::{FeedError, FeedEvent, FeedOptions};
use quorate_client::{WatchEvent, prefix};
use quorate_proto::wire::change_feed::WatchRequest;
use quorate_proto::wire::change_feed::change_feed_client::ChangeFeedClient;
use quorate_proto::wire::change_feed::watch_response::Event;
use quorate_proto::wire::etcdserverpb::MemberListRequest;
use quorate_proto::wire::etcdserverpb::cluster_client::ClusterClient;
use quorate_proto::wire::ingest::ingest_chunk::Part;
use quorate_proto::wire::ingest::ingest_client::IngestClient;
use quorate_proto::wire::ingest::{IngestChunk, IngestHeader, IngestRecord, IngestRecords};
use quorate_proto::wire::kvrpcpb::Context;
use quorate_proto::wire::pdpb;
use quorate_proto::wire::pdpb::pd_client::PdClient;
use quorate_test_support::ClusterPermit;
use tempfile::TempDir;

use super::*;
use crate::pd_service::forwarded;

/// Placement members and one store with TLS, and the clients `admin` and `shop`.
pub(super) struct TlsCluster {
    pub(super) members: Vec<TestProcess>,
    pub(super) store: TestProcess,
    pub(super) admin: Client,
    pub(super) shop: Client,
    home: TempDir,
    _permit: ClusterPermit,
}

impl TlsCluster {
    pub(super) async fn start(members: usize) -> Self {
        let permit = tokio::task::spawn_blocking(ClusterPermit::take).await.unwrap();
        let home = tempfile::tempdir().unwrap();
        let certs = &home.path().join("certs");
        make_certificates(home.path());
        quorate(home.path(), "cert client shop").with_code(0);
        let shape = ClusterShape { placements: members, ..ClusterShape::small() };
        let (mut members, mut stores) =
            shape.processes(home.path(), |it| use_certificates(it, certs));
        if members.len() > 1 {
            members.iter_mut().for_each(|it| it.replace_flag(crate::SLOW_ELECTIONS));
        }
        members.iter_mut().chain(&mut stores).for_each(TestProcess::start);
        let addresses: Vec<_> = members.iter().map(|member| member.address.clone()).collect();
        let store = stores.remove(0);
        // The store needs only a majority, so another member may not know the leader yet.
        for it in members.iter().chain([&store]) {
            await_text("200 OK", || {
                https(&dialer(certs, "admin"), &it.status_address, "/ready?local=1")
            });
        }
        let admin = connect(dialer(certs, "admin"), &addresses).await;
        let shop = connect(dialer(certs, "shop"), &addresses).await;
        admin.put("first", "write").await.unwrap();
        Self { members, store, admin, shop, home, _permit: permit }
    }

    /// Runs a command with the certificate `name`.
    pub(super) fn run(&self, name: &str, line: &str) -> CommandOutput {
        let tls =
            format!("--tls-ca=certs/ca.crt --tls-cert=certs/{name}.crt --tls-key=certs/{name}.key");
        quorate(self.home.path(), &format!("{line} --placement={} {tls}", self.members[0].address))
    }

    pub(super) fn role(&self, line: &str) {
        self.run("admin", &format!("role {line}")).with_code(0);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_stream_ends_with_its_role() {
    let cluster = TlsCluster::start(1).await;
    // The revocation meets the stream at a different step in each round.
    for round in 1..=6 {
        cluster.role("grant admin=admin shop=read");
        std::thread::scope(|scope| {
            let line = format!("backup stream repo{round} --interval 100ms");
            let cluster = &cluster;
            let stream = scope.spawn(move || cluster.run("shop", &line));
            until("the stream writes segments", TIMEOUT, || {
                let log = fs::read_dir(cluster.home.path().join(format!("repo{round}/log")));
                let segments = log.map_or(0, Iterator::count);
                if segments >= round { Ok(()) } else { Err(format!("{segments} segments")) }
            });
            cluster.role("revoke shop=read");
            assert!(stream.join().unwrap().with_code(1).stderr.contains("permission denied"));
        });
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_waiting_watch_gets_no_later_write() {
    let cluster = TlsCluster::start(1).await;
    for _ in 0..3 {
        cluster.role("grant admin=admin shop=read:shop/ shop=read:news/");
        let mut watches = Vec::new();
        for watched in ["shop/", "news/"] {
            let mut watcher = cluster.shop.watch(prefix(watched)).await.unwrap();
            watches.push(tokio::spawn(async move { watcher.next().await.unwrap() }));
        }
        cluster.role("revoke shop=read:shop/");
        for key in ["shop/1", "news/1"] {
            cluster.admin.put(key, "later").await.unwrap();
        }
        let (key, value) = ("news/1".into(), "later".into());
        assert_eq!(watches.pop().unwrap().await.unwrap(), Ok(WatchEvent::Put { key, value }));
        let error = watches.pop().unwrap().await.unwrap().unwrap_err();
        assert!(error.to_string().contains("lacks the role read"), "{error}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_change_feed_needs_its_role_at_all_times() {
    let cluster = TlsCluster::start(1).await;
    cluster.role("grant admin=admin shop=read:shop/ shop=read:news/");
    let is_denied = |error| matches!(error, FeedError::Failed(it) if it.is_permission_denied());
    let open = |keys| cluster.shop.change_feed(prefix(keys), FeedOptions::default());
    let channel = cluster.shop.placement().dialer().dial(&cluster.store.address).await.unwrap();
    let mut service = ChangeFeedClient::new(channel);
    assert!(is_denied(open("shop").await.unwrap_err()));
    let status = service.watch(WatchRequest::default()).await.unwrap_err();
    assert_eq!(status.code(), tonic::Code::PermissionDenied);

    let mut feed = open("shop/").await.unwrap();
    let (start_key, end_key) = ("shop/".into(), "shop0".into());
    let request = WatchRequest { start_key, end_key, ..WatchRequest::default() };
    let mut responses = service.watch(request).await.unwrap().into_inner();
    cluster.role("revoke shop=read:shop/");
    cluster.admin.transaction(|txn| async move { txn.put("shop/1", "later") }).await.unwrap();
    loop {
        match feed.next().await.unwrap() {
            Ok(event) => assert!(matches!(event, FeedEvent::Resolved(_)), "{event:?}"),
            Err(error) => break assert!(is_denied(error)),
        }
    }
    loop {
        match responses.next().await.unwrap() {
            Ok(response) => assert!(matches!(response.event, Some(Event::ResolvedTs(_)))),
            Err(status) => break assert_eq!(status.code(), tonic::Code::PermissionDenied),
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lock_waits_are_listed_only_for_readable_keys() {
    let cluster = TlsCluster::start(1).await;
    cluster.role("grant admin=admin shop=read:shop/");
    let holder = cluster.admin.begin().await.unwrap();
    for key in ["news/1", "shop/1"] {
        holder.get_for_update(key).await.unwrap();
        let waiter = cluster.admin.begin().await.unwrap();
        tokio::spawn(async move { waiter.get_for_update(key).await });
    }
    let keys = async |client: &Client| {
        Vec::from_iter(client.placement().lock_waits().await.unwrap().into_iter().map(|it| it.key))
    };
    quorate_test_support::eventually("both waits are known", crate::RECOVERY_TIMEOUT, || async {
        let (all, visible) = (keys(&cluster.admin).await, keys(&cluster.shop).await);
        assert!(visible.iter().all(|key| key == "shop/1"), "{visible:?}");
        if (all.len(), visible.len()) == (2, 1) { Ok(()) } else { Err(format!("{all:?}")) }
    })
    .await;
    let reported = cluster.admin.placement().detect_deadlock(Default::default()).await;
    assert!(reported.unwrap_err().is_permission_denied());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_open_upload_is_not_applied() {
    let cluster = TlsCluster::start(1).await;
    cluster.role("grant admin=admin shop=admin");
    let found = cluster.admin.placement().get_region("k").await.unwrap();
    let context = Some(Context {
        region_id: found.region.id.0,
        region_epoch: Some(found.region.epoch.into()),
        peer: Some(found.region.peers[0].into()),
        ..Context::default()
    });
    let (parts, queued) = futures::channel::mpsc::unbounded();
    let send = |part| parts.unbounded_send(IngestChunk { part: Some(part) });
    send(Part::Header(Box::new(IngestHeader { context, ..IngestHeader::default() }))).unwrap();
    let channel = cluster.shop.placement().dialer().dial(&cluster.store.address).await.unwrap();
    let upload = tokio::spawn(async move { IngestClient::new(channel).load(queued).await });

    cluster.role("revoke shop=admin");
    let records = vec![IngestRecord { key: "k".into(), value: "v".into(), expires_ms: None }];
    // These sends fail if the call itself arrived after the revocation.
    let _ = send(Part::Records(IngestRecords { records }.encode_to_vec().into()));
    let _ = send(Part::End(true));
    let status = upload.await.unwrap().unwrap_err();
    assert_eq!(status.code(), tonic::Code::PermissionDenied, "{status}");
    assert_eq!(cluster.admin.get("k").await, Ok(None));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_member_enforces_the_revocation() {
    let cluster = TlsCluster::start(3).await;
    let page = |member: &TestProcess| {
        https(cluster.shop.placement().dialer(), &member.status_address, "/metrics")
    };
    for _ in 0..5 {
        cluster.role("grant admin=admin shop=monitor");
        cluster.members.iter().for_each(|member| await_text("200 OK", || page(member)));
        cluster.role("revoke shop=monitor");
        for member in &cluster.members {
            assert!(page(member).contains("lacks the role monitor"), "{}", member.name);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_forwarding_follower_enforces_the_callers_role() {
    let cluster = TlsCluster::start(3).await;
    cluster.role("grant admin=admin shop=read");
    let dial = async |address: &str| cluster.shop.placement().dialer().dial(address).await.unwrap();
    let channel = dial(&cluster.members[0].address).await;
    let listed = ClusterClient::new(channel.clone()).member_list(MemberListRequest {}).await;
    let first = format!("https://{}", cluster.members[0].address);
    assert_eq!(listed.unwrap().into_inner().members[0].client_urls, [first]);
    let members = PdClient::new(channel).get_members(pdpb::GetMembersRequest::default()).await;
    let leader =
        members.unwrap().into_inner().leader.unwrap().client_urls[0].replace("https://", "");
    let follower = cluster.members.iter().find(|member| member.address != leader).unwrap();
    let mut pd = PdClient::new(dial(&follower.address).await);

    let advance = pdpb::UpdateGcSafePointRequest { header: None, safe_point: 1 };
    let refused = pd.update_gc_safe_point(forwarded(&leader, advance)).await.unwrap_err();
    assert_eq!(refused.code(), tonic::Code::PermissionDenied, "{refused}");
    // A client with the role `read` may set a service safe point only for a backup, so
    // authorization depends on the request body.
    let hold = |name: &'static str| {
        let (service_id, ttl) = (name.into(), 60);
        let hold = pdpb::UpdateServiceGcSafePointRequest { service_id, ttl, ..Default::default() };
        forwarded(&leader, hold)
    };
    let refused = pd.update_service_gc_safe_point(hold("gc_worker")).await.unwrap_err();
    assert_eq!(refused.code(), tonic::Code::PermissionDenied, "{refused}");
    let mut backup = hold("backup 1");
    backup.get_mut().safe_point = cluster.admin.placement().timestamp().await.unwrap().as_u64();
    pd.update_service_gc_safe_point(backup).await.unwrap();
    assert_eq!(cluster.admin.placement().gc_holds().await.unwrap()[0].owner, "shop");

    // A message over the limit gets the same status from the leader and through a follower.
    let long = pdpb::GetRegionRequest { region_key: vec![0; 5 << 20].into(), ..Default::default() };
    let direct = PdClient::new(dial(&leader).await).get_region(long.clone()).await.unwrap_err();
    let relayed = pd.get_region(forwarded(&leader, long)).await.unwrap_err();
    assert_eq!((relayed.code(), relayed.message()), (tonic::Code::OutOfRange, direct.message()));

    // Open streams end when the role is revoked, at the leader and through a follower.
    let query = pdpb::QueryRegionRequest { keys: vec!["k".into()], ..Default::default() };
    let mut streams = Vec::new();
    for mut pd in [pd, PdClient::new(dial(&leader).await)] {
        let (queries, queued) = futures::channel::mpsc::unbounded();
        queries.unbounded_send(query.clone()).unwrap();
        let mut responses = pd.query_region(queued).await.unwrap().into_inner();
        assert_eq!(responses.message().await.unwrap().unwrap().regions_by_id.len(), 1);
        streams.push((queries, responses));
    }
    cluster.role("revoke shop=read");
    for (queries, mut responses) in streams {
        queries.unbounded_send(query.clone()).unwrap();
        assert_eq!(responses.message().await.unwrap_err().code(), tonic::Code::PermissionDenied);
    }
}
