//! Tests of what a `tracing` subscriber sees.

use std::{
    io,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

use quorate_client::{ClientOptions, TxnError};
use tracing::{Dispatch, subscriber::NoSubscriber};

use crate::{
    cluster::{Fault, MockCluster},
    transactions::write,
};

#[derive(Clone, Default)]
struct Log(Arc<Mutex<Vec<u8>>>);

impl io::Write for Log {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.lock().unwrap().write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[tokio::test(start_paused = true)]
async fn spans_show_redirects_conflicts_and_the_commit_protocol() {
    // With a single dispatcher, `tracing` would let the threads of other tests disable call sites.
    let _second = Dispatch::new(NoSubscriber::new());
    let log = Log::default();
    let writer = log.clone();
    let subscriber = tracing_subscriber::fmt().with_env_filter("quorate_client=debug");
    let subscriber = subscriber.with_ansi(false).with_writer(move || writer.clone());
    let _default = tracing::subscriber::set_default(subscriber.finish());

    let cluster = MockCluster::without_servers(&["g", "p"]);
    let client = &cluster.virtual_client(ClientOptions::default());
    client.get("a").await.unwrap();
    cluster.set_leader(1, Some(2));
    client.put("a", "secret").await.unwrap();
    cluster.inject(2, [Fault::Reset]);
    let is_first = &AtomicBool::new(true);
    let result = client.transaction(|txn| async move {
        txn.get("h").await?;
        if is_first.swap(false, Relaxed) {
            write(client, &["h"], "secret").await;
        }
        txn.put("h", "secret")?;
        txn.put("q", "secret")
    });
    result.await.unwrap();
    let stopped = client.transaction(|_| async { Err::<(), _>(TxnError::stop("bad row: secret")) });
    stopped.await.unwrap_err();

    let log = String::from_utf8(log.0.lock().unwrap().clone()).unwrap();
    for parts in [
        &["request{operation=\"put\"}", "redirected region=r1 store=s1 leader=s2"][..],
        &["attempt{number=1}:request{operation=\"get\"}", "no response region=r2 store=s2"],
        &["attempt{number=1}:commit{", "committed protocol=\"1pc\""],
        &["transaction{isolation=Serializable}", "retrying attempts=1", "was changed"],
        &["transaction{isolation=Serializable}:attempt{number=2}:commit{", "protocol=\"async\""],
        &["transaction{isolation=Serializable}", "giving up attempts=1"],
    ] {
        let is_logged = log.lines().any(|line| parts.iter().all(|part| line.contains(part)));
        assert!(is_logged, "{parts:?} in {log}");
    }
    assert!(!log.contains("secret"), "{log}");
}
