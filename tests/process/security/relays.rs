//! The SDK reaches servers through relays while its own links are cut, and keeps its role there.

use std::mem::ManuallyDrop;
use std::net::SocketAddr;
use std::os::fd::FromRawFd as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};

use futures::{StreamExt as _, TryFutureExt as _};
use quorate_client::bulk::{BulkRecord, Ingestion};
use quorate_client::change_feed::{FeedEvent, FeedOptions};
use quorate_client::placement::RecoveryLink;
use quorate_client::{Transaction, prefix};
use quorate_proto::wire::placement::{GetConfigRequest, ProcessId};
use quorate_test_support::ClusterPermit;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};

use super::*;

/// A proxy at a server's advertised address. It can silently drop the traffic of this process,
/// while other processes stay connected.
#[derive(Default)]
struct ClientLink {
    address: String,
    is_cut: AtomicBool,
    /// Bytes that have passed between this process and the server.
    direct_bytes: AtomicUsize,
}

impl ClientLink {
    async fn start(server: &mut TestProcess) -> Arc<Self> {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (address, target) =
            (listener.local_addr().unwrap().to_string(), server.address.clone());
        server.replace_flag(&format!("--advertise={address}"));
        let link = Arc::new(Self { address, ..Self::default() });
        let shared = Arc::clone(&link);
        tokio::spawn(async move {
            while let Ok((near, peer)) = listener.accept().await {
                let link =
                    is_own_socket(peer, near.local_addr().unwrap()).then(|| Arc::clone(&shared));
                let Ok(far) = tokio::net::TcpStream::connect(&target).await else { continue };
                let _ = (near.set_nodelay(true), far.set_nodelay(true));
                let (near, far) = (near.into_split(), far.into_split());
                tokio::spawn(copy(near.0, far.1, link.clone()));
                tokio::spawn(copy(far.0, near.1, link));
            }
        });
        link
    }
}

async fn copy(mut from: OwnedReadHalf, mut to: OwnedWriteHalf, link: Option<Arc<ClientLink>>) {
    let mut buffer = vec![0; 16 << 10];
    while let Ok(count @ 1..) = from.read(&mut buffer).await {
        if let Some(link) = &link {
            while link.is_cut.load(SeqCst) {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
            link.direct_bytes.fetch_add(count, SeqCst);
        }
        if to.write_all(&buffer[..count]).await.is_err() {
            return;
        }
    }
}

/// Returns true if this process has a connection from `local` to `remote`.
fn is_own_socket(local: SocketAddr, remote: SocketAddr) -> bool {
    let open = fs::read_dir("/proc/self/fd").unwrap().flatten();
    open.filter_map(|file| file.file_name().to_str()?.parse::<i32>().ok()).any(|descriptor| {
        // SAFETY: the descriptor is never closed here, and only its addresses are read. That fails
        // if it is not an open socket.
        let socket = ManuallyDrop::new(unsafe { TcpStream::from_raw_fd(descriptor) });
        socket.local_addr().ok() == Some(local) && socket.peer_addr().ok() == Some(remote)
    })
}

/// An upload fails when its link is cut, and its repetition succeeds through a relay.
async fn check_cut_upload_is_repeated(admin: Client, links: &[Arc<ClientLink>]) {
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
    let link = links.iter().find(|link| link.address == store).unwrap();
    let upload = eventually("an upload uses the direct path", TIMEOUT, || async {
        let upload = start().await.map_err(|error| error.to_string())?;
        (link.direct_bytes.load(SeqCst) > value.len()).then_some(upload).ok_or(String::new())
    })
    .await;
    link.is_cut.store(true, SeqCst);
    tokio::time::timeout(TIMEOUT, upload.finish()).await.unwrap().unwrap_err();
    let repeat = || start().and_then(Ingestion::finish).map_err(|error| error.to_string());
    eventually("the upload is repeated", crate::RECOVERY_TIMEOUT, repeat).await;
    assert_eq!(admin.get("bulk/7").await, Ok(Some(value)));
    link.is_cut.store(false, SeqCst);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_uses_relays_with_its_own_role_and_returns_to_the_direct_path() {
    let _permit = tokio::task::spawn_blocking(ClusterPermit::take).await.unwrap();
    let dir = tempfile::tempdir().unwrap();
    let (home, certs) = (dir.path(), &dir.path().join("certs"));
    make_certificates(home);
    quorate(home, "cert client shop").with_code(0);
    let (mut processes, mut links) = (Vec::new(), Vec::new());
    for id in 1..=3 {
        let flags = vec![format!("--id={id}"), "--initial-stores=2".into(), "--replicas=1".into()];
        processes.push(TestProcess::new(home, "placement", id, flags));
    }
    processes.extend([1, 2].map(|number| TestProcess::new(home, "store", number, Vec::new())));
    for process in &mut processes {
        links.push(ClientLink::start(process).await);
    }
    let members: Vec<_> = links[..3].iter().map(|link| link.address.clone()).collect();
    let numbered: Vec<_> = (1..).zip(&members).map(|(id, at)| format!("{id}={at}")).collect();
    let placement = format!("--placement={}", members.join(","));
    for (index, process) in processes.iter_mut().enumerate() {
        match index {
            0..3 => process.replace_flag(&format!("--members={}", numbered.join(","))),
            _ => process.replace_flag(&placement),
        }
        use_certificates(process, certs);
        process.start();
    }
    for process in &processes {
        await_text("200 OK", || {
            https(&dialer(certs, "admin"), &process.status_address, "/ready?local=1")
        });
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
    let cut = [&store, &leader].map(|at| links.iter().find(|link| link.address == *at).unwrap());
    cut.iter().for_each(|link| link.is_cut.store(true, SeqCst));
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
    let recovery = recovery.with_relays(links[3..].iter().map(|it| it.address.clone()).collect());
    let survey = eventually("a relayed survey", TIMEOUT, || recovery.survey()).await;
    assert_eq!(survey.store_id, route.leader.store.0);

    cut.iter().for_each(|link| link.is_cut.store(false, SeqCst));
    eventually("both direct paths are in use again", TIMEOUT, || async {
        cut.iter().for_each(|link| link.direct_bytes.store(0, SeqCst));
        for _ in 0..16 {
            shop.put("shop/1", vec![7; 8_000]).await.unwrap();
            shop.placement().get_region(vec![7; 8_000]).await.unwrap();
        }
        let bytes = cut.map(|link| link.direct_bytes.load(SeqCst));
        // Placement may have elected another leader in the meantime.
        let has_same_leader = shop.placement().leader_address().as_ref() == Some(&leader);
        let is_direct = bytes[0] > 128_000 && (bytes[1] > 128_000 || !has_same_leader);
        is_direct.then_some(()).ok_or(format!("{bytes:?}"))
    })
    .await;

    // If all advertised addresses drop packets, another address of one member is enough.
    drop(shop);
    links.iter().for_each(|link| link.is_cut.store(true, SeqCst));
    let outside = connect(dialer(certs, "shop"), &[processes[0].address.clone()]).await;
    outside.put("shop/1", "forwarded").await.unwrap();
    outside.transaction(|txn: Transaction| async move { txn.put("shop/2", "w") }).await.unwrap();
}
