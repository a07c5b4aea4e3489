//! Authorization: the role that a request needs on every key it touches, in the client's key form.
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
use quorate_wire::kvrpcpb::{self, Context};
use quorate_wire::tikvpb::batch_commands_request::request::Cmd as RequestCmd;

use super::keyspace::API_V2;
use super::unsupported::unsupported_command;
use super::{ClientRequest, RequestFailure, RequestKind, RequestResult, open_scans};
use crate::core::RegionError;

type AccessVerdict = Result<(), AccessDenial>;

impl ClientRequest {
    /// Authorizes a request against `may` and parses it like [`Self::parse`]. Calls `denied` on a
    /// denial.
    pub fn parse_for(
        mut asked: RequestCmd,
        may: &Permissions,
        denied: impl FnOnce(AccessDenial),
    ) -> Option<(RequestKind, Result<Self, RequestFailure>)> {
        if may.has(Write) {
            return Self::parse(asked);
        }
        let readable = open_scans::confine(&mut asked, may);
        let verdict = authorize(&mut asked, may);
        let (kind, mut request) = Self::parse(asked)?;
        match (verdict, &mut request) {
            (Ok(()), Ok(Self::Transaction(task))) => task.release_only(may.readable()),
            (Ok(()), Ok(Self::Read(read))) => read.extend_to(readable),
            (Ok(()), _) => {}
            (Err(AccessDenial::Pending), _) => {
                request = Err(RegionError::Busy("waiting for the roles from placement").into());
            }
            // Deny in the response: a gRPC status would end the stream, and TiKV's clients retry
            // it.
            (Err(denial), _) => {
                request = match request {
                    // Region errors are only for callers with some role.
                    Ok(Self::Read(read))
                        if kind == RequestKind::Get && may.check(Requirement::Reader).is_ok() =>
                    {
                        read.refused_by_leader(denial.to_string())
                    }
                    _ => Err(RequestFailure::Invalid(denial.to_string())),
                };
                denied(denial);
            }
        }
        Some((kind, request))
    }
}

/// Returns the response for a request whose caller lost read access to some keys while it was
/// running.
///
/// The result may contain data that was written after the revocation, so it is replaced by an error
/// that clients retry. The retry is authorized again. A write keeps its result, which tells its
/// outcome.
pub(crate) fn after_revocation(kind: RequestKind, result: RequestResult) -> RequestResult {
    // A pessimistic lock waits for other transactions and returns their values. Repeating it is
    // safe.
    match result.is_ok() && (kind.is_read() || kind == RequestKind::PessimisticLock) {
        true => Err(RegionError::Busy("the caller's roles have changed").into()),
        false => result,
    }
}

