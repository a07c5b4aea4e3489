//! With roles, an application gains nothing by opening more connections.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use quorate_etcd::pb::{self, kv_client::KvClient};
use quorate_test_support::StuckDisk;
use tokio::task::JoinSet;

use super::*;

const VALUE_BYTES: usize = 8 << 10;
const WRITERS: usize = 96;

/// The writers of one certificate, and their completed puts.
struct Application(JoinSet<()>, Arc<AtomicUsize>);

impl Application {
    /// Starts to write through the gateway at `gateway`, or else through the SDK.
    async fn start(
        dialer: &Dialer,
        connections: usize,
        placement: &str,
        gateway: Option<&str>,
    ) -> Self {
        let mut this = Self(JoinSet::new(), Arc::default());
        for connection in 0..connections {
            let client = connect(dialer.clone(), &[placement.to_owned()]).await;
            let kv = match gateway {
                Some(address) => Some(KvClient::new(dialer.dial(address).await.unwrap())),
                None => None,
            };
            for writer in 0..WRITERS / connections {
                let key = format!("{connections}/{connection}/{writer}");
                let (client, mut kv, completed) = (client.clone(), kv.clone(), Arc::clone(&this.1));
                this.0.spawn(async move {
                    loop {
                        let (key, value) = (key.clone().into(), vec![7; VALUE_BYTES].into());
                        let put = pb::PutRequest { key, value, ..Default::default() };
                        match &mut kv {
                            Some(kv) => drop(kv.put(put).await.unwrap()),
                            None => client.put(put.key, put.value).await.unwrap(),
                        }
                        completed.fetch_add(1, Relaxed);
                    }
                });
            }
        }
        this
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn callers_share_a_disk_equally_whatever_their_connections_and_protocols() {
    let (mut cluster, gateway, admin, shop) = etcd::start("shop=write").await;
    let home = cluster.store.data.parent().unwrap().to_owned();
    if let Err(error) = StuckDisk::install(&mut cluster.store, &home).and_then(|it| it.throttle()) {
        return crate::skip(error);
    }
    cluster.store.kill();
    cluster.store.start();
    cluster.admin.put("second", "write").await.unwrap();
    await_text("200 OK", || https(&shop, &gateway.address, "/readyz"));
    let (placement, gateway) = (&cluster.members[0].address, Some(gateway.address.as_str()));
    for (many_via, one_via) in [(None, None), (gateway, gateway), (None, gateway)] {
        let mut both = [
            Application::start(&admin, 16, placement, many_via).await,
            Application::start(&shop, 1, placement, one_via).await,
        ];
        let counts_after = async |each: usize, total: usize| {
            eventually("puts complete", TIMEOUT, || async {
                let counts = both.each_ref().map(|it| it.1.load(Relaxed));
                let is_reached = counts[0].min(counts[1]) >= each && counts[0] + counts[1] >= total;
                is_reached.then_some(counts).ok_or(format!("{counts:?}"))
            })
            .await
        };
        // Until the later application has connected, the other one has the whole window.
        let first = counts_after(WRITERS / 2, 0).await;
        let last = counts_after(0, first[0] + first[1] + 2 * WRITERS).await;
        let [many, one] = [0, 1].map(|at| last[at] - first[at]);
        assert!(
            2 * many < 3 * one && 2 * one < 3 * many,
            "{many} via {many_via:?} and {one} via {one_via:?}, after {first:?}"
        );
        assert!(both.iter_mut().all(|it| it.0.try_join_next().is_none()), "a put has failed");
    }
}
