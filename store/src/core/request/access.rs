//! Authorization: the role that a request needs on every key it touches, in the client's key
//! encoding.
//!
//! Resolving other transactions' locks is part of reading, and those transactions may extend beyond
//! the reader's keys. A reader may therefore check the status of any transaction, in ways that keep
//! it atomic, but can release locks only on keys that it may read.

#[cfg(test)]
#[path = "access_tests.rs"]
mod tests;

use bytes::Bytes;
use quorate_proto::access::AccessRole::{self, Read, Write};
use quorate_proto::access::{AccessDenial, Permissions, Requirement};
use quorate_proto::wire::kvrpcpb::{self, Context};
use quorate_proto::wire::tikvpb::batch_commands_request::request::Cmd as RequestCmd;

use super::keyspace::{self, API_V2};
use super::unsupported::unsupported_command;
use super::{ClientRequest, RequestKind, open_scans};
use crate::core::execution::result::{RequestFailure, RequestResult};
use crate::core::format::region_error::RegionError;

type AccessResult = Result<(), AccessDenial>;

impl ClientRequest {
    /// Authorizes a request against `permissions` and parses it like [`Self::parse`]. Calls
    /// `on_denied` if access is denied.
    pub fn parse_for(
        mut cmd: RequestCmd,
        permissions: &Permissions,
        on_denied: impl FnOnce(AccessDenial),
    ) -> Option<(RequestKind, Result<Self, RequestFailure>)> {
        if permissions.has(Write) {
            let mut parsed = Self::parse(cmd);
            if let Some((_, Ok(request))) = &mut parsed {
                request.restrict_quota_exemption(permissions);
            }
            if let Some((_, Ok(Self::Transaction(task)))) = &mut parsed {
                task.restrict_reservation(permissions);
            }
            return parsed;
        }
        keyspace::clamp_ranges(&mut cmd);
        let readable = open_scans::restrict_to_readable(&mut cmd, permissions);
        let authorized = authorize(&mut cmd, permissions);
        let (kind, mut request) = Self::parse(cmd)?;
        if let Ok(request) = &mut request {
            request.restrict_quota_exemption(permissions);
        }
        match (authorized, &mut request) {
            (Ok(()), Ok(Self::Transaction(task))) => {
                task.restrict_lock_release(permissions.readable());
                task.restrict_reservation(permissions);
            }
            (Ok(()), Ok(Self::Read(read))) => read.extend_to(readable),
            (Ok(()), _) => {}
            (Err(AccessDenial::Pending), _) => {
                request = Err(RegionError::Busy("waiting for the roles from placement").into());
            }
            // Put the denial in the response. A gRPC status would end the stream, and TiKV's
            // clients would retry the request.
            (Err(denial), _) => {
                request = match request {
                    // The Java client finds the leader by the region errors of a `RawGet`. They
                    // reveal metadata, so only callers with some role may get them.
                    Ok(Self::Read(read))
                        if kind == RequestKind::Get
                            && permissions.check(Requirement::Reader).is_ok() =>
                    {
                        read.refuse_after_leader_check(denial.to_string())
                    }
                    _ => Err(RequestFailure::Invalid(denial.to_string())),
                };
                on_denied(denial);
            }
        }
        Some((kind, request))
    }
}

/// Returns the response for a request whose caller lost read access to some keys while it was
/// running.
///
/// The result may contain data that was written after the revocation, so it is replaced by an error
/// that clients retry. The retry is authorized again. A write keeps its result, because the caller
/// needs to know whether it was applied.
pub(crate) fn after_revocation(kind: RequestKind, result: RequestResult) -> RequestResult {
    // A pessimistic lock waits for other transactions and returns their values. So it is treated as
    // a read, which is safe because it is idempotent.
    match result.is_ok() && (kind.is_read() || kind == RequestKind::PessimisticLock) {
        true => Err(RegionError::Busy("the caller's roles have changed").into()),
        false => result,
    }
}

