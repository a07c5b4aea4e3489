//! Prepares changes of the placement rules, so that every member applies them alike.

use quorate_proto::reason;
use quorate_proto::version::{Feature, allows};

use super::ClusterState;
use crate::core::cluster::rule::{Rule, RuleFinding, RuleHazard, RuleSet};
use crate::core::replicated::command::CLUSTER_VERSION;
use crate::core::replicated::settings::{
    BadSetting, CLUSTER_VERSION_NAME, REPLICAS, RESOLUTION, RULES,
};

/// The cluster version from which no rule misses keys.
const COMPLETE_RULES_SINCE: u32 = 20;

impl ClusterState {
    /// Returns the stored placement rules.
    ///
    /// # Errors
    /// If they are invalid, which [`Self::check_settings`] prevents.
    pub fn rules(&self) -> Result<RuleSet, BadSetting> {
        self.settings.rules(self.odd_replicas())
    }

    fn odd_replicas(&self) -> u32 {
        // A cluster may have been created with an even number of replicas.
        self.cluster.map_or(3, |cluster| (cluster.replicas | 1).min(7))
    }

    /// Checks that the rules will hold for the keys that they name after a valid, resolved change.
    /// Only the leader checks this, because older members apply such changes.
    ///
    /// # Errors
    /// If the change adds a [`RuleHazard`], or raises the cluster version while a rule misses keys.
    pub fn check_rule_hazards(&self, changes: &[(String, String)]) -> Result<(), BadSetting> {
        let value = |name: &str| changes.iter().find(|it| it.0 == name).map(|it| &it.1);
        let number = |name: &str| value(name).and_then(|it| it.parse::<u32>().ok());
        let version = self.cluster.map_or(CLUSTER_VERSION, |cluster| cluster.version);
        let new_version = number(CLUSTER_VERSION_NAME).unwrap_or(version);
        let is_raise = version < COMPLETE_RULES_SINCE && new_version >= COMPLETE_RULES_SINCE;
        if !is_raise && value(RULES).is_none() {
            return Ok(());
        }
        let mut settings = self.settings.clone();
        settings.change(changes);
        let before = self.rules()?;
        let after = settings.rules(number(REPLICAS).unwrap_or_else(|| self.odd_replicas()))?;
        // The advice precedes the rule, because a long message is cut short.
        let message = if let Some(found) = after.new_hazard(&before) {
            let text = &found.warning.text;
            if found.hazard == Some(RuleHazard::Weakens) {
                format!("{RULES}: {text}")
            } else if allows(new_version, Feature::RuleScopes) {
                let can_correct = before.warnings().iter().any(|it| !it.moves.is_empty());
                format!("{RULES}: a rule would miss keys; {}: {text}", remedy(&found, can_correct))
            } else {
                let needs = reason::version_too_low(
                    "a new rule with this range needs",
                    Feature::RuleScopes,
                );
                format!("{RULES}: {needs}; otherwise {text}")
            }
        } else {
            let mut findings = after.findings().into_iter();
            let missing = findings.find(|it| is_raise && it.hazard == Some(RuleHazard::Misses));
            let Some(found) = missing else { return Ok(()) };
            let needed = Feature::RuleScopes.since();
            let first = if version < needed {
                format!("first run `quorate settings set cluster_version={needed}`, and then ")
            } else {
                String::new()
            };
            format!(
                "cannot raise cluster_version to {new_version} while a placement rule misses keys; \
                 {first}{}: {}",
                remedy(&found, true),
                found.warning.text
            )
        };
        Err(BadSetting::Conflict(message))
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

/// Says how to fix a rule that misses keys. `can_correct` is false if no stored rule has the fault.
fn remedy(found: &RuleFinding<'_>, can_correct: bool) -> String {
    let cover = if can_correct && !found.warning.moves.is_empty() {
        "run `quorate settings correct-rules` to move those keys under it"
    } else {
        "change its range"
    };
    format!("{cover}, or add `for raw` to it in `{RULES}` if it is meant only for raw keys")
}
