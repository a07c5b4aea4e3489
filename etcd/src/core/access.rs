//! The roles that each request needs.
//!
//! A grant names the key `K` as `etcd:K`. That is not where the key is stored, so the grant allows
//! no direct access to the gateways' records.

use std::collections::BTreeSet;

use bytes::Bytes;
use quorate_proto::KeyRange;
use quorate_proto::access::AccessRole::{self, Read, Write};
use quorate_proto::access::{AccessDenial, Permissions};
use quorate_proto::keys::ETCD_GRANT_PREFIX as GRANT_PREFIX;

use super::layout::span;
use crate::pb::{self, request_op::Request, watch_request::RequestUnion};

/// The end of the keys with [`GRANT_PREFIX`].
const GRANT_END: &[u8] = b"etcd;";

type Verdict = Result<(), AccessDenial>;

/// A request whose caller has some role, and may need particular ones.
pub trait Guarded {
    /// Checks the keys that the request names, and records the leases that it uses.
    fn check(&self, access: &mut Access<'_>) -> Verdict;
}

/// The check of one request.
pub struct Access<'a> {
    permissions: &'a Permissions,
    leases: BTreeSet<(i64, AccessRole)>,
}

/// Checks a request. Returns the leases on whose keys the caller must also have a role.
pub fn authorize(
    permissions: &Permissions,
    request: &impl Guarded,
) -> Result<BTreeSet<(i64, AccessRole)>, AccessDenial> {
    let mut access = Access { permissions, leases: BTreeSet::new() };
    if access.all(Write).is_err() {
        request.check(&mut access)?;
    }
    Ok(access.leases)
}

/// Checks that the caller has `role` on a client's key.
pub fn authorize_key(permissions: &Permissions, role: AccessRole, key: &[u8]) -> Verdict {
    permissions.check_key(role, &[GRANT_PREFIX, key].concat())
}

/// Returns true if the caller may read some of etcd's keys.
pub fn has_any_key(permissions: &Permissions) -> bool {
    let all = KeyRange::new(GRANT_PREFIX, GRANT_END);
    permissions.has(Read) || permissions.readable().iter().any(|range| range.overlaps(&all))
}

/// Returns the end of the client keys from `key` on for which the caller has `role`, or `None` if it
/// lacks that on `key`. An empty end is unbounded.
pub fn granted_until(permissions: &Permissions, role: AccessRole, key: &[u8]) -> Option<Bytes> {
    let end = permissions.end_of(role, &[GRANT_PREFIX, key].concat())?;
    Some(Bytes::copy_from_slice(end.strip_prefix(GRANT_PREFIX).unwrap_or_default()))
}

impl Access<'_> {
    fn all(&self, role: AccessRole) -> Verdict {
        self.permissions.check_range(role, GRANT_PREFIX, GRANT_END)
    }

    fn range(&self, role: AccessRole, KeyRange { start, end }: &KeyRange) -> Verdict {
        let end = if end.is_empty() { GRANT_END.to_vec() } else { [GRANT_PREFIX, end].concat() };
        self.permissions.check_range(role, &[GRANT_PREFIX, start].concat(), &end)
    }

    fn span(&self, role: AccessRole, key: &Bytes, range_end: &Bytes) -> Verdict {
        match span(key, range_end) {
            Some(range) => self.range(role, &range),
            None => authorize_key(self.permissions, role, key),
        }
    }

    /// Checks the keys of a lock or an election.
    fn queue(&self, role: AccessRole, name: &[u8]) -> Verdict {
        self.range(role, &KeyRange::with_prefix(&[name, b"/"].concat()))
    }

    /// As in etcd, a caller may attach a key only to a lease that it could revoke. Otherwise it
    /// could stop the lease's owner from renewing it.
    fn write(&mut self, key: &[u8], lease: i64) -> Verdict {
        authorize_key(self.permissions, Write, key).and_then(|()| self.lease(Write, lease))
    }

    /// Checks that the caller has a role on some key, and records the lease unless it is 0.
    fn lease(&mut self, role: AccessRole, lease: i64) -> Verdict {
        let all = KeyRange::new(GRANT_PREFIX, GRANT_END);
        if !self.permissions.readable().iter().any(|range| range.overlaps(&all)) {
            return self.all(role);
        }
        self.leases.extend((lease != 0).then_some((lease, role)));
        Ok(())
    }

    fn txn(&mut self, txn: &pb::TxnRequest) -> Verdict {
        txn.compare.iter().try_for_each(|it| self.span(Read, &it.key, &it.range_end))?;
        txn.success.iter().chain(&txn.failure).try_for_each(|op| match &op.request {
            Some(Request::RequestRange(range)) => range.check(self),
            Some(Request::RequestPut(put)) => put.check(self),
            Some(Request::RequestDeleteRange(delete)) => delete.check(self),
            Some(Request::RequestTxn(nested)) => self.txn(nested),
            None => Ok(()),
        })
    }
}

