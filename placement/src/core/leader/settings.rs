//! The settings and quotas that the leader has put into effect.
//!
//! Both are replicated, and can change with any log entry. The leader derives a [`Policy`] from
//! them, and notices each change, so that its other parts can follow.

use std::sync::Arc;

use quorate_proto::version::Feature;
use quorate_proto::wire::placement::QuotaList;

use super::journal::Journal;
use super::quotas::announce_verdict;
use crate::core::cluster::hosts::DerivedHosts;
use crate::core::cluster::policy::Policy;
use crate::core::replicated::settings::{ClusterSettings, usable_replicas};
use crate::core::replicated::state::ClusterState;

/// The leader's copy of the settings and quotas, and what follows from them.
#[derive(Debug)]
pub(crate) struct AppliedSettings {
    policy: Arc<Policy>,
    /// The settings from which `policy` was built.
    settings: Option<ClusterSettings>,
    /// The number of replicas from which `policy` was built.
    replicas: u32,
    /// A time on placement's clock since which `settings` and `replicas` have not changed.
    since_ms: Option<u64>,
    /// The quotas that the events and `policy` reflect.
    quotas: QuotaList,
    /// The generation of the stores from which the hosts in `policy` were derived.
    stores_generation: Option<u64>,
}

/// What an update has found.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SettingsChange {
    /// Nothing has changed.
    None,
    /// Settings have changed, but no placement rule has.
    Settings,
    /// The placement rules have changed, and perhaps other settings too.
    Rules,
}

impl AppliedSettings {
    /// Returns defaults, which the first update replaces.
    pub(crate) fn new(state: &ClusterState) -> Self {
        Self {
            policy: Arc::new(Policy::of_replicas(3).expect("three is odd")),
            settings: None,
            replicas: 3,
            since_ms: None,
            quotas: state.quotas().clone(),
            stores_generation: None,
        }
    }

    pub(crate) fn policy(&self) -> &Arc<Policy> {
        &self.policy
    }

    /// Returns the settings as of the last update.
    pub(crate) fn current(&self) -> Option<&ClusterSettings> {
        self.settings.as_ref()
    }

    /// Returns the time of the current settings, which is `now_ms` if they have none yet.
    pub(crate) fn date(&mut self, now_ms: u64) -> u64 {
        *self.since_ms.get_or_insert(now_ms)
    }

    /// Takes over the replicated settings.
    pub(crate) fn update(&mut self, state: &ClusterState) -> SettingsChange {
        self.update_hosts(state);
        let replicas = state.cluster().map_or(3, |cluster| cluster.replicas);
        let settings = state.settings();
        if self.settings.as_ref() == Some(settings) && self.replicas == replicas {
            return SettingsChange::None;
        }
        self.settings = Some(settings.clone());
        self.replicas = replicas;
        self.since_ms = None;
        // Settings were validated when they were set.
        let Ok(policy) = settings.policy(usable_replicas(replicas)) else {
            return SettingsChange::Settings;
        };
        let has_new_rules = policy.rules != self.policy.rules;
        let hosts = self.policy.hosts.clone();
        self.policy = Arc::new(Policy { quota_bounds: state.quota_bounds(), hosts, ..policy });
        if has_new_rules { SettingsChange::Rules } else { SettingsChange::Settings }
    }

    /// Derives the hosts again if a store has changed.
    fn update_hosts(&mut self, state: &ClusterState) {
        let generation = Some(state.stores_generation());
        if state.allows(Feature::DerivedHosts) && self.stores_generation != generation {
            self.stores_generation = generation;
            let stores = state.stores().values().map(AsRef::as_ref);
            Arc::make_mut(&mut self.policy).hosts = DerivedHosts::of(stores);
        }
    }

    /// Takes over the replicated quotas, with an event for each changed verdict. Returns whether
    /// they have changed.
    pub(crate) fn update_quotas(
        &mut self,
        state: &ClusterState,
        now_ms: u64,
        journal: &mut Journal,
    ) -> bool {
        if self.quotas.revision == state.quotas().revision {
            return false;
        }
        let before = std::mem::replace(&mut self.quotas, state.quotas().clone()).quotas;
        Arc::make_mut(&mut self.policy).quota_bounds = state.quota_bounds();
        for new in &state.quotas().quotas {
            let old = before.iter().find(|old| old.keys == new.keys).cloned().unwrap_or_default();
            announce_verdict(&old, new, now_ms, journal);
        }
        true
    }
}
