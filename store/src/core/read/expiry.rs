//! What reads make of times to live.
//!
//! No read shows a key whose time is over by placement's clock. But stores know that clock only roughly, so
//! none calls a key absent before the region's *log* has reached that time: otherwise the next leader, or a
//! compare-and-swap that is on its way, could still find it. A leader that meets a key in between moves the
//! log's time on first; other replicas send the reader there. Stale reads promise no order, and just hide it.

use bytes::Bytes;
use quorate_wire::kvrpcpb::RawGetKeyTtlResponse;
use quorate_wire::tikvpb::batch_commands_response::response::Cmd as Response;

use super::{AdmittedRead, Effort, Grant, ReadError, ReadPath, RegionError, stale};
use crate::core::command;
use crate::core::value::{self, NEVER};

impl AdmittedRead {
    pub(in crate::core) fn at(self, time_ms: u64) -> Self {
        Self { time_ms, ..self }
    }

    /// The user's value and when it expires, unless it has.
    pub(super) fn live<'a>(&self, stored: &'a [u8]) -> Result<Option<(&'a [u8], u64)>, ReadError> {
        let (value, expires_ms) = value::parse(stored)?;
        if expires_ms <= self.applied_ms {
            Ok(None)
        } else if expires_ms != NEVER && self.time_ms == 0 {
            Err(RegionError::Busy("placement has yet to tell this store the time").into())
        } else if expires_ms > self.time_ms {
            Ok(Some((value, expires_ms)))
        } else if let Grant::Fresh(_) = self.grant {
            Ok(None)
        } else {
            Err(ReadError::Expiring)
        }
    }

    /// The command after which this read meets nothing that is [`ReadError::Expiring`].
    pub(in crate::core) fn tick(&self) -> Result<Bytes, RegionError> {
        match self.admitted.local.view().is_leader() {
            true => Ok(command::tick(self.admitted.stamp(self.time_ms))),
            false => Err(stale::too_old(&self.admitted, self.applied_ms)),
        }
    }
}

impl ReadPath {
    /// How long a key has to live.
    pub(in crate::core) fn ttl(
        &self,
        pass: &AdmittedRead,
        key: &[u8],
        effort: Effort,
    ) -> Result<Response, ReadError> {
        let mut answer = RawGetKeyTtlResponse::default();
        match self.get_with_expiry(pass, key, effort)? {
            None => answer.not_found = true,
            Some((_, NEVER)) => {}
            Some((_, expires_ms)) => {
                answer.ttl = (expires_ms - pass.time_ms.max(pass.applied_ms)).div_ceil(1_000)
            }
        }
        Ok(Response::RawGetKeyTtl(answer))
    }
}
