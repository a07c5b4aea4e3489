//! The replicated quotas, with their verdicts, so that no restart or failover lifts a refusal.

use std::collections::BTreeSet;

use bytes::Bytes;
use quorate_engine::WriteBatch;
use quorate_proto::keys::{ETCD_PREFIX, Scope};
use quorate_proto::quota;
use quorate_proto::wire::placement::keyspace_entry::State;
use quorate_proto::wire::placement::{Quota, QuotaKeys, QuotaList, QuotaUpdate};

use super::ClusterState;
use crate::core::replicated::command::CommandOutcome;
use crate::core::replicated::record::StoredRecord;

/// Maximum number of quotas. Each costs up to four regions, and stores get all in one message.
pub const MAX_QUOTAS: usize = 1_000;
/// Maximum length of a prefix, as in a grant.
const MAX_PREFIX_BYTES: usize = 255;

impl ClusterState {
    /// Returns the quotas, ordered by their keys.
    pub fn quotas(&self) -> &QuotaList {
        &self.quotas
    }

    /// Returns the quota with exactly these keys.
    pub fn quota(&self, keys: &QuotaKeys) -> Option<&Quota> {
        self.quota_index(keys).ok().map(|index| &self.quotas.quotas[index])
    }

    /// Returns the keys at which regions must start, so that each quota consists of whole regions.
    pub fn quota_bounds(&self) -> BTreeSet<Bytes> {
        let all = self.quotas.quotas.iter();
        all.flat_map(|it| quota::bounds(&quota::keys(it)).to_bounds()).collect()
    }

    /// Returns the update that makes all quotas limit live data, unless they do. The verdicts stay
    /// until the live sizes decide otherwise.
    pub(crate) fn quota_conversion(&self) -> Option<QuotaUpdate> {
        let old = self.quotas.quotas.iter().filter(|it| !it.limits_live_data);
        let old = old.filter(|it| self.check_quota(&quota::keys(it)).is_ok());
        let put = Vec::from_iter(old.map(|it| Quota { limits_live_data: true, ..it.clone() }));
        (!put.is_empty()).then(|| QuotaUpdate { put, ..QuotaUpdate::default() })
    }

    /// Checks that these keys may have a quota.
    pub(crate) fn check_quota(&self, keys: &QuotaKeys) -> Result<(), String> {
        let prefix = &keys.prefix[..];
        let is_enabled = |id| self.keyspaces.get(id).is_some_and(|it| it.state() == State::Enabled);
        let reason = match quota::scope(keys) {
            _ if prefix.len() > MAX_PREFIX_BYTES => {
                format!("a prefix must be at most {MAX_PREFIX_BYTES} bytes")
            }
            Scope::Etcd if !keys.keyspace.is_empty() => "etcd's keys have no keyspace".to_owned(),
            Scope::Plain if prefix.is_empty() => {
                "the prefix is empty; name one, or use --etcd or --keyspace".to_owned()
            }
            // Such a quota could stop the renewals of leases.
            Scope::Plain if prefix.starts_with(ETCD_PREFIX) || ETCD_PREFIX.starts_with(prefix) => {
                "that prefix overlaps `__etcd/`, where gateways keep their data; use another, or \
                 --etcd for the keys of etcd's clients"
                    .to_owned()
            }
            Scope::Plain if matches!(prefix, b"r" | b"x") => {
                "that prefix also covers the keys of all keyspaces; use a longer one".to_owned()
            }
            Scope::Keyspace(id) if !is_enabled(id) => {
                format!("the keyspace {} is being removed", keys.keyspace)
            }
            _ if self.quotas.quotas.len() >= MAX_QUOTAS && self.quota(keys).is_none() => {
                format!("too many quotas (at most {MAX_QUOTAS}); remove some")
            }
            Scope::Plain | Scope::Etcd | Scope::Keyspace(_) => return Ok(()),
        };
        Err(reason)
    }

    pub(super) fn update_quotas(
        &mut self,
        update: QuotaUpdate,
        batch: &mut WriteBatch,
    ) -> CommandOutcome {
        if ![0, self.quotas.revision].contains(&update.if_revision) {
            return CommandOutcome::Refused("the quotas have changed".to_owned());
        }
        if let Err(reason) = update.put.iter().try_for_each(|it| self.check_quota(&quota::keys(it)))
        {
            return CommandOutcome::Refused(reason);
        }
        self.quotas.quotas.retain(|it| !update.remove.contains(&quota::keys(it)));
        for changed in update.put {
            match self.quota_index(&quota::keys(&changed)) {
                Ok(index) => self.quotas.quotas[index] = changed,
                Err(index) => self.quotas.quotas.insert(index, changed),
            }
        }
        self.quotas.revision = update.at_ms.max(self.quotas.revision + 1);
        StoredRecord::Quotas(self.quotas.clone()).put(batch);
        CommandOutcome::Done
    }

    /// Removes the quotas of a keyspace, if it has any.
    pub(super) fn remove_quotas_of(&mut self, keyspace: u32, at_ms: u64, batch: &mut WriteBatch) {
        let all = self.quotas.quotas.iter().map(quota::keys);
        let remove = Vec::from_iter(all.filter(|it| quota::scope(it) == Scope::Keyspace(keyspace)));
        if !remove.is_empty() {
            self.update_quotas(QuotaUpdate { remove, at_ms, ..QuotaUpdate::default() }, batch);
        }
    }

    fn quota_index(&self, keys: &QuotaKeys) -> Result<usize, usize> {
        let order = |keys: &QuotaKeys| (quota::scope(keys), keys.prefix.clone());
        self.quotas.quotas.binary_search_by_key(&order(keys), |it| order(&quota::keys(it)))
    }
}
