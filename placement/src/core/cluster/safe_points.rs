//! Safe points for MVCC garbage collection.
//!
//! There are two timestamps, and neither ever decreases. Reads below the **transaction safe point**
//! are refused, so transactions that started before it cannot continue reading and GC can resolve
//! their locks. The **GC safe point** never exceeds the transaction safe point; versions that no
//! read at or after it needs may be removed. A service such as a backup keeps both from advancing
//! by registering its oldest read timestamp with an expiry time. Each change carries the current
//! time, so all placement members agree on which registrations have expired; expiry is permanent.

use std::collections::BTreeMap;

use quorate_proto::Tso;

/// Maximum number of service safe points.
pub const MAX_SERVICES: usize = 1_024;
/// Maximum number of service safe points of one client that is not an administrator.
pub const MAX_HOLDS_PER_OWNER: usize = 64;
/// Maximum number for all such clients together. The rest is reserved for administrators.
pub const MAX_OWNED_HOLDS: usize = 768;
/// Maximum length of a service name, in bytes.
pub const MAX_SERVICE_NAME: usize = 256;

/// The transaction safe point and the GC safe point.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SafePoints {
    /// Reads below this timestamp are refused.
    pub txn: Tso,
    /// Versions that no read at or after this timestamp needs may be removed.
    pub gc: Tso,
}

/// A service safe point, which keeps both safe points from advancing past it until it expires.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ServiceSafePoint {
    /// The oldest timestamp at which the service reads.
    pub safe_point: Tso,
    /// The expiry time, in milliseconds since the Unix epoch; `u64::MAX` for never.
    pub until_ms: u64,
    /// The client that last set it, unless that was an administrator.
    pub owner: Option<String>,
}

/// A request to advance the safe points or to update a service safe point.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SafePointChange {
    /// The current time by placement's clock, in milliseconds since the Unix epoch.
    pub now_ms: u64,
    /// The requested safe points. They advance only as far as service safe points allow.
    pub to: SafePoints,
    /// A service safe point to set. One that has already expired removes the service.
    pub service: Option<(String, ServiceSafePoint)>,
}

/// The service safe points, by service name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ServiceSafePoints(pub BTreeMap<String, ServiceSafePoint>);

impl ServiceSafePoints {
    /// Returns the unexpired service with the oldest safe point.
    pub fn oldest(&self, now_ms: u64) -> Option<(&str, &ServiceSafePoint)> {
        self.unexpired(now_ms).min_by_key(|(_, service)| service.safe_point)
    }

    /// Returns the unexpired services, by name.
    pub fn unexpired(&self, now_ms: u64) -> impl Iterator<Item = (&str, &ServiceSafePoint)> {
        let all = self.0.iter().map(|(name, service)| (name.as_str(), service));
        all.filter(move |(_, service)| service.until_ms > now_ms)
    }

    /// Checks that the other services leave room for `owner` to set the service `name`.
    fn check_room(&self, name: &str, owner: Option<&str>, now_ms: u64) -> Result<(), String> {
        let others = || self.unexpired(now_ms).filter(|(other, _)| *other != name);
        let owners = || others().filter_map(|(_, service)| service.owner.as_deref());
        let holders = match owner {
            Some(owner) if owners().filter(|it| *it == owner).count() >= MAX_HOLDS_PER_OWNER => {
                format!("{MAX_HOLDS_PER_OWNER} services of {owner:?}")
            }
            Some(_) if owners().count() >= MAX_OWNED_HOLDS => {
                format!("{MAX_OWNED_HOLDS} services of clients without the role admin")
            }
            _ if others().count() >= MAX_SERVICES => format!("{MAX_SERVICES} services"),
            _ => return Ok(()),
        };
        Err(format!(
            "{holders} hold back the safe point already; remove one of them first (see \
             `quorate gc-hold list`)"
        ))
    }

    /// Applies a change. A service safe point below the transaction safe point is ignored.
    ///
    /// # Errors
    /// If there are too many services. Nothing changes then, because the caller stores nothing.
    pub(crate) fn change(
        &mut self,
        current: SafePoints,
        change: SafePointChange,
    ) -> Result<SafePoints, String> {
        let SafePointChange { now_ms, to, service } = change;
        if let Some((name, service)) = service {
            if service.until_ms <= now_ms {
                self.0.remove(&name);
            } else if service.safe_point >= current.txn {
                self.check_room(&name, service.owner.as_deref(), now_ms)?;
                self.0.insert(name, service);
            }
        }
        self.0.retain(|_, service| service.until_ms > now_ms);
        let bound = self.oldest(now_ms).map_or(Tso::MAX, |(_, service)| service.safe_point);
        let txn = current.txn.max(to.txn.min(bound));
        let gc = current.gc.max(to.gc.min(txn));
        assert!(gc <= txn, "the GC safe point exceeds the transaction safe point");
        Ok(SafePoints { txn, gc })
    }
}
