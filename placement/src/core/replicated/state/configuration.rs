//! The *configuration* that a backup holds: grants, passwords, quotas and settings
//! (`docs/design/feeds.md#configuration`). This module reads it, and checks that a restore may set
//! it.
//!
//! Invariant: a configuration never contains the secret of a password.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use quorate_engine::WriteBatch;
use quorate_proto::access::{AccessRole, AccessRules, Permissions, Principal, RoleGrant};
use quorate_proto::wire::access::{Password, RoleBinding, RoleBindings, RoleChange};
use quorate_proto::wire::placement::{KeyspaceChange, Quota, SavedConfiguration, SavedSetting};
use quorate_proto::{StoreId, quota};

use super::ClusterState;
use super::quotas::MAX_QUOTAS;
use crate::core::cluster::rule::{BadRules, RuleScope};
use crate::core::replicated::command::CommandOutcome;
use crate::core::replicated::settings::{
    self, BadSetting, CLUSTER_VERSION_NAME, PAUSED, REPLICAS, RESOLUTION, RULES,
};

/// The settings that describe the processes or the maintenance of one cluster, and not its data.
const LOCAL_SETTINGS: [&str; 2] = [CLUSTER_VERSION_NAME, PAUSED];

impl ClusterState {
    /// Returns the configuration, without its times.
    pub fn configuration(&self, with_hashes: bool) -> SavedConfiguration {
        let password = |known: &Password| Password {
            hash: if with_hashes { known.hash.clone() } else { String::new() },
            secret: Bytes::new(),
            ..known.clone()
        };
        let without_verdict = |known: &Quota| Quota {
            keys: known.keys.clone(),
            limit_bytes: known.limit_bytes,
            limits_live_data: known.limits_live_data,
            ..Quota::default()
        };
        let mut values = self.settings.overrides().clone();
        values.retain(|name, _| name == RESOLUTION || settings::find(name).is_ok());
        values.retain(|name, _| !LOCAL_SETTINGS.contains(&name.as_str()));
        if let Some(cluster) = self.cluster {
            // A cluster that was created with an even number uses the next lower odd one.
            let replicas = (cluster.replicas.saturating_sub(1) | 1).min(7);
            values.insert(REPLICAS.to_owned(), replicas.to_string());
        }
        SavedConfiguration {
            cluster_version: self.cluster.map_or(0, |cluster| cluster.version),
            grants: RoleBindings::from(self.roles.as_ref()).bindings,
            passwords: self.passwords.passwords.iter().map(password).collect(),
            quotas: self.quotas.quotas.iter().map(without_verdict).collect(),
            settings: values
                .into_iter()
                .map(|(name, value)| SavedSetting { name, value })
                .collect(),
            ..SavedConfiguration::default()
        }
    }

    /// Checks that `caller` may restore a configuration, once these keyspaces have been created.
    ///
    /// # Errors
    /// The first obstacle, as a user-visible message.
    pub fn check_restore(
        &self,
        saved: &SavedConfiguration,
        keyspaces: &[KeyspaceChange],
        caller: &Principal,
    ) -> Result<(), String> {
        let mut after = self.clone();
        let discarded = &mut WriteBatch::new();
        for keyspace in keyspaces {
            if let CommandOutcome::Refused(reason) = after.change_keyspace(keyspace, discarded) {
                return Err(reason);
            }
        }
        if !saved.grants.is_empty() {
            after.roles = after.restored_roles(&saved.grants, caller)?.into();
        }
        for password in saved.passwords.iter().filter(|it| !it.hash.is_empty()) {
            after.check_password(password)?;
        }
        after.check_restored_quotas(&saved.quotas)?;
        let changes = after.restored_settings(&saved.settings).map_err(|it| it.to_string())?;
        after.change_settings(&changes, discarded).map_err(|it| it.to_string())?;
        if saved.settings.iter().any(|setting| setting.name == RULES) {
            after.check_rules_have_stores()?;
        }
        Ok(())
    }

