//! Refuses values for the keys of an exceeded quota. As with a full disk, deletions, locks, commits
//! and rollbacks are allowed. The error is final: TiKV's clients would retry a region error.
//!
//! A restore marks its requests as exempt, because it would otherwise stop with half of the data.

use quorate_proto::access::{AccessRole, Permissions};
use quorate_proto::keys::KeyKind;

use super::ClientRequest;
use super::keyspace::API_V2;
use super::write::RawWrite;
use crate::core::execution::result::RequestFailure;
use crate::core::state::quotas::Quotas;

impl ClientRequest {
    /// Checks that the request stores no value under an exceeded quota.
    #[inline]
    pub(super) fn check_quotas(&self, quotas: &Quotas) -> Result<(), RequestFailure> {
        let refusal = if quotas.has_exceeded() { self.quota_refusal(quotas) } else { None };
        refusal.map_or(Ok(()), |reason| Err(RequestFailure::Invalid(reason)))
    }

    /// Withdraws the request's exemption, unless its caller could also remove the quotas.
    #[inline]
    pub(super) fn restrict_quota_exemption(&mut self, permissions: &Permissions) {
        let context = match self {
            Self::Read(_) | Self::Watch(_) => return,
            Self::Transaction(task) => &mut task.context,
            Self::Write(write) => &mut write.context,
        };
        context.ignores_quotas = context.ignores_quotas && permissions.has(AccessRole::Admin);
    }

    fn quota_refusal(&self, quotas: &Quotas) -> Option<String> {
        if self.context().ignores_quotas {
            return None;
        }
        // Raw keys of API V2 contain their keyspace, and are encoded like transactional ones.
        let encoded = |key: &[u8]| quotas.refusal(&KeyKind::Transactional.bound(key));
        let write = match self {
            Self::Read(_) | Self::Watch(_) => return None,
            Self::Transaction(task) => return task.keys_with_values().find_map(|key| encoded(key)),
            Self::Write(write) => write,
        };
        let raw = |key: &[u8]| match write.context.api_version {
            API_V2 => encoded(key),
            _ => quotas.refusal(key),
        };
        match &write.change {
            RawWrite::Put(pair) | RawWrite::CompareAndSwap(pair, _) => raw(&pair.key),
            RawWrite::BatchPut(pairs) => pairs.iter().find_map(|pair| raw(&pair.key)),
            RawWrite::Increment { key, .. } => raw(key),
            RawWrite::Delete(_)
            | RawWrite::CompareAndDelete(..)
            | RawWrite::BatchDelete(_)
            | RawWrite::DeleteRange(..)
            | RawWrite::Subscribe(..) => None,
        }
    }
}
