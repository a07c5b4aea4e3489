//! The stored state of a lease.

use std::time::Duration;

use bytes::Bytes;
use quorate_client::{Timestamp, Transaction, TxnResult, Versioned};

use crate::core::error::{Error, Result};
use crate::core::layout;

/// The longest TTL in seconds, as in etcd.
pub(super) const MAX_TTL: i64 = 9_000_000_000;
/// How long the gateway that has ended a lease has to delete its keys before others help.
const TAKEOVER: Duration = Duration::from_secs(2);

/// A version of a lease's renewal record. Its value is the TTL, negated if the lease has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Renewal {
    /// The granted TTL in seconds.
    pub(super) ttl: i64,
    /// The lease can no longer be renewed, and any gateway may delete its keys.
    pub(super) has_ended: bool,
    pub(super) commit_ts: Timestamp,
}

impl Renewal {
    pub(super) fn decode(value: &[u8], commit_ts: Timestamp) -> Result<Self> {
        let stored = value.try_into().map(i64::from_be_bytes).ok();
        let stored = stored.filter(|ttl| (-MAX_TTL..=MAX_TTL).contains(ttl));
        let stored = stored.ok_or_else(|| Error::Corrupt("a lease's renewal record".to_owned()))?;
        Ok(Self { ttl: stored.abs(), has_ended: stored < 0, commit_ts })
    }

    pub(super) fn from_row(row: Option<Versioned>) -> Result<Option<Self>> {
        row.map(|row| Self::decode(&row.value, row.commit_ts)).transpose()
    }

    pub(super) async fn read(txn: &Transaction, id: i64) -> TxnResult<Option<Self>> {
        Ok(Self::from_row(txn.get_versioned(layout::renewal_key(id)).await?)?)
    }

    pub(super) fn write(self, txn: &Transaction, id: i64) -> TxnResult<()> {
        txn.put(layout::renewal_key(id), encode(if self.has_ended { -self.ttl } else { self.ttl }))
    }

    /// Returns how long a gateway waits before it acts on this version.
    pub(super) fn timeout(self) -> Duration {
        if self.has_ended { TAKEOVER } else { Duration::from_secs(self.ttl.unsigned_abs()) }
    }

    /// Returns the milliseconds left at `now` by placement's clock. An imported lease starts at the
    /// epoch's `origin`.
    pub(super) fn remaining_ms(self, origin: Timestamp, now: Timestamp) -> u64 {
        let end_ms = self.commit_ts.max(origin).physical_ms + self.ttl.unsigned_abs() * 1_000;
        if self.has_ended { 0 } else { end_ms.saturating_sub(now.physical_ms) }
    }
}

/// Returns the keys and values that make up a new lease.
pub(crate) fn new_records(id: i64, ttl: i64) -> [(Bytes, Bytes); 2] {
    [layout::grant_key(id), layout::renewal_key(id)].map(|key| (key, encode(ttl.min(MAX_TTL))))
}

fn encode(ttl: i64) -> Bytes {
    Bytes::copy_from_slice(&ttl.to_be_bytes())
}
