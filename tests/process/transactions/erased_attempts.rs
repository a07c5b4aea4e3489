//! Writes whose response is lost, and whose records a range deletion then removes.

use futures::FutureExt as _;
use futures::future::LocalBoxFuture;
use quorate_client::{AtomicWrite, Client, ClientOptions, CommitOutcome, Transaction, TxnResult};
use quorate_test_support::{ClusterPermit, TestProcess, eventually};

use crate::RECOVERY_TIMEOUT;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_write_whose_records_were_deleted_is_undetermined_and_not_repeated() {
    let _permit = tokio::task::spawn_blocking(ClusterPermit::take).await.unwrap();
    let home = tempfile::tempdir().unwrap();
    let flags = ["--initial-stores=1", "--replicas=1"].map(String::from);
    let mut member = TestProcess::new(home.path(), "placement", 1, flags.into());
    let flags = vec![format!("--placement={}", member.address)];
    let mut store = TestProcess::new(home.path(), "store", 1, flags);
    let proxy = store.advertise_proxy();
    member.start();
    store.start();
    store.wait_ready(RECOVERY_TIMEOUT);
    let endpoints = [member.address.clone()];
    let connect = async || {
        let client = Client::connect(&endpoints, ClientOptions::default()).await.unwrap();
        client.with_deadline(RECOVERY_TIMEOUT)
    };
    let (writer, other) = (connect().await, connect().await);
    let destroy = async || other.destroy_txn_range("k", "l").await.unwrap();
    let put = async |value| drop(other.write_atomic(AtomicWrite::put("k", value)).await.unwrap());
    let read = async || other.begin().await.unwrap().get("k").await.unwrap();

    // Without a lost response, a transaction that began before the deletion still commits.
    put("0").await;
    let early = writer.begin().await.unwrap();
    destroy().await;
    early.put("k", "1").unwrap();
    early.commit().await.unwrap();
    assert_eq!(read().await.unwrap(), "1");

    // Only the writer sends the new value, and only the increment this amount, in zigzag encoding.
    const VALUE: &str = "777777777777";
    let amount = -0x0102_0304_0506_0708_i64;
    let mut encoded = Vec::new();
    prost::encoding::sint64::encode(1, &amount, &mut encoded);
    let atomic = |write| writer.write_atomic(write).map(|it| it.map(drop)).boxed_local();
    let update = |txn: Transaction| async move {
        txn.get("k").await?;
        txn.put("k", VALUE)
    };
    let writes: [(&[u8], LocalBoxFuture<'_, TxnResult<()>>); 3] = [
        (&encoded[1..], atomic(AtomicWrite::increment("k", amount))),
        (VALUE.as_bytes(), atomic(AtomicWrite::put("k", VALUE).if_value("0"))),
        (VALUE.as_bytes(), writer.transaction(update).boxed_local()),
    ];
    for (marker, write) in writes {
        put("0").await;
        proxy.lose_responses_to(marker);
        let (result, ()) = tokio::join!(write, async {
            eventually("the write is applied", RECOVERY_TIMEOUT, || async {
                read().await.filter(|value| value != "0").ok_or("not yet".to_owned())
            })
            .await;
            destroy().await;
            proxy.heal();
        });
        assert!(result.as_ref().is_err_and(|error| error.is_undetermined()), "{result:?}");
        let outcome = writer.settle(&result.unwrap_err()).await;
        assert!(matches!(outcome, Ok(CommitOutcome::Unknown { .. })), "{outcome:?}");
        assert_eq!(read().await, None);
    }
}
