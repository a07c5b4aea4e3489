//! TTL handling for reads.
//!
//! No read returns a key that has expired by the store's estimate of placement's clock. But these
//! estimates differ between stores, so a key is not reported absent until the region's *log time*
//! (the time of its last applied command) has reached its expiry. Otherwise a new leader with a
//! lower estimate, or a compare-and-swap in flight that carries an earlier time, could still see
//! the key. If a key has expired by the estimate but not by the log time, a leader first advances
//! the log time, and other replicas redirect the reader to the leader. Stale reads need not be
//! linearizable, so they report the key as absent at once.

use bytes::Bytes;
use quorate_proto::wire::kvrpcpb::RawGetKeyTtlResponse;
use quorate_proto::wire::tikvpb::batch_commands_response::response::Cmd as ResponseCmd;

use super::{AdmittedRead, ReadError, ReadGuarantee, ReadMode, ReadPath, RegionError, stale};
use crate::core::format::command;
use crate::core::format::value::{self, NEVER};

impl AdmittedRead {
    pub(in crate::core) fn with_time(self, time_ms: u64) -> Self {
        Self { time_ms, ..self }
    }

    /// Returns the user's value and its expiry time, or `None` if it has expired.
    pub(super) fn unexpired_value<'a>(
        &self,
        stored: &'a [u8],
    ) -> Result<Option<(&'a [u8], u64)>, ReadError> {
        let (value, expires_ms) = value::parse(stored)?;
        if expires_ms <= self.applied_ms {
            Ok(None)
        } else if expires_ms != NEVER && self.time_ms == 0 {
            Err(RegionError::Busy(
                "this store has not received the current time from placement yet",
            )
            .into())
        } else if expires_ms > self.time_ms {
            Ok(Some((value, expires_ms)))
        } else if let ReadGuarantee::Fresh(_) = self.guarantee {
            Ok(None)
        } else {
            Err(ReadError::Expiring)
        }
    }

    /// Returns the command that advances the log time and so resolves [`ReadError::Expiring`].
    pub(in crate::core) fn tick(&self) -> Result<Bytes, RegionError> {
        match self.admitted.local.view().is_leader() {
            true => Ok(command::tick(self.admitted.stamp(self.time_ms))),
            false => Err(stale::data_not_ready(&self.admitted, self.applied_ms)),
        }
    }
}

impl ReadPath {
    /// Returns the response with a key's remaining TTL, in seconds.
    pub(in crate::core) fn ttl(
        &self,
        permit: &AdmittedRead,
        key: &[u8],
        mode: ReadMode,
    ) -> Result<ResponseCmd, ReadError> {
        let mut response = RawGetKeyTtlResponse::default();
        match self.get_with_expiry(permit, key, mode)? {
            None => response.not_found = true,
            Some((_, NEVER)) => {}
            Some((_, expires_ms)) => {
                response.ttl = (expires_ms - permit.time_ms.max(permit.applied_ms)).div_ceil(1_000)
            }
        }
        Ok(ResponseCmd::RawGetKeyTtl(response))
    }
}
