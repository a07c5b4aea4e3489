//! Tests of the types that calls take as keys, and of how the SDK's own types print.

use std::borrow::Cow;

use bytes::Bytes;
use futures::TryStreamExt as _;
use quorate_client::{ClientOptions, Timestamp, Transaction, TxnResult, prefix};

use crate::cluster::MockCluster;

/// An application's key, with the conversions that such a type tends to have.
struct OwnKey(String);

impl AsRef<[u8]> for OwnKey {
    fn as_ref(&self) -> &[u8] {
        self.0.as_bytes()
    }
}

impl From<&OwnKey> for Bytes {
    fn from(key: &OwnKey) -> Self {
        key.0.clone().into()
    }
}

async fn generic(txn: &Transaction, key: impl Into<Bytes>) -> TxnResult<Option<Bytes>> {
    txn.get(key).await
}

#[tokio::test(start_paused = true)]
async fn owned_and_borrowed_arguments_name_the_same_key() {
    let client = MockCluster::without_servers(&[]).virtual_client(ClientOptions::default());
    let task = tokio::spawn(async move {
        let string = "k".to_owned();
        let (text, slice, vector) =
            (string.as_str(), string.as_bytes(), string.clone().into_bytes());
        client.put(&string, &slice).await.unwrap();
        let txn = client.begin().await?;
        txn.put(&text, &vector)?;
        let range = prefix(text);
        let values = [
            client.get(&text).await?,
            txn.get(&string).await?,
            txn.get(&slice).await?,
            txn.get(&vector).await?,
            txn.get(&Cow::from(text)).await?,
            txn.get(&Bytes::from("k")).await?,
            txn.get(b"k").await?,
            txn.get(107_u8.to_be_bytes()).await?,
            txn.range(&range).try_next().await?.map(|(_, value)| value),
            txn.range(range).keys().try_next().await?,
            txn.get("k").await?,
            txn.get(&b"k"[..]).await?,
            txn.get(vec![107; 1]).await?,
            txn.get(string.clone()).await?,
            txn.get(&OwnKey(string.clone())).await?,
            generic(&txn, "k").await?,
            txn.batch_get([text]).await?.remove(0).1,
            txn.batch_get([&string].iter().map(|key| key.as_str())).await?.remove(0).1,
            txn.batch_get_for_update([&string]).await?.remove(0),
        ];
        TxnResult::Ok(values)
    });
    let values: TxnResult<_> = task.await.unwrap();
    assert!(values.unwrap().iter().all(|value| value.as_deref() == Some(b"k")));
}

#[tokio::test(start_paused = true)]
async fn timestamps_print_as_integers_and_transactions_without_their_writes() {
    let at = Timestamp { physical_ms: 1_769_851_805_000, logical: 7 };
    assert_eq!(at.to_string(), "463956031569920007");
    assert_eq!(at.to_string().parse(), Ok(at));

    let client = MockCluster::without_servers(&[]).virtual_client(ClientOptions::default());
    let txn = client.begin().await.unwrap();
    txn.put("password", "secret").unwrap();
    let text = format!("{client:?} {txn:?} {:?} {:?}", client.snapshot(at), txn.range(..).keys());
    assert!(text.contains("has_ended: false") && !text.contains("secret"), "{text}");
}