    /// Returns the change that sets saved settings. Unlike a user's change, it keeps the
    /// [resolution](crate::core::cluster::rule::resolve) that the rules had.
    ///
    /// # Errors
    /// If a setting is invalid here.
    pub fn restored_settings(
        &self,
        saved: &[SavedSetting],
    ) -> Result<Vec<(String, String)>, BadSetting> {
        let mut values: BTreeMap<String, String> =
            saved.iter().map(|it| (it.name.clone(), it.value.clone())).collect();
        values.retain(|name, _| !LOCAL_SETTINGS.contains(&name.as_str()));
        // Small clusters are founded with one replica. Their backups must not take the redundancy
        // from a larger cluster.
        values.retain(|name, value| name != REPLICAS || value != "1");
        let resolution = values.remove(RESOLUTION).filter(|_| values.contains_key(RULES));
        let mut changes = Vec::from_iter(values);
        changes.extend(resolution.map(|words| (RESOLUTION.to_owned(), words)));
        self.check_settings(&changes)?;
        Ok(changes)
    }

    /// Returns the labels of the stores that may get replicas.
    pub fn labels_in_service(&self) -> BTreeMap<StoreId, BTreeMap<String, String>> {
        self.bootstrap_stores().map(|id| (id, self.stores[&id].labels.clone())).collect()
    }

    /// Returns the access rules that consist of exactly the saved grants.
    fn restored_roles(
        &self,
        saved: &[RoleBinding],
        caller: &Principal,
    ) -> Result<AccessRules, String> {
        let parse = |bindings: &[RoleBinding]| -> Result<BTreeSet<RoleGrant>, String> {
            bindings.iter().cloned().map(RoleGrant::try_from).collect()
        };
        let existing = parse(&RoleBindings::from(self.roles.as_ref()).bindings)?;
        if let Some(other) = existing.difference(&parse(saved)?).next() {
            return Err(format!(
                "this cluster has grants that the backup lacks, such as {other}: remove the \
                 grants with `quorate role clear --yes`"
            ));
        }
        let roles =
            self.roles_after(&RoleChange { grant: saved.to_vec(), ..Default::default() })?;
        if !Permissions::new(caller.clone(), Some(&roles)).has(AccessRole::Admin) {
            let admin = saved.iter().find(|grant| grant.role == AccessRole::Admin.name());
            return Err(format!(
                "the backup's roles would lock {caller} out: use the certificate of a node, or of \
                 one of the backup's administrators, such as {:?}",
                admin.map_or("", |grant| &grant.name)
            ));
        }
        Ok(roles)
    }

    fn check_restored_quotas(&self, saved: &[Quota]) -> Result<(), String> {
        let mut count = self.quotas.quotas.len();
        for saved in saved {
            let keys = quota::keys(saved);
            self.check_quota(&keys)?;
            count += usize::from(self.quota(&keys).is_none());
        }
        if count > MAX_QUOTAS {
            return Err(format!("too many quotas (at most {MAX_QUOTAS}); remove some"));
        }
        Ok(())
    }

    /// Checks that the keyspace of each rule exists, and that some store suits the rule. Fewer
    /// stores than a rule asks for are accepted, as they are for `replicas`.
    fn check_rules_have_stores(&self) -> Result<(), String> {
        let rules = self.rules().map_err(|error| error.to_string())?;
        let stores = self.labels_in_service();
        for rule in rules.user_rules() {
            if let RuleScope::Keyspace { name, id } = &rule.scope
                && self.keyspaces.enabled_id(name) != *id
            {
                return Err(BadRules::Keyspace(name.clone()).to_string());
            }
            if !stores.values().any(|labels| rule.allows(labels)) {
                return Err(format!(
                    "no store suits the placement rule `{rule}`: start a node with matching --labels"
                ));
            }
        }
        Ok(())
    }
}
