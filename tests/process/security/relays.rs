//! The SDK reaches servers through relays while its own links are cut, and keeps its role there.

use std::mem::ManuallyDrop;
use std::net::SocketAddr;
use std::os::fd::FromRawFd as _;

use futures::{StreamExt as _, TryFutureExt as _};
use quorate_client::bulk::{BulkRecord, Ingestion};
use quorate_client::change_feed::{FeedEvent, FeedOptions};
use quorate_client::placement::RecoveryLink;
use quorate_client::{Transaction, prefix};
use quorate_proto::wire::placement::{GetConfigRequest, ProcessId};
use quorate_test_support::{ClusterPermit, Proxy};

use super::*;

/// Returns true if this process has a connection from `local` to `remote`.
fn is_own_socket(local: SocketAddr, remote: SocketAddr) -> bool {
    let open = fs::read_dir("/dev/fd").unwrap().flatten();
    open.filter_map(|file| file.file_name().to_str()?.parse::<i32>().ok()).any(|descriptor| {
        // SAFETY: the descriptor is never closed here, and only its addresses are read. That fails
        // if it is not an open socket.
        let socket = ManuallyDrop::new(unsafe { TcpStream::from_raw_fd(descriptor) });
        socket.local_addr().ok() == Some(local) && socket.peer_addr().ok() == Some(remote)
    })
}

