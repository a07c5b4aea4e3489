//! A TiKV client that sends everything on its batched stream, as the Go client does.

use quorate_test_support::tikv::batch::{
    BatchStream, Empty, KeyRange, MAX_BATCH_SIZE, RawBatchDeleteRequest, RawBatchGetRequest,
    RawBatchPutRequest, RawBatchScanRequest, RawDeleteRangeRequest, RawRequest, RawResponse,
};
use quorate_test_support::tikv::{
    Context, KvPair, RawDeleteRequest, RawDeleteResponse, RawGetRequest, RawPutRequest,
    RawPutResponse, RawScanRequest, RegionEpoch,
};
use quorate_test_support::{Cluster, ClusterShape};

use crate::wire::TikvClient;

fn key(number: usize) -> Vec<u8> {
    format!("batch/{number:04}").into_bytes()
}

fn value(number: usize) -> Vec<u8> {
    format!("value {number}").into_bytes()
}

fn put(context: &Context, key: Vec<u8>, value: Vec<u8>) -> RawRequest {
    RawRequest::Put(RawPutRequest { context: Some(context.clone()), key, value, cf: String::new() })
}

fn get(context: &Context, key: Vec<u8>) -> RawRequest {
    RawRequest::Get(RawGetRequest { context: Some(context.clone()), key, cf: String::new() })
}

