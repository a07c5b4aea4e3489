//! Tests that authorization covers every key field of every request.

#![allow(clippy::useless_conversion)]

use quorate_proto::access::{AccessRules, Principal, RoleGrant};
use quorate_proto::wire::access::RoleBindings;
use quorate_proto::wire::kvrpcpb::*;
use quorate_proto::wire::raw::{Cursor, IncrementRequest, WatchRequest};
use quorate_proto::wire::tikvpb::OnceRequest;
use quorate_proto::wire::tikvpb::batch_commands_request::Request;

use super::*;

macro_rules! request {
    ($kind:ident $request:ident $($field:ident: $value:expr),*) => {
        RequestCmd::$kind($request { $($field: $value.into(),)* ..Default::default() }.into())
    };
}

/// Returns the permissions of a client that may write the prefix `w`, and read the prefix `p` and
/// raw keyspace 0.
fn app() -> Permissions {
    let grants = ["app=write:w", "app=read:p", r"app=read:r\x00\x00\x00"];
    let bindings = grants.map(|text| (&text.parse::<RoleGrant>().unwrap()).into()).to_vec();
    let rules = AccessRules::try_from(RoleBindings { revision: 1, bindings }).unwrap();
    Permissions::new(Principal::Client(vec!["app".to_owned()]), Some(&rules))
}

fn is_allowed(mut request: RequestCmd) -> bool {
    authorize(&mut request, &app()).is_ok()
}

#[test]
fn every_key_and_range_is_authorized() {
    for (key, end, may_read, may_write) in
        [("w", "x", true, true), ("p", "q", true, false), ("x", "y", false, false)]
    {
        let keys = || [Bytes::from("w"), Bytes::from(key)];
        let range =
            |(start, end)| KeyRange { start_key: Bytes::from(start), end_key: Bytes::from(end) };
        let ranges = || [("w", "x"), (key, end)].map(range);
        let mutations = || keys().map(|key| Mutation { key, ..Default::default() });
        let reads = keys().map(|key| ValidatedRead { key, ..Default::default() });
        let cursor = Cursor { start: key.into(), end: end.into(), ..Default::default() };
        for read in [
            request!(RawGet RawGetRequest key: key),
            request!(RawGetKeyTtl RawGetKeyTtlRequest key: key),
            request!(RawBatchGet RawBatchGetRequest keys: keys()),
            request!(RawScan RawScanRequest start_key: key, end_key: end),
            request!(RawScan RawScanRequest start_key: end, end_key: key, reverse: true),
            request!(RawBatchScan RawBatchScanRequest ranges: ranges()),
            request!(RawChecksum RawChecksumRequest ranges: ranges()),
            request!(Watch WatchRequest cursor: cursor),
            request!(Get GetRequest key: key),
            request!(Prewrite PrewriteRequest primary_lock: "w", reads: reads),
            request!(BatchGet BatchGetRequest keys: keys()),
            request!(Scan ScanRequest start_key: end, end_key: key, reverse: true),
            request!(Scan ScanRequest start_key: "w", end_key: "w\0", ranges: ranges()),
            request!(ScanLock ScanLockRequest start_key: key, end_key: end),
            request!(Cleanup CleanupRequest key: key),
            request!(CheckTxnStatus CheckTxnStatusRequest primary_key: key, force_sync_commit: true),
        ] {
            assert_eq!(is_allowed(read.clone()), may_read, "{read:?}");
        }
        let put = Request { cmd: Some(request!(RawPut RawPutRequest key: key)) };
        let pairs = keys().map(|key| KvPair { key, ..Default::default() });
        for write in [
            request!(Once OnceRequest write: Box::new(put)),
            request!(RawDelete RawDeleteRequest key: key),
            request!(RawCas RawCasRequest key: key),
            request!(Increment IncrementRequest key: key),
            request!(RawBatchPut RawBatchPutRequest pairs: pairs),
            request!(RawBatchDelete RawBatchDeleteRequest keys: keys()),
            request!(RawDeleteRange RawDeleteRangeRequest start_key: key, end_key: end),
            request!(Prewrite PrewriteRequest primary_lock: key),
            request!(Prewrite PrewriteRequest primary_lock: "w", mutations: mutations()),
            request!(Prewrite PrewriteRequest primary_lock: "w", secondaries: keys()),
            request!(PessimisticLock PessimisticLockRequest primary_lock: key),
            request!(PessimisticLock PessimisticLockRequest primary_lock: "w", mutations: mutations()),
            request!(Commit CommitRequest keys: keys()),
            request!(BatchRollback BatchRollbackRequest keys: keys()),
            request!(TxnHeartBeat TxnHeartBeatRequest primary_lock: key),
            request!(DeleteRange DeleteRangeRequest start_key: key, end_key: end),
        ] {
            assert_eq!(is_allowed(write.clone()), may_write, "{write:?}");
        }
    }
}

#[test]
fn ranges_cannot_cross_a_grant_boundary() {
    assert!(!is_allowed(request!(RawScan RawScanRequest start_key: "w")));
    assert!(!is_allowed(request!(RawScan RawScanRequest start_key: "w", end_key: "x\0")));
    assert!(!is_allowed(
        request!(RawScan RawScanRequest start_key: "w5", end_key: "a", reverse: true)
    ));
    let v2 = Context { api_version: API_V2, ..Context::default() };
    let scan = |start, end| request!(RawScan RawScanRequest context: v2, start_key: Bytes::from(start), end_key: Bytes::from(end));
    assert!(is_allowed(scan("r\0\0\0", "r\0\0\x01")));
    assert!(!is_allowed(scan("w", "x")), "the encoded end of the scan sorts after the key x");
}

#[test]
fn status_check_of_unreadable_key_verifies_primary() {
    let mut cmd = request!(CheckTxnStatus CheckTxnStatusRequest primary_key: "x");
    authorize(&mut cmd, &app()).unwrap();
    assert!(matches!(cmd, RequestCmd::CheckTxnStatus(request) if request.verify_is_primary));
}