/// Checks that a request is allowed. May modify the request to restrict it.
pub(crate) fn authorize(cmd: &mut RequestCmd, permissions: &Permissions) -> AccessResult {
    let [read, write] =
        [Read, Write].map(|role| RoleCheck { permissions, role, is_encoded: false });
    match cmd {
        RequestCmd::RawGet(req) => read.raw(req.context).key(&req.key),
        RequestCmd::RawGetKeyTtl(req) => read.raw(req.context).key(&req.key),
        RequestCmd::RawBatchGet(req) => read.raw(req.context).keys(&req.keys),
        RequestCmd::RawScan(req) => {
            read.raw(req.context).scan(&req.start_key, &req.end_key, req.reverse)
        }
        RequestCmd::RawBatchScan(req) => {
            read.raw(req.context).check_scans(&req.ranges, req.reverse)
        }
        RequestCmd::RawChecksum(req) => read.raw(req.context).check_scans(&req.ranges, false),
        RequestCmd::Watch(req) => {
            let cursor = req.cursor.get_or_insert_default();
            read.range(&cursor.start, &cursor.end)
        }
        RequestCmd::RawPut(req) => write.raw(req.context).key(&req.key),
        RequestCmd::RawDelete(req) => write.raw(req.context).key(&req.key),
        RequestCmd::RawCas(req) => write.raw(req.context).key(&req.key),
        RequestCmd::Increment(req) | RequestCmd::ExpiringIncrement(req) => {
            write.raw(req.context).key(&req.key)
        }
        RequestCmd::RawBatchPut(req) => {
            write.raw(req.context).keys(req.pairs.iter().map(|it| &it.key))
        }
        RequestCmd::RawBatchDelete(req) => write.raw(req.context).keys(&req.keys),
        RequestCmd::RawDeleteRange(req) => {
            write.raw(req.context).range(&req.start_key, &req.end_key)
        }
        // `Once` wraps a raw write and adds an operation id.
        RequestCmd::Once(req) => {
            let inner = req.write.as_mut().and_then(|write| write.cmd.as_mut());
            inner.map_or(Ok(()), |inner| authorize(inner, permissions))
        }
        RequestCmd::Get(req) => read.key(&req.key),
        RequestCmd::BatchGet(req) => read.keys(&req.keys),
        RequestCmd::Scan(req) if !req.ranges.is_empty() => read.check_scans(&req.ranges, false),
        RequestCmd::Scan(req) => read.scan(&req.start_key, &req.end_key, req.reverse),
        // Only a transaction that writes can starve. Its ranges are restricted after parsing.
        RequestCmd::ScanLock(req) if req.reservation.is_some() => write.key(&req.start_key),
        RequestCmd::ScanLock(req) => read.range(&req.start_key, &req.end_key),
        RequestCmd::Prewrite(req) => {
            req.reads.iter().try_for_each(|it| read.key(&it.key))?;
            let keys = req.mutations.iter().map(|it| &it.key);
            write.keys(keys.chain([&req.primary_lock]).chain(&req.secondaries))
        }
        RequestCmd::PessimisticLock(req) => {
            write.keys(req.mutations.iter().map(|it| &it.key).chain([&req.primary_lock]))
        }
        RequestCmd::Commit(req) => write.keys(&req.keys),
        RequestCmd::BatchRollback(req) => write.keys(&req.keys),
        RequestCmd::TxnHeartBeat(req) => write.key(&req.primary_lock),
        RequestCmd::DeleteRange(req) => write.range(&req.start_key, &req.end_key),
        RequestCmd::Cleanup(req) => read.key(&req.key),
        // `force_sync_commit` ignores the secondaries, so it could roll back the primary of a
        // committed async-commit transaction. Like releasing a lock, it requires read access to the
        // key.
        RequestCmd::CheckTxnStatus(req) if req.force_sync_commit => read.key(&req.primary_key),
        RequestCmd::CheckTxnStatus(req) => {
            // Without verification, a caller could pass a secondary as the primary and roll back
            // only that key.
            req.verify_is_primary |= read.key(&req.primary_key).is_err();
            permissions.check(Requirement::Reader)
        }
        RequestCmd::CheckSecondaryLocks(_)
        | RequestCmd::ResolveLock(_)
        | RequestCmd::PessimisticRollback(_)
        | RequestCmd::Operation(_) => permissions.check(Requirement::Reader),
        RequestCmd::Empty(_) | unsupported_command!() => Ok(()),
    }
}

#[derive(Clone, Copy)]
struct RoleCheck<'a> {
    permissions: &'a Permissions,
    role: AccessRole,
    /// Whether keys are stored in memcomparable form, as in API V2.
    is_encoded: bool,
}

impl RoleCheck<'_> {
    /// Adapts the check to the key encoding of a raw request with this context.
    fn raw(self, context: Option<Context>) -> Self {
        Self { is_encoded: context.is_some_and(|it| it.api_version == API_V2), ..self }
    }

    fn key(self, key: &[u8]) -> AccessResult {
        self.permissions.check_key(self.role, key)?;
        self.check_keyspace(key)
    }

    fn keys<'k>(self, keys: impl IntoIterator<Item = &'k Bytes>) -> AccessResult {
        keys.into_iter().try_for_each(|key| self.key(key))?;
        // Require a role even without keys, because a response can reveal region metadata.
        self.permissions.check(Requirement::Reader)
    }

    fn range(self, start: &[u8], end: &[u8]) -> AccessResult {
        self.permissions.check_range(self.role, start, end)?;
        self.check_keyspace(start).and(self.check_keyspace(end))
    }

    /// Checks the range of a scan. A reverse scan starts at its upper bound.
    fn scan(self, start: &[u8], end: &[u8], reverse: bool) -> AccessResult {
        if reverse { self.range(end, start) } else { self.range(start, end) }
    }

    fn check_scans(self, ranges: &[kvrpcpb::KeyRange], reverse: bool) -> AccessResult {
        ranges.iter().try_for_each(|range| self.scan(&range.start_key, &range.end_key, reverse))?;
        self.permissions.check(Requirement::Reader)
    }

    /// If an API V2 key lies outside the raw keyspaces, requires the role on all keys, because the
    /// key's stored form may equal another user's V1 key.
    fn check_keyspace(self, key: &[u8]) -> AccessResult {
        match self.is_encoded && !key.starts_with(b"r\0") {
            true => self.permissions.check_range(self.role, b"", b""),
            false => Ok(()),
        }
    }
}