macro_rules! requirements {
    ($($($request:ident)|+ => $check:expr,)*) => {$($(
        impl Guarded for pb::$request {
            fn check(&self, access: &mut Access<'_>) -> Verdict {
                let check: fn(&Self, &mut Access<'_>) -> Verdict = $check;
                check(self, access)
            }
        }
    )+)*};
}

requirements! {
    RangeRequest => |it, access| access.span(Read, &it.key, &it.range_end),
    PutRequest => |it, access| access.write(&it.key, it.lease),
    DeleteRangeRequest => |it, access| access.span(Write, &it.key, &it.range_end),
    TxnRequest => |it, access| access.txn(it),
    CompactionRequest => |_, access| access.all(Write),
    WatchRequest => |it, access| match &it.request_union {
        Some(RequestUnion::CreateRequest(it)) => access.span(Read, &it.key, &it.range_end),
        Some(RequestUnion::CancelRequest(_) | RequestUnion::ProgressRequest(_)) | None => Ok(()),
    },
    LeaseGrantRequest => |_, access| access.lease(Write, 0),
    LeaseRevokeRequest | LeaseKeepAliveRequest => |it, access| access.lease(Write, it.id),
    LeaseTimeToLiveRequest => |it, access| access.lease(Read, if it.keys { it.id } else { 0 }),
    LeaseLeasesRequest => |_, access| access.all(Read),
    LockRequest | CampaignRequest => |it, access| {
        access.queue(Write, &it.name).and_then(|()| access.lease(Write, it.lease))
    },
    UnlockRequest => |it, access| access.write(&it.key, 0),
    ProclaimRequest | ResignRequest => |it, access| {
        it.leader.iter().try_for_each(|leader| access.write(&leader.key, leader.lease))
    },
    LeaderRequest => |it, access| access.queue(Read, &it.name),
    MemberListRequest | StatusRequest | AlarmRequest | DefragmentRequest | AuthStatusRequest
        | AuthenticateRequest | HealthCheckRequest => |_, _| Ok(()),
}

#[cfg(test)]
mod tests {
    use quorate_proto::access::{AccessRules, Principal, RoleGrant};
    use quorate_proto::wire::access::RoleBindings;

    use super::*;

    fn granted(grant: &str) -> Permissions {
        let bindings = vec![(&format!("app={grant}").parse::<RoleGrant>().unwrap()).into()];
        let rules = AccessRules::try_from(RoleBindings { revision: 1, bindings }).unwrap();
        Permissions::new(Principal::Client(vec!["app".into()]), Some(&rules))
    }

    #[test]
    fn a_range_must_lie_within_the_grants() {
        for (grant, key, end, is_allowed) in [
            ("read:etcd:a/", "a/", "a0", true),
            ("read:etcd:a/", "a/x", "", true),
            ("read:etcd:a/", "a/", "a0\0", false),
            ("read:etcd:a/", "a/", "\0", false),
            ("read:etcd:a/", "b", "a", false),
            ("read:etcd:", "\0", "\0", true),
            ("write:a/", "a/x", "", false),
        ] {
            let range =
                pb::RangeRequest { key: key.into(), range_end: end.into(), ..Default::default() };
            assert_eq!(authorize(&granted(grant), &range).is_ok(), is_allowed, "{grant} {range:?}");
        }
    }

    #[test]
    fn every_level_of_a_transaction_is_checked() {
        let on_failure = |request| pb::TxnRequest {
            failure: vec![pb::RequestOp { request: Some(request) }],
            ..Default::default()
        };
        let put = pb::PutRequest { key: "ab".into(), lease: 7, ..Default::default() };
        let mut inner = on_failure(Request::RequestPut(put));
        inner.compare.push(pb::Compare { key: "ac".into(), ..Default::default() });
        let txn = on_failure(Request::RequestTxn(inner));
        assert_eq!(authorize(&granted("write:etcd:a"), &txn), Ok([(7, Write)].into()));
        for grant in ["read:etcd:", "write:etcd:ab", "write:etcd:ac", "monitor"] {
            assert!(authorize(&granted(grant), &txn).is_err(), "{grant}");
        }
    }
}
