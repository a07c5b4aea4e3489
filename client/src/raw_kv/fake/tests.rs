//! Tests of the features specific to `Fake`, the in-memory client. `tests/process/sdk.rs` checks
//! that it behaves like a real cluster.

use futures::{StreamExt, TryStreamExt};

use super::*;
use crate::{
    raw::single::{Swap, Ttl},
    raw_kv::RawKv,
};

#[tokio::test]
async fn injected_failure_is_not_applied_but_lost_response_is() {
    let kv = Fake::new();
    let error = Error::NoQuorum { operation: "any", reason: "injected".to_owned() };
    kv.lose_next_response();
    kv.fail_next(error.clone());
    assert_eq!(kv.increment("n", 1).await, Err(error.clone()));
    assert_eq!(kv.get("n").await, Ok(None));
    assert!(kv.increment("n", 10).await.is_err_and(|error| error.is_undetermined()));
    assert_eq!(kv.increment("n", 100).await, Ok(110));

    kv.fail_next(error.clone());
    assert_eq!(kv.range(..).collect::<Vec<_>>().await, [Err(error)]);
}

#[tokio::test]
async fn compare_and_delete_needs_the_expected_value() -> Result<()> {
    let kv = Fake::new();
    kv.put("lease", "bob").await?;
    assert_eq!(kv.compare_and_delete("lease", "ada").await?, Swap::Found(Some("bob".into())));
    assert_eq!(kv.compare_and_delete("lease", "bob").await?, Swap::Swapped);
    assert_eq!(kv.compare_and_delete("lease", "").await?, Swap::Found(None));
    Ok(())
}

#[tokio::test]
async fn a_waiting_watcher_is_woken_when_a_key_expires() -> Result<()> {
    let (kv, second) = (Fake::new(), Duration::from_secs(1));
    kv.put_with_ttl("k", "v", 3 * second).await?;
    let mut watch = kv.watch(..).await?;
    let waiting = tokio::spawn(async move { watch.try_next().await });
    kv.advance(2 * second);
    assert_eq!(kv.ttl("k").await?, Some(Ttl::Left(second)));
    kv.advance(second);
    assert_eq!(waiting.await.ok(), Some(Ok(Some(WatchEvent::Expire { key: "k".into() }))));
    Ok(())
}

#[tokio::test]
async fn lagging_watcher_gets_a_missed_event_and_continues() -> Result<()> {
    let kv = Fake::new();
    let mut watch = kv.watch("a".."z").await?;
    let missed = Some(WatchEvent::Missed { range: KeyRange::new("a", "z") });
    let large = bytes::Bytes::from(vec![0; 1 << 20]);
    for _ in 0..64 {
        kv.put("k", large.clone()).await?;
    }
    assert!(watch.try_next().await? == missed);
    kv.put("k", "v").await?;
    kv.forget_changes();
    assert_eq!(watch.try_next().await?, missed);
    kv.delete("k").await?;
    assert_eq!(watch.try_next().await?, Some(WatchEvent::Delete { key: "k".into() }));
    Ok(())
}
