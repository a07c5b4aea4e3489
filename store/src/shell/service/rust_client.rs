//! Completes the lock resolution of TiKV's Rust client, which cannot handle a missing primary.
//!
//! After `TxnNotFound`, a client should wait until the lock that it met has expired, and then ask
//! for a rollback. `tikv-client` 0.4 returns the error to the application instead, so such a lock
//! would fail every read until GC. The primary's store cannot help alone, because it does not know
//! the lock's TTL. So it reports the transaction as alive, which makes the client retry, and the
//! store that returns an expired lock resolves it. Both steps are safe for any client, so a wrong
//! guess from the user agent cannot affect a transaction's atomicity.

use std::sync::Arc;
use std::time::Duration;

use quorate_consensus::shell::clock;
use quorate_proto::Tso;
use quorate_proto::wire::kvrpcpb::{
    CheckTxnStatusRequest, CheckTxnStatusResponse, KeyError, LockInfo, ScanLockRequest,
};
use quorate_proto::wire::tikvpb::batch_commands_request::request::Cmd as RequestCmd;
use quorate_proto::wire::tikvpb::batch_commands_response::response::Cmd as ResponseCmd;
use quorate_server::listen::LivePermissions;
use tonic::Request;

use super::RequestHandler;
use crate::shell::in_flight::budget::ResponseQuota;

/// Maximum delay of a response for resolving its locks: half of the client's default timeout.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of locks that are resolved for one response. The client's retries meet the rest.
const MAX_LOCKS: usize = 1_024;

/// Returns true if the request has tonic's default user agent, as those of the Rust client do.
pub(super) fn is_rust_client<T>(request: &Request<T>) -> bool {
    request.metadata().get("user-agent").is_some_and(|it| it.as_bytes().starts_with(b"tonic/"))
}

impl RequestHandler {
    /// Serves one unary call of the Rust client.
    pub(super) async fn serve_rust_client(
        self: &Arc<Self>,
        quota: &ResponseQuota,
        permissions: &mut LivePermissions,
        request: RequestCmd,
    ) -> ResponseCmd {
        let (status_check, read) = match &request {
            RequestCmd::CheckTxnStatus(req) => (Some(req.clone()), None),
            RequestCmd::Scan(req) => (None, Some((req.context.clone(), req.version))),
            RequestCmd::BatchGet(req) => (None, Some((req.context.clone(), req.version))),
            _ => (None, None),
        };
        let mut response = self.serve_unary(quota, Some(permissions), request).await;
        if let (Some(req), ResponseCmd::CheckTxnStatus(status)) = (status_check, &mut response) {
            report_undecided_as_alive(&req, status);
        }
        let now_ms = self.time.at(clock::now());
        let locks = match read {
            // The rows of a streamed response are not in memory, so look for the region's locks.
            Some((context, max_version))
                if quota.outbox().is_some_and(|it| it.replaces_response()) =>
            {
                let limit = MAX_LOCKS as u32;
                let scan = ScanLockRequest { context, max_version, limit, ..Default::default() };
                let (quota, scan) = (self.budget.quota(None), RequestCmd::ScanLock(scan.into()));
                match self.serve_unary(&quota, None, scan).await {
                    ResponseCmd::ScanLock(found) => expired_secondaries(&found.locks, now_ms),
                    _ => Vec::new(),
                }
            }
            Some(_) | None => {
                let errors = key_errors(&response).into_iter();
                expired_secondaries(errors.filter_map(|error| error.locked.as_ref()), now_ms)
            }
        };
        if !locks.is_empty() {
            // After a timeout, the client's retry continues the work.
            let _ =
                tokio::time::timeout(RESOLVE_TIMEOUT, self.cluster.resolve_expired(locks)).await;
        }
        response
    }
}

/// Replaces the errors that mean "wait for the lock to expire" with the status of a live
/// transaction.
fn report_undecided_as_alive(req: &CheckTxnStatusRequest, status: &mut CheckTxnStatusResponse) {
    let is_undecided = |error: &KeyError| {
        error.txn_not_found.is_some()
            || (error.primary_mismatch.is_some() && req.resolving_pessimistic_lock)
    };
    if req.rollback_if_not_exist || !status.error.as_ref().is_some_and(is_undecided) {
        return;
    }
    let age_ms = Tso(req.current_ts).physical_ms().saturating_sub(Tso(req.lock_ts).physical_ms());
    let lock_ttl = age_ms + 1;
    let lock_info = Some(LockInfo {
        key: req.primary_key.clone(),
        primary_lock: req.primary_key.clone(),
        lock_version: req.lock_ts,
        lock_ttl,
        ..LockInfo::default()
    });
    *status = CheckTxnStatusResponse { lock_ttl, lock_info, ..Default::default() };
}

/// Returns the errors of a response to a request that locks can block.
fn key_errors(response: &ResponseCmd) -> Vec<&KeyError> {
    let pairs = match response {
        ResponseCmd::Get(it) => return it.error.as_deref().into_iter().collect(),
        ResponseCmd::Prewrite(it) => return it.errors.iter().collect(),
        ResponseCmd::PessimisticLock(it) => return it.errors.iter().collect(),
        ResponseCmd::BatchGet(it) => &it.pairs,
        ResponseCmd::Scan(it) => &it.pairs,
        _ => return Vec::new(),
    };
    pairs.iter().filter_map(|pair| pair.error.as_deref()).collect()
}

fn expired_secondaries<'a>(
    locks: impl IntoIterator<Item = &'a LockInfo>,
    now_ms: u64,
) -> Vec<LockInfo> {
    let is_wanted = |lock: &&LockInfo| {
        lock.key != lock.primary_lock
            && Tso(lock.lock_version).physical_ms().saturating_add(lock.lock_ttl) < now_ms
    };
    locks.into_iter().filter(is_wanted).take(MAX_LOCKS).cloned().collect()
}
