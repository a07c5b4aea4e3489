//! A gateway slows down a burst that its stores cannot write within the deadline of a request.

#![cfg(target_os = "linux")]

use futures::{StreamExt as _, stream::FuturesUnordered};
use quorate_etcd::pb;

use super::session::{Session, put_request};
use crate::admission::throttled_cluster;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_burst_on_slow_disks_completes_and_another_client_overtakes_it() {
    const WRITES: usize = 400;
    let cluster = match throttled_cluster().await {
        Ok(cluster) => cluster,
        Err(error) => return crate::skip(error),
    };
    let gateway = cluster.start_gateway(1, &[]);
    let [light, heavy @ ..] = [(); 9].map(|()| Session::new(&gateway));
    let put = |session: &Session, key: &str| {
        let request = pb::PutRequest { value: vec![7; 20_000].into(), ..put_request(key, 0) };
        let mut kv = session.kv();
        tokio::spawn(async move { kv.put(request).await.unwrap().into_inner().header.unwrap() })
    };
    let mut burst = FuturesUnordered::from_iter(
        (0..WRITES).map(|at| put(&heavy[at % heavy.len()], &at.to_string())),
    );
    for _ in 0..WRITES / 10 {
        burst.next().await.unwrap().unwrap();
    }
    let revision = put(&light, "light").await.unwrap().revision;
    let mut overtaken = 0;
    while let Some(header) = burst.next().await {
        overtaken += usize::from(header.unwrap().revision > revision);
    }
    assert!(overtaken > WRITES / 4, "{overtaken} writes were overtaken");
}