/// Checks that a request is allowed. May modify the request to restrict it.
pub(crate) fn authorize(asked: &mut RequestCmd, may: &Permissions) -> AccessVerdict {
    let [read, write] = [Read, Write].map(|role| NeededRole { may, role, is_encoded: false });
    match asked {
        RequestCmd::RawGet(ask) => read.raw(ask.context).key(&ask.key),
        RequestCmd::RawGetKeyTtl(ask) => read.raw(ask.context).key(&ask.key),
        RequestCmd::RawBatchGet(ask) => read.raw(ask.context).keys(&ask.keys),
        RequestCmd::RawScan(ask) => {
            read.raw(ask.context).scan(&ask.start_key, &ask.end_key, ask.reverse)
        }
        RequestCmd::RawBatchScan(ask) => read.raw(ask.context).scans(&ask.ranges, ask.reverse),
        RequestCmd::RawChecksum(ask) => read.raw(ask.context).scans(&ask.ranges, false),
        RequestCmd::Watch(ask) => {
            let cursor = ask.cursor.get_or_insert_default();
            read.range(&cursor.start, &cursor.end)
        }
        RequestCmd::RawPut(ask) => write.raw(ask.context).key(&ask.key),
        RequestCmd::RawDelete(ask) => write.raw(ask.context).key(&ask.key),
        RequestCmd::RawCas(ask) => write.raw(ask.context).key(&ask.key),
        RequestCmd::Increment(ask) => write.raw(ask.context).key(&ask.key),
        RequestCmd::RawBatchPut(ask) => {
            write.raw(ask.context).keys(ask.pairs.iter().map(|it| &it.key))
        }
        RequestCmd::RawBatchDelete(ask) => write.raw(ask.context).keys(&ask.keys),
        RequestCmd::RawDeleteRange(ask) => {
            write.raw(ask.context).range(&ask.start_key, &ask.end_key)
        }
        RequestCmd::Once(ask) => {
            let inner = ask.write.as_mut().and_then(|write| write.cmd.as_mut());
            inner.map_or(Ok(()), |inner| authorize(inner, may))
        }
        RequestCmd::Get(ask) => read.key(&ask.key),
        RequestCmd::BatchGet(ask) => read.keys(&ask.keys),
        RequestCmd::Scan(ask) => read.scan(&ask.start_key, &ask.end_key, ask.reverse),
        RequestCmd::ScanLock(ask) => read.range(&ask.start_key, &ask.end_key),
        RequestCmd::Prewrite(ask) => {
            let keys = ask.mutations.iter().map(|it| &it.key);
            write.keys(keys.chain([&ask.primary_lock]).chain(&ask.secondaries))
        }
        RequestCmd::PessimisticLock(ask) => {
            write.keys(ask.mutations.iter().map(|it| &it.key).chain([&ask.primary_lock]))
        }
        RequestCmd::Commit(ask) => write.keys(&ask.keys),
        RequestCmd::BatchRollback(ask) => write.keys(&ask.keys),
        RequestCmd::TxnHeartBeat(ask) => write.key(&ask.primary_lock),
        RequestCmd::DeleteRange(ask) => write.range(&ask.start_key, &ask.end_key),
        RequestCmd::Cleanup(ask) => read.key(&ask.key),
        // A forced synchronous check could roll back a committed async-commit transaction.
        RequestCmd::CheckTxnStatus(ask) if ask.force_sync_commit => read.key(&ask.primary_key),
        RequestCmd::CheckTxnStatus(ask) => {
            // A secondary presented as the primary would be rolled back on its own.
            ask.verify_is_primary |= read.key(&ask.primary_key).is_err();
            may.check(Requirement::Reader)
        }
        RequestCmd::CheckSecondaryLocks(_)
        | RequestCmd::ResolveLock(_)
        | RequestCmd::PessimisticRollback(_)
        | RequestCmd::Operation(_) => may.check(Requirement::Reader),
        RequestCmd::Empty(_) | unsupported_command!() => Ok(()),
    }
}

#[derive(Clone, Copy)]
struct NeededRole<'a> {
    may: &'a Permissions,
    role: AccessRole,
    /// Whether keys are stored in memcomparable form, as in API V2.
    is_encoded: bool,
}

impl NeededRole<'_> {
    fn raw(self, context: Option<Context>) -> Self {
        Self { is_encoded: context.is_some_and(|it| it.api_version == API_V2), ..self }
    }

    fn key(self, key: &[u8]) -> AccessVerdict {
        self.may.check_key(self.role, key)?;
        self.in_keyspace(key)
    }

    fn keys<'k>(self, keys: impl IntoIterator<Item = &'k Bytes>) -> AccessVerdict {
        keys.into_iter().try_for_each(|key| self.key(key))?;
        // Require a role even without keys, because a response can reveal region metadata.
        self.may.check(Requirement::Reader)
    }

    fn range(self, start: &[u8], end: &[u8]) -> AccessVerdict {
        self.may.check_range(self.role, start, end)?;
        self.in_keyspace(start).and(self.in_keyspace(end))
    }

    /// Checks the range of a scan. A reverse scan starts at its upper bound.
    fn scan(self, start: &[u8], end: &[u8], reverse: bool) -> AccessVerdict {
        if reverse { self.range(end, start) } else { self.range(start, end) }
    }

    fn scans(self, ranges: &[kvrpcpb::KeyRange], reverse: bool) -> AccessVerdict {
        ranges.iter().try_for_each(|range| self.scan(&range.start_key, &range.end_key, reverse))?;
        self.may.check(Requirement::Reader)
    }

    /// Requires the role on all keys for an API V2 key outside the raw keyspaces, because its
    /// stored form may equal another user's V1 key.
    fn in_keyspace(self, key: &[u8]) -> AccessVerdict {
        match self.is_encoded && !key.starts_with(b"r\0") {
            true => self.may.check_range(self.role, b"", b""),
            false => Ok(()),
        }
    }
}