fn keys_of(pairs: &[KvPair]) -> Vec<Vec<u8>> {
    pairs.iter().map(|pair| pair.key.clone()).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_tikv_client_batches_mixed_requests() {
    let cluster = Cluster::start(ClusterShape::default()).await;
    let mut client = TikvClient::connect(&cluster).await;
    let (mut store, context) = client.route(b"batch/").await;
    let mut stream = store.open_batch_stream().await.unwrap();

    // Three full messages at once, before any response is read.
    for message in 0..3 {
        let numbers = message * MAX_BATCH_SIZE..(message + 1) * MAX_BATCH_SIZE;
        stream.send(numbers.map(|number| put(&context, key(number), value(number))).collect());
    }
    let responses = stream.responses().await.unwrap();
    assert_eq!(responses.len(), 3 * MAX_BATCH_SIZE);
    for (id, response) in responses {
        assert_eq!(response, RawResponse::Put(RawPutResponse::default()), "{id}");
    }
    check_mixed_message(&mut stream, &context).await;
    check_writes(&mut stream, &context).await;
    check_refusals(&mut stream, &context).await;

    // A second stream works concurrently.
    let mut second = store.open_batch_stream().await.unwrap();
    let id = second.send(vec![get(&context, key(1))])[0];
    stream.send(vec![get(&context, key(2))]);
    assert!(
        matches!(&second.responses().await.unwrap()[&id], RawResponse::Get(got) if got.value == value(1))
    );
    stream.responses().await.unwrap();
}

/// Sends every request kind in one full message. Its reads and writes touch different keys.
async fn check_mixed_message(stream: &mut BatchStream, context: &Context) {
    let request_context = || Some(context.clone());
    let cf = String::new;
    let mut requests: Vec<RawRequest> =
        (0..MAX_BATCH_SIZE - 10).map(|number| get(context, key(number))).collect();
    requests.push(RawRequest::BatchGet(RawBatchGetRequest {
        context: request_context(),
        keys: vec![key(5), b"batch/none".to_vec(), key(3)],
        cf: cf(),
    }));
    let pairs = (900..910).map(|number| KvPair { key: key(number), value: value(number) });
    requests.push(RawRequest::BatchPut(RawBatchPutRequest {
        context: request_context(),
        pairs: pairs.collect(),
        cf: cf(),
    }));
    requests.push(RawRequest::Delete(RawDeleteRequest {
        context: request_context(),
        key: key(300),
        cf: cf(),
    }));
    requests.push(RawRequest::BatchDelete(RawBatchDeleteRequest {
        context: request_context(),
        keys: vec![key(301), key(302)],
        cf: cf(),
    }));
    requests.push(RawRequest::DeleteRange(RawDeleteRangeRequest {
        context: request_context(),
        start_key: key(310),
        end_key: key(320),
        cf: cf(),
    }));
    let scan = RawScanRequest {
        context: request_context(),
        start_key: key(10),
        end_key: key(14),
        limit: 100,
        ..RawScanRequest::default()
    };
    requests.push(RawRequest::Scan(scan.clone()));
    let (start_key, end_key) = (scan.end_key.clone(), scan.start_key.clone());
    requests.push(RawRequest::Scan(RawScanRequest {
        start_key,
        end_key,
        reverse: true,
        limit: 2,
        ..scan
    }));
    let ranges = [(20, 22), (40, 60)]
        .map(|(start, end)| KeyRange { start_key: key(start), end_key: key(end) });
    requests.push(RawRequest::BatchScan(RawBatchScanRequest {
        context: request_context(),
        ranges: ranges.to_vec(),
        each_limit: 3,
    }));
    requests.push(RawRequest::Empty(Empty { test_id: 77 }));
    requests.push(get(context, b"batch/none".to_vec()));
    assert_eq!(requests.len(), MAX_BATCH_SIZE);
    let ids = stream.send(requests);
    let mut responses = stream.responses().await.unwrap();
    for (number, id) in ids.iter().enumerate().take(MAX_BATCH_SIZE - 10) {
        let found = matches!(&responses[id], RawResponse::Get(got) if got.value == value(number));
        assert!(found, "{number}: {:?}", responses[id]);
    }
    let rest: Vec<RawResponse> =
        ids[MAX_BATCH_SIZE - 10..].iter().map(|id| responses.remove(id).unwrap()).collect();
    let [
        batch_get,
        batch_put,
        delete,
        batch_delete,
        delete_range,
        scan,
        reverse,
        scans,
        empty,
        none,
    ] = rest.try_into().unwrap();
    assert!(
        matches!(&batch_get, RawResponse::BatchGet(got)
            if keys_of(&got.pairs) == [key(5), key(3)] && got.pairs[0].value == value(5)),
        "expected the existing keys in request order, got {batch_get:?}"
    );
    assert_eq!(batch_put, RawResponse::BatchPut(RawPutResponse::default()));
    assert_eq!(delete, RawResponse::Delete(RawDeleteResponse::default()));
    assert_eq!(batch_delete, RawResponse::BatchDelete(RawDeleteResponse::default()));
    assert_eq!(delete_range, RawResponse::DeleteRange(RawDeleteResponse::default()));
    let pairs = |response: &RawResponse| match response {
        RawResponse::Scan(page) | RawResponse::BatchScan(page) => keys_of(&page.kvs),
        other => panic!("{other:?}"),
    };
    assert_eq!(pairs(&scan), [key(10), key(11), key(12), key(13)]);
    assert_eq!(pairs(&reverse), [key(13), key(12)]);
    assert_eq!(pairs(&scans), [key(20), key(21), key(40), key(41), key(42)]);
    assert_eq!(empty, RawResponse::Empty(Empty { test_id: 77 }));
    assert!(
        matches!(&none, RawResponse::Get(got) if got.not_found && got.error.is_empty()),
        "{none:?}"
    );
}

/// Checks that the mixed message's writes were applied and nothing else changed.
async fn check_writes(stream: &mut BatchStream, context: &Context) {
    let deleted = [300, 301, 302, 310, 315, 319];
    let present = [299, 303, 309, 320, 900, 909];
    let requests =
        deleted.iter().chain(&present).map(|number| get(context, key(*number))).collect();
    let ids = stream.send(requests);
    let responses = stream.responses().await.unwrap();
    let found = |id: &u64| match &responses[id] {
        RawResponse::Get(got) => (!got.not_found).then(|| got.value.clone()),
        other => panic!("{other:?}"),
    };
    for (number, id) in deleted.iter().chain(&present).zip(&ids) {
        let wanted = present.contains(number).then(|| value(*number));
        assert_eq!(found(id), wanted, "{number}");
    }
}

/// Checks that a rejected request does not affect the others in its message.
async fn check_refusals(stream: &mut BatchStream, context: &Context) {
    let epoch = RegionEpoch { conf_ver: 1, version: 1_000 };
    let unknown_region = Context { region_id: 999_999, ..context.clone() };
    let stale = Context { region_epoch: Some(epoch), ..context.clone() };
    let ids = stream.send(vec![
        put(context, b"batch/first".to_vec(), b"1".to_vec()),
        get(&unknown_region, key(1)),
        put(&stale, b"batch/stale".to_vec(), b"2".to_vec()),
        put(context, Vec::new(), b"3".to_vec()),
        put(context, b"batch/last".to_vec(), b"4".to_vec()),
    ]);
    let responses = stream.responses().await.unwrap();
    let responses: Vec<&RawResponse> = ids.iter().map(|id| &responses[id]).collect();
    let put_ok = RawResponse::Put(RawPutResponse::default());
    assert_eq!((responses[0], responses[4]), (&put_ok, &put_ok));
    let not_found = |response: &RawResponse| match response {
        RawResponse::Get(got) => {
            got.region_error.as_ref().is_some_and(|e| e.region_not_found.is_some())
        }
        _ => false,
    };
    assert!(not_found(responses[1]), "{:?}", responses[1]);
    let RawResponse::Put(stale) = responses[2] else { panic!("{:?}", responses[2]) };
    let error = stale.region_error.as_ref().expect("a wrong epoch must cause a region error");
    assert!(error.epoch_not_match.is_some(), "{error:?}");
    let RawResponse::Put(empty) = responses[3] else { panic!("{:?}", responses[3]) };
    assert!(empty.region_error.is_none() && empty.error.contains("empty"), "{empty:?}");

    let ids = stream.send(
        ["batch/first", "batch/stale", "batch/last"].map(|key| get(context, key.into())).to_vec(),
    );
    let responses = stream.responses().await.unwrap();
    let is_found = |id: &u64| matches!(&responses[id], RawResponse::Get(got) if !got.not_found);
    assert_eq!([is_found(&ids[0]), is_found(&ids[1]), is_found(&ids[2])], [true, false, true]);
}
