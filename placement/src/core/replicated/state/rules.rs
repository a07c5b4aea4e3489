//! Prepares changes of the placement rules, so that every member applies them alike.

use quorate_wire::reason;
use quorate_wire::version::{Feature, allows};

use super::ClusterState;
use crate::core::cluster::rule::{Rule, RuleSet};
use crate::core::replicated::command::CLUSTER_VERSION;
use crate::core::replicated::settings::{BadSetting, CLUSTER_VERSION_NAME, RESOLUTION, RULES};

impl ClusterState {
    /// Returns the stored placement rules.
    ///
    /// # Errors
    /// If they are invalid, which [`Self::check_settings`] prevents.
    pub fn rules(&self) -> Result<RuleSet, BadSetting> {
        // A cluster may have been created with an even number of replicas.
        self.settings.rules(self.cluster.map_or(3, |cluster| (cluster.replicas | 1).min(7)))
    }

    /// Adds the [resolution](crate::core::cluster::rule::resolve) of the rules to a change that
    /// sets them. The change must list each setting only once.
    ///
    /// # Errors
    /// If the rules are invalid, or need a newer cluster version.
    pub fn resolve_rules(&self, changes: &mut Vec<(String, String)>) -> Result<(), BadSetting> {
        let value = |name: &str| changes.iter().find(|it| it.0 == name).map(|it| &it.1);
        let Some(text) = value(RULES) else { return Ok(()) };
        let rules = Rule::parse_all(text)?;
        let version = value(CLUSTER_VERSION_NAME).and_then(|it| it.parse().ok());
        let version = version.or(self.cluster.map(|it| it.version)).unwrap_or(CLUSTER_VERSION);
        if allows(version, Feature::RuleScopes) {
            let resolution = self.rules()?.replaced_by(rules, &self.keyspaces)?.resolution();
            changes.push((RESOLUTION.to_owned(), resolution));
        } else if rules.iter().any(|rule| rule.scope.has_keyword()) {
            let message = reason::version_too_low("rules with `for` need", Feature::RuleScopes);
            return Err(BadSetting::Conflict(message));
        }
        Ok(())
    }
}
