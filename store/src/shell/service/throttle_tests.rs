//! Tests that background streams pause only while there is foreground load.

use std::sync::atomic::Ordering;

use super::StreamShutdown;
use super::testing::{TestStore, get};
use super::tests::Client;
use crate::config::StoreLimitsConfig;

#[tokio::test(start_paused = true)]
async fn background_stream_pauses_under_foreground_load_and_resumes() {
    let store = TestStore::new(StoreLimitsConfig::default());
    let (Client { requests, responses }, mut other) = (Client::new(&store), Client::new(&store));
    // 0 selects the minimum share of service time, regardless of the number of cores.
    let mut background = Client { requests, responses: responses.with_background_share(Some(0)) };
    for id in 1..=3 {
        background.send(vec![(id, get("a"))]).await;
        assert_eq!(background.poll().unwrap().request_ids, [id], "its own requests do not count");
    }
    other.send(vec![(1, get("a"))]).await;
    other.next().await;
    background.send(vec![(4, get("a"))]).await;
    assert_eq!(background.next().await.request_ids, [4]);
    assert_eq!(store.metrics.background_pauses.get(), 1);

    background.send(vec![(5, get("a"))]).await;
    assert!(background.poll().is_none());
    other.send(vec![(2, get("a"))]).await;
    assert_eq!(other.poll().unwrap().request_ids, [2]);
    assert_eq!(background.next().await.request_ids, [5]);

    // A stopping store serves the requests that it has received without pausing.
    background.send(vec![(6, get("a"))]).await;
    assert!(background.poll().is_none());
    store.handler.close_streams(StreamShutdown::Idle);
    assert_eq!(background.poll().unwrap().request_ids, [6]);
}

#[tokio::test(start_paused = true)]
async fn follower_writes_count_as_foreground_load() {
    let store = TestStore::new(StoreLimitsConfig::default());
    let Client { requests, responses } = Client::new(&store);
    let mut background = Client { requests, responses: responses.with_background_share(Some(0)) };
    store.raft.follower_entries.fetch_add(1, Ordering::Relaxed);
    background.send(vec![(1, get("a"))]).await;
    assert_eq!(background.next().await.request_ids, [1]);
    background.send(vec![(2, get("a"))]).await;
    assert!(background.poll().is_none());
}