/// An upload fails when its link is cut, and its repetition succeeds through a relay.
async fn check_cut_upload_is_repeated(admin: Client, links: &[Proxy]) {
    let value = bytes::Bytes::from(vec![7; 200_000]);
    let start = async || {
        let record = |n| BulkRecord {
            key: format!("bulk/{n}").into(),
            value: value.clone(),
            expires_ms: None,
        };
        let mut upload = Ingestion::raw(&admin);
        upload.add((0..8).map(record).collect()).await.map(|()| upload)
    };
    let store = admin.locate("bulk/0").await.unwrap().address;
    let link = links.iter().find(|link| link.address() == store).unwrap();
    let upload = eventually("an upload uses the direct path", TIMEOUT, || async {
        let upload = start().await.map_err(|error| error.to_string())?;
        (link.forwarded_bytes() > value.len()).then_some(upload).ok_or(String::new())
    })
    .await;
    link.set_stalled(true);
    tokio::time::timeout(TIMEOUT, upload.finish()).await.unwrap().unwrap_err();
    let repeat = || start().and_then(Ingestion::finish).map_err(|error| error.to_string());
    eventually("the upload is repeated", crate::RECOVERY_TIMEOUT, repeat).await;
    assert_eq!(admin.get("bulk/7").await, Ok(Some(value)));
    link.set_stalled(false);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_uses_relays_with_its_own_role_and_returns_to_the_direct_path() {
    let _permit = tokio::task::spawn_blocking(ClusterPermit::take).await.unwrap();
    let dir = tempfile::tempdir().unwrap();
    let (home, certs) = (dir.path(), &dir.path().join("certs"));
    make_certificates(home);
    quorate(home, "cert client shop").with_code(0);
    // Each server advertises a proxy that can stall this process, while the others stay connected.
    let mut links = Vec::new();
    let shape = ClusterShape { placements: 3, stores: 2, ..ClusterShape::default() };
    let (mut processes, stores) = shape.processes(home, |process| {
        let link = process.advertise_proxy();
        link.restrict_to(is_own_socket);
        links.push(link);
        use_certificates(process, certs);
    });
    processes.iter_mut().for_each(|member| member.replace_flag("--initial-stores=2"));
    processes.extend(stores);
    processes.iter_mut().for_each(TestProcess::start);
    let members: Vec<_> = links[..3].iter().map(Proxy::address).collect();
    let placement = format!("--placement={}", members.join(","));
    for process in &processes {
        await_text("200 OK", || https(&dialer(certs, "admin"), &process.status_address, "/ready"));
    }
    let tls = "--tls-ca=certs/ca.crt --tls-cert=certs/admin.crt --tls-key=certs/admin.key";
    for line in ["scheduler pause balance-region", "role grant admin=admin shop=write:shop/"] {
        quorate(home, &format!("{line} {placement} {tls}")).with_code(0);
    }
    let shop = connect(dialer(certs, "shop"), &members).await;
    shop.put("shop/1", "direct").await.unwrap();
    check_cut_upload_is_repeated(connect(dialer(certs, "admin"), &members).await, &links).await;
    let mut feed = shop.change_feed(prefix("shop/"), FeedOptions::default()).await.unwrap();

    let route = shop.locate("shop/1").await.unwrap();
    let store = route.address;
    let leader = eventually("the client knows placement's leader", TIMEOUT, || async {
        shop.placement().timestamp().await.unwrap();
        shop.placement().leader_address().ok_or(String::new())
    })
    .await;
    let leader_id = members.iter().position(|it| *it == leader).unwrap() as u64 + 1;
    let cut = [&store, &leader].map(|at| links.iter().find(|link| link.address() == *at).unwrap());
    cut.iter().for_each(|link| link.set_stalled(true));
    shop.put("shop/1", "relayed").await.unwrap();
    shop.transaction(|txn: Transaction| async move { txn.put("shop/2", "v") }).await.unwrap();
    let commit = async { while !matches!(feed.next().await.unwrap(), Ok(FeedEvent::Commit(_))) {} };
    tokio::time::timeout(TIMEOUT, commit).await.unwrap();
    drop(feed);

    // Only the target can deny these, because that depends on the message.
    let now = shop.placement().timestamp().await.unwrap();
    for denial in [
        shop.put("bank/1", "v").await.unwrap_err().to_string(),
        shop.change_feed(prefix("bank/"), FeedOptions::default()).await.err().unwrap().to_string(),
        shop.placement().hold_safe_point("gc_worker", now, TIMEOUT).await.unwrap_err().to_string(),
    ] {
        assert!(denial.contains("lacks the role"), "{denial}");
    }

    // A new client needs no direct link either, not even for calls to one particular process.
    let admin = connect(dialer(certs, "admin"), &members).await;
    assert_eq!(admin.get("shop/1").await, Ok(Some("relayed".into())));
    admin.placement().status().await.unwrap();
    for (address, node_id, placement) in
        [(&store, route.leader.store.0, false), (&leader, leader_id, true)]
    {
        let process = Some(ProcessId { cluster_id: admin.cluster_id(), node_id, placement });
        let request = GetConfigRequest { process, keys: vec!["advertise".to_owned()] };
        assert_eq!(admin.placement().config(address, request).await.unwrap()[0].value, *address);
    }
    drop(admin);
    let recovery = RecoveryLink::new(&dialer(certs, "admin"), &store, Default::default()).unwrap();
    let recovery = recovery.with_relays(links[3..].iter().map(Proxy::address).collect());
    let survey = eventually("a relayed survey", TIMEOUT, || recovery.survey()).await;
    assert_eq!(survey.store_id, route.leader.store.0);

    cut.iter().for_each(|link| link.set_stalled(false));
    eventually("both direct paths are in use again", TIMEOUT, || async {
        let before = cut.map(Proxy::forwarded_bytes);
        for _ in 0..16 {
            shop.put("shop/1", vec![7; 8_000]).await.unwrap();
            shop.placement().get_region(vec![7; 8_000]).await.unwrap();
        }
        let bytes = [0, 1].map(|at| cut[at].forwarded_bytes() - before[at]);
        // Placement may have elected another leader in the meantime.
        let has_same_leader = shop.placement().leader_address().as_ref() == Some(&leader);
        let is_direct = bytes[0] > 128_000 && (bytes[1] > 128_000 || !has_same_leader);
        is_direct.then_some(()).ok_or(format!("{bytes:?}"))
    })
    .await;

    // If all advertised addresses drop packets, another address of one member is enough.
    drop(shop);
    links.iter().for_each(|link| link.set_stalled(true));
    let outside = connect(dialer(certs, "shop"), &[processes[0].address.clone()]).await;
    outside.put("shop/1", "forwarded").await.unwrap();
    outside.transaction(|txn: Transaction| async move { txn.put("shop/2", "w") }).await.unwrap();
}
