//! Decides when a lease may end: after a revocation was sent, or one TTL after the last
//! acknowledged grant or keep-alive was sent.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::etcd::history::{Call, History, Request, Step};
use crate::etcd::model::Log;

pub(super) struct Leases(BTreeMap<i64, Lease>);

#[derive(Debug, Default)]
struct Lease {
    ttl: Duration,
    renewed: Duration,
    revoked: Option<Duration>,
    /// The last revision at which it has a key.
    last_used: i64,
}

impl Leases {
    pub(super) fn new(history: &History, log: &Log) -> Self {
        let mut leases = BTreeMap::<i64, Lease>::new();
        for Call { request, time, result } in &history.calls {
            let lease = leases.entry(lease_of(request)).or_default();
            if let Request::Grant { ttl, .. } = request {
                lease.ttl = Duration::from_secs(*ttl as u64);
            }
            if matches!(request, Request::Grant { .. } | Request::KeepAlive { .. })
                && result.is_ok()
            {
                lease.renewed = lease.renewed.max(time.start);
            }
            if matches!(request, Request::Revoke { .. }) {
                lease.revoked.get_or_insert(time.start);
            }
        }
        for revision in log.states.keys().map(|next| next - 1).chain([log.end]) {
            for key in log.at(revision).values() {
                leases.entry(key.lease).or_default().last_used = revision;
            }
        }
        Self(leases)
    }

    /// Returns whether a lease has a key at `revision` or later.
    pub(super) fn has_keys_from(&self, id: i64, revision: i64) -> bool {
        self.0[&id].last_used >= revision
    }

    pub(super) fn is_revoked(&self, id: i64, by: Duration) -> bool {
        self.0[&id].revoked.is_some_and(|sent| sent <= by)
    }

    /// Checks that a lease was allowed to end by this time.
    pub(super) fn check_end(&self, id: i64, by: Duration) -> Result<(), String> {
        let lease = &self.0[&id];
        if self.is_revoked(id, by) || lease.renewed + lease.ttl <= by {
            return Ok(());
        }
        Err(format!("lease {id} expired early, by {by:?}: {lease:?}"))
    }

    pub(super) fn check_not_found(&self, call: &Call) -> Result<(), String> {
        match lease_of(&call.request) {
            0 => Err(format!("a call failed for a lease that it does not use: {call:?}")),
            id => self.check_end(id, call.time.end),
        }
    }
}

/// Returns the lease that a request needs, or zero.
fn lease_of(request: &Request) -> i64 {
    match request {
        Request::Kv(txn) => {
            let lease = |step: &Step| if let Step::Put { lease, .. } = step { *lease } else { 0 };
            txn.steps.iter().map(lease).max().unwrap_or(0)
        }
        Request::Compact { .. } | Request::Unlock { .. } => 0,
        Request::Grant { lease, .. }
        | Request::KeepAlive { lease }
        | Request::Revoke { lease }
        | Request::Lock { lease } => *lease,
    }
}
