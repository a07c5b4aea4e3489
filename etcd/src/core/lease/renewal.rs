//! The stored state of a lease.

use std::time::Duration;

use bytes::Bytes;
use quorate_client::{Snapshot, Timestamp, Transaction, TxnResult, Versioned};

use super::outages::Outages;
use crate::core::error::{Error, Result};
use crate::core::layout;

/// The longest TTL in seconds, as in etcd.
pub(super) const MAX_TTL: i64 = 9_000_000_000;
/// How long the gateway that has ended a lease has to delete its keys before others help.
const TAKEOVER: Duration = Duration::from_secs(2);

/// A gateway that learns late of a renewal trusts placement's clock up to this error.
const CLOCK_MARGIN: Duration = Duration::from_secs(2);

/// A version of a lease's renewal record, or its grant if it has none. The value is the TTL, negated
/// if the lease has ended.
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

    fn from_row(row: Option<Versioned>) -> Result<Option<Self>> {
        row.map(|row| Self::decode(&row.value, row.commit_ts)).transpose()
    }

    /// Returns the state of a lease. A transaction that reads it from the snapshot at its start
    /// needs no validation, because it writes the record that every conflicting one writes: the
    /// grant to create the lease, and otherwise the renewal.
    pub(super) async fn read(snapshot: &Snapshot, id: i64) -> Result<Option<Self>> {
        Self::from_row(match snapshot.get_versioned(layout::renewal_key(id)).await? {
            None => snapshot.get_versioned(layout::grant_key(id)).await?,
            renewal => renewal,
        })
    }

    pub(super) fn write(self, txn: &Transaction, id: i64) -> TxnResult<()> {
        txn.put(layout::renewal_key(id), encode(if self.has_ended { -self.ttl } else { self.ttl }))
    }

    /// Returns how long a gateway that has read this version at `now` waits before it acts on it.
    pub(super) fn timeout(self, now: Timestamp) -> Duration {
        let age = Duration::from_millis(now.physical_ms.saturating_sub(self.commit_ts.physical_ms));
        let ttl = Duration::from_secs(self.ttl.unsigned_abs());
        if self.has_ended { TAKEOVER } else { ttl.saturating_sub(age.saturating_sub(CLOCK_MARGIN)) }
    }

    /// Returns the milliseconds left by placement's clock. An imported or restored lease starts at
    /// the epoch's `origin`.
    pub(super) fn remaining_ms(self, origin: Timestamp, outages: &Outages) -> u64 {
        let (renewed_ms, ttl_ms) =
            (self.commit_ts.max(origin).physical_ms, self.ttl.unsigned_abs() * 1_000);
        if self.has_ended { 0 } else { outages.remaining_ms(renewed_ms, ttl_ms) }
    }
}

/// Returns the TTL in a grant or a renewal record, unless the lease has ended or that is unreadable.
pub(crate) fn live_ttl(row: &Versioned) -> Option<i64> {
    Renewal::decode(&row.value, row.commit_ts).ok().filter(|it| !it.has_ended).map(|it| it.ttl)
}

/// Returns the grant and the renewal record of a new lease. The grant counts as its first renewal,
/// so the second record is needed only to replace an existing one.
pub(crate) fn new_records(id: i64, ttl: i64) -> [(Bytes, Bytes); 2] {
    [layout::grant_key(id), layout::renewal_key(id)].map(|key| (key, encode(ttl.min(MAX_TTL))))
}

fn encode(ttl: i64) -> Bytes {
    Bytes::copy_from_slice(&ttl.to_be_bytes())
}
