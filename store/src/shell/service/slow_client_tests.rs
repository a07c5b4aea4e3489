//! Tests with clients that request large responses and do not read them.

use std::time::Duration;

use futures::future::join_all;
use futures::stream::select_all;
use futures::{FutureExt, StreamExt};
use quorate_consensus::shell::clock;
use quorate_proto::wire::kvrpcpb::atomic_write::{Condition, Update};
use quorate_proto::wire::kvrpcpb::{AtomicWrite, RawCasRequest};
use quorate_proto::wire::tikvpb::batch_commands_request::request::Cmd as RequestCmd;
use quorate_proto::wire::tikvpb::batch_commands_response::response::Cmd as ResponseCmd;

use super::testing::{LEFT, TestStore, ask, context, get, put, scan};
use super::transactions_tests as txn;
use crate::config::{MIN_RESPONSE_BYTES, StoreLimitsConfig};

/// Bytes of each value.
const VALUE_BYTES: usize = 512 << 10;
/// A timeout that no step of these tests should reach.
const TIMEOUT: Duration = Duration::from_secs(30);

fn scan_all() -> RequestCmd {
    scan("", 10)
}

/// Returns a store with four large values, on which every scan runs on a blocking thread.
async fn store(limits: StoreLimitsConfig) -> TestStore {
    let store = TestStore::new(StoreLimitsConfig { inline_scan_pairs: 1, ..limits });
    for key in ["a", "b", "c", "d"] {
        assert_eq!(ask!(store, RawPut = put(key, vec![7; VALUE_BYTES])).region_error, None);
    }
    store
}

#[tokio::test]
async fn slow_client_is_limited_to_its_quota_and_blocks_no_others() {
    const REQUESTS: usize = 40;
    let answer_bytes = 8 * MIN_RESPONSE_BYTES;
    let store = store(StoreLimitsConfig { answer_bytes, ..StoreLimitsConfig::default() }).await;
    let budget = store.handler.budget();
    let quota = budget.quota(None);
    let stream = || store.stream(vec![scan_all(); REQUESTS]).with_quota(quota.clone());
    let mut streams = select_all([stream(), stream()]);
    assert!(streams.next().now_or_never().is_none(), "all scans run on blocking threads");
    // The streams are not polled, so responses pile up to the connection's quota.
    let backlog = async {
        while budget.response_bytes() < MIN_RESPONSE_BYTES / 2 {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(TIMEOUT, backlog).await.unwrap();
    for _ in 0..REQUESTS {
        assert_eq!(
            ask!(store, RawScan = scan_all()).region_error,
            None,
            "other clients are still served"
        );
        assert!(budget.response_bytes() <= MIN_RESPONSE_BYTES, "{}", budget.response_bytes());
    }
    let mut completed = 0;
    while completed < 2 * REQUESTS {
        let message = tokio::time::timeout(TIMEOUT, streams.next()).await.unwrap();
        for response in message.unwrap().unwrap().responses {
            let Some(ResponseCmd::RawScan(found)) = response.cmd else { panic!() };
            assert_eq!((found.region_error, found.kvs.len()), (None, 4));
            completed += 1;
        }
    }
    assert_eq!(budget.response_bytes(), 0, "delivered responses release their memory");
}

// The paused clock stands still while a scan runs, so only the waits for memory time out.
#[tokio::test(start_paused = true)]
async fn unread_unary_responses_cause_busy_errors_instead_of_memory_growth() {
    let limits = StoreLimitsConfig {
        answer_bytes: MIN_RESPONSE_BYTES,
        request_timeout_ms: 200,
        ..StoreLimitsConfig::default()
    };
    let store = store(limits).await;
    let budget = store.handler.budget();
    let (mut unread_responses, mut busy) = (Vec::new(), 0);
    for response in join_all((0..40).map(|_| store.handler.call(scan_all()))).await {
        let ResponseCmd::RawScan(found) = &response else { panic!() };
        match &found.region_error {
            None => unread_responses.push(response),
            Some(error) => {
                assert!(error.server_is_busy.is_some(), "{error:?}");
                busy += 1;
            }
        }
    }
    assert!(
        !unread_responses.is_empty() && busy > 0,
        "{} answered, {busy} refused",
        unread_responses.len()
    );
    assert!(budget.response_bytes() <= MIN_RESPONSE_BYTES);

    // Large values of single keys count as well.
    for _ in 0..40 {
        unread_responses.push(store.handler.call(get("a")).await);
    }
    let Some(ResponseCmd::RawGet(last)) = unread_responses.last() else { panic!() };
    assert!(last.region_error.as_ref().unwrap().server_is_busy.is_some());
    assert!(budget.response_bytes() <= MIN_RESPONSE_BYTES);

    drop(unread_responses);
    assert_eq!(budget.response_bytes(), 0);
    let found = ask!(store, RawScan = scan_all());
    assert_eq!((found.region_error, found.kvs.len()), (None, 4));
}

#[tokio::test]
async fn failed_cas_reserves_response_memory_and_successful_cas_is_never_rejected() {
    let limits = StoreLimitsConfig { answer_bytes: MIN_RESPONSE_BYTES, ..Default::default() };
    let store = store(limits).await;
    // Compare-and-swap waits until the store knows placement's time.
    store.handler.time.on_response(0, 1 << 40, clock::now());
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
    let held: usize = unread.iter().map(|response| response.previous_value.len()).sum();
    assert!((VALUE_BYTES..=MIN_RESPONSE_BYTES as usize).contains(&held), "{held}");
    assert!(unread[39].region_error.as_ref().unwrap().server_is_busy.is_some());
    assert!(ask!(store, RawCas = swap(vec![7; VALUE_BYTES])).succeed);
    drop(unread);
    assert_eq!(store.handler.budget().response_bytes(), 0);
}

#[tokio::test]
async fn the_value_of_a_false_atomic_condition_reserves_response_memory() {
    let limits = StoreLimitsConfig { answer_bytes: MIN_RESPONSE_BYTES, ..Default::default() };
    let store = TestStore::new(limits);
    let put_if_absent = |start| {
        let mut request = txn::prewrite(start, vec![txn::put("a", "")]);
        let update = Some(Update::Put(vec![7; VALUE_BYTES].into()));
        request.atomic = Some(AtomicWrite { update, condition: Some(Condition::Absent(true)) });
        (request.mutations, request.try_one_pc) = (Vec::new(), true);
        RequestCmd::Prewrite(request.into())
    };
    let mut unread = Vec::new();
    for start in 10..50 {
        unread.push(ask!(store, Prewrite = put_if_absent(start)));
    }
    let held: usize = unread.iter().flat_map(|it| &it.mismatch).map(|it| it.value.len()).sum();
    assert!((VALUE_BYTES..=MIN_RESPONSE_BYTES as usize).contains(&held), "{held}");
    assert!(unread[39].region_error.as_ref().unwrap().server_is_busy.is_some());
    drop(unread);
    assert_eq!(store.handler.budget().response_bytes(), 0);
}
