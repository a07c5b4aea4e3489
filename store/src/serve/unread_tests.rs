//! Tests with clients that request large responses and do not read them.

#![allow(clippy::unwrap_used)]

use std::time::Duration;

use futures::future::join_all;
use futures::stream::select_all;
use futures::{FutureExt, StreamExt};
use quorate_consensus::node::clock;
use quorate_wire::kvrpcpb::RawCasRequest;
use quorate_wire::tikvpb::batch_commands_request::request::Cmd as RequestCmd;
use quorate_wire::tikvpb::batch_commands_response::response::Cmd as ResponseCmd;

use crate::budget::LEAST_ANSWER_BYTES;
use crate::config::StoreLimitsConfig;
use crate::testing::{LEFT, TestStore, ask, context, get, put, scan};

/// Bytes of each value.
const VALUE: usize = 512 << 10;
/// A timeout that no step of these tests should reach.
const PATIENCE: Duration = Duration::from_secs(30);

fn all() -> RequestCmd {
    scan("", 10)
}

/// Returns a store with four large values, on which every scan runs on a blocking thread.
async fn store(limits: StoreLimitsConfig) -> TestStore {
    let store = TestStore::new(StoreLimitsConfig { inline_scan_pairs: 1, ..limits });
    for key in ["a", "b", "c", "d"] {
        assert_eq!(ask!(store, RawPut = put(key, vec![7; VALUE])).region_error, None);
    }
    store
}

#[tokio::test]
async fn a_client_that_does_not_read_has_its_part_of_the_room_and_others_go_on() {
    const ASKED: usize = 40;
    let answer_bytes = 8 * LEAST_ANSWER_BYTES;
    let store = store(StoreLimitsConfig { answer_bytes, ..StoreLimitsConfig::default() }).await;
    let budget = store.serving.budget();
    let lines = budget.lines(None);
    let stream = || store.stream(vec![all(); ASKED]).of_connection(lines.clone());
    let mut streams = select_all([stream(), stream()]);
    assert!(streams.next().now_or_never().is_none(), "all scans run on blocking threads");
    // The streams are not polled, so responses pile up to the connection's quota.
    let piled = async {
        while budget.answer_bytes() < LEAST_ANSWER_BYTES / 2 {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(PATIENCE, piled).await.unwrap();
    for _ in 0..ASKED {
        assert_eq!(ask!(store, RawScan = all()).region_error, None, "another client");
        assert!(budget.answer_bytes() <= LEAST_ANSWER_BYTES, "{}", budget.answer_bytes());
    }
    let mut answered = 0;
    while answered < 2 * ASKED {
        let message = tokio::time::timeout(PATIENCE, streams.next()).await.unwrap();
        for answer in message.unwrap().unwrap().responses {
            let Some(ResponseCmd::RawScan(found)) = answer.cmd else { panic!() };
            assert_eq!((found.region_error, found.kvs.len()), (None, 4));
            answered += 1;
        }
    }
    assert_eq!(budget.answer_bytes(), 0, "delivered responses release their memory");
}

#[tokio::test]
async fn calls_whose_answers_nobody_takes_make_the_store_busy_not_full() {
    let limits = StoreLimitsConfig {
        answer_bytes: LEAST_ANSWER_BYTES,
        request_timeout_ms: 200,
        ..StoreLimitsConfig::default()
    };
    let store = store(limits).await;
    let budget = store.serving.budget();
    let (mut taken, mut busy) = (Vec::new(), 0);
    for answer in join_all((0..40).map(|_| store.serving.call(all()))).await {
        let ResponseCmd::RawScan(found) = &answer else { panic!() };
        match &found.region_error {
            None => taken.push(answer),
            Some(error) => {
                assert!(error.server_is_busy.is_some(), "{error:?}");
                busy += 1;
            }
        }
    }
    assert!(!taken.is_empty() && busy > 0, "{} answered, {busy} refused", taken.len());
    assert!(budget.answer_bytes() <= LEAST_ANSWER_BYTES);

    // Large values of single keys count as well.
    for _ in 0..40 {
        taken.push(store.serving.call(get("a")).await);
    }
    let Some(ResponseCmd::RawGet(last)) = taken.last() else { panic!() };
    assert!(last.region_error.as_ref().unwrap().server_is_busy.is_some());
    assert!(budget.answer_bytes() <= LEAST_ANSWER_BYTES);

    drop(taken);
    assert_eq!(budget.answer_bytes(), 0);
    let found = ask!(store, RawScan = all());
    assert_eq!((found.region_error, found.kvs.len()), (None, 4));
}

#[tokio::test]
async fn values_that_failed_swaps_found_take_room_and_a_swap_that_worked_is_never_refused() {
    let limits = StoreLimitsConfig { answer_bytes: LEAST_ANSWER_BYTES, ..Default::default() };
    let store = store(limits).await;
    // Compare-and-swap waits until the store knows placement's time.
    store.serving.time.learn(0, 1 << 40, clock::now());
    let swap = |expected: Vec<u8>| {
        let (context, key, previous_value) = (context(LEFT), "a".into(), expected.into());
        RequestCmd::RawCas(
            RawCasRequest { context, key, previous_value, ..Default::default() }.into(),
        )
    };
    let mut unread = Vec::new();
    for _ in 0..40 {
        unread.push(ask!(store, RawCas = swap(Vec::new())));
    }
    let held: usize = unread.iter().map(|answer| answer.previous_value.len()).sum();
    assert!((VALUE..=LEAST_ANSWER_BYTES as usize).contains(&held), "{held}");
    assert!(unread[39].region_error.as_ref().unwrap().server_is_busy.is_some());
    assert!(ask!(store, RawCas = swap(vec![7; VALUE])).succeed);
    drop(unread);
    assert_eq!(store.serving.budget().answer_bytes(), 0);
}
