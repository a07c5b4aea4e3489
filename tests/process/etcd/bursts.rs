//! A gateway slows down a burst that its stores cannot write within the deadline of a request.

#![cfg(target_os = "linux")]

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use futures::{StreamExt as _, stream::FuturesUnordered};
use quorate_etcd::pb;
use quorate_test_support::eventually;
use tokio::task::JoinSet;

use super::session::{Session, TIMEOUT, put_request};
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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_that_would_miss_their_deadlines_are_refused_and_not_written() {
    let cluster = match throttled_cluster().await {
        Ok(cluster) => cluster,
        Err(error) => return crate::skip(error),
    };
    let gateway = cluster.start_gateway(1, &[]);
    let session = Session::new(&gateway);
    session.put("first", 0).await;
    let puts = (0..800).map(|at| {
        let put =
            pb::PutRequest { value: vec![7; 20_000].into(), ..put_request(&at.to_string(), 0) };
        let (mut kv, mut request) = (session.kv(), tonic::Request::new(put));
        request.set_timeout(Duration::from_secs(7));
        tokio::spawn(async move { kv.put(request).await })
    });
    // Each response makes room for a write with a later deadline.
    let results: Vec<_> =
        futures::stream::iter(puts).buffered(400).map(Result::unwrap).collect().await;
    let mut refused = 0;
    for (at, result) in results.iter().enumerate() {
        if result.as_ref().is_err_and(|it| it.message() == "etcdserver: request timed out") {
            let range = pb::RangeRequest { key: at.to_string().into(), ..Default::default() };
            assert_eq!(session.kv().range(range).await.unwrap().into_inner().count, 0);
            refused += 1;
        }
    }
    assert!(refused > 100 && results.iter().any(Result::is_ok), "{refused} writes were refused");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn many_busy_connections_delay_neither_a_light_client_nor_its_lease() {
    const WRITERS: usize = 3_000;
    let cluster = match throttled_cluster().await {
        Ok(cluster) => cluster,
        Err(error) => return crate::skip(error),
    };
    let gateway = cluster.start_gateway(1, &[]);
    let light = Session::new(&gateway);
    light.grant(7, 600).await;
    let heavy = Vec::from_iter((0..WRITERS / 10).map(|_| Session::new(&gateway)));
    let (completed, mut writers) = (Arc::new(AtomicUsize::new(0)), JoinSet::new());
    for (writer, session) in heavy.iter().cycle().take(WRITERS).enumerate() {
        let (mut kv, completed) = (session.kv(), Arc::clone(&completed));
        writers.spawn(async move {
            for round in 0..u64::MAX {
                let key = format!("{writer}/{round}");
                let put = pb::PutRequest { value: vec![7; 2_000].into(), ..put_request(&key, 0) };
                kv.put(put).await.unwrap();
                completed.fetch_add(1, Relaxed);
            }
        });
    }
    eventually("the disks are saturated", TIMEOUT, || async {
        let count = completed.load(Relaxed);
        (count > WRITERS / 2).then_some(()).ok_or(format!("{count} puts"))
    })
    .await;
    let before = completed.load(Relaxed);
    for round in 0..5 {
        light.kv().put(put_request(&format!("light/{round}"), 7)).await.unwrap();
        assert_eq!(light.keep_alive(&[7]).await[0].ttl, 600);
    }
    // In one queue, each of these calls would wait for the puts of all writers.
    let passed = completed.load(Relaxed) - before;
    assert!(passed < WRITERS, "{passed} puts have passed");
    assert!(writers.try_join_next().is_none(), "a heavy put has failed");
}
