//! Prepares changes of the placement rules, so that every member applies them alike.

use quorate_proto::version::{Feature, KNOWN_VERSION, allows};

use super::ClusterState;
use crate::core::cluster::rule::{Rule, RuleFinding, RuleHazard, RuleSet};
use crate::core::replicated::settings::{
    BadSetting, CLUSTER_VERSION_NAME, REPLICAS, RESOLUTION, RULES, usable_replicas,
};

impl ClusterState {
    /// Returns the stored placement rules.
    ///
    /// # Errors
    /// If they are invalid, which [`Self::check_settings`] prevents.
    pub fn rules(&self) -> Result<RuleSet, BadSetting> {
        self.settings.rules(self.odd_replicas())
    }

    fn odd_replicas(&self) -> u32 {
        self.cluster.map_or(3, |cluster| usable_replicas(cluster.replicas))
    }

    /// Checks that the rules will hold for the keys that they name after a valid, resolved change.
    /// Only the leader checks this, because old logs contain such changes, and members of 0.1.8
    /// apply them.
    ///
    /// # Errors
    /// If the change adds a [`RuleHazard`], or raises the cluster version while a rule misses keys.
    pub fn check_rule_hazards(&self, changes: &[(String, String)]) -> Result<(), BadSetting> {
        let value = |name: &str| changes.iter().find(|it| it.0 == name).map(|it| &it.1);
        let number = |name: &str| value(name).and_then(|it| it.parse::<u32>().ok());
        let version = self.cluster.map_or(KNOWN_VERSION, |cluster| cluster.version);
        let new_version = number(CLUSTER_VERSION_NAME).unwrap_or(version);
        let is_raise =
            !allows(version, Feature::CompleteRules) && allows(new_version, Feature::CompleteRules);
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
            } else {
                let can_correct = before.warnings().iter().any(|it| !it.moves.is_empty());
                format!("{RULES}: a rule would miss keys; {}: {text}", remedy(&found, can_correct))
            }
        } else {
            let mut findings = after.findings().into_iter();
            let missing = findings.find(|it| is_raise && it.hazard == Some(RuleHazard::Misses));
            let Some(found) = missing else { return Ok(()) };
            format!(
                "cannot raise cluster_version to {new_version} while a placement rule misses keys; \
                 {}: {}",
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
    /// If the rules are invalid.
    pub fn resolve_rules(&self, changes: &mut Vec<(String, String)>) -> Result<(), BadSetting> {
        let Some((_, text)) = changes.iter().find(|(name, _)| name == RULES) else { return Ok(()) };
        let rules = Rule::parse_all(text)?;
        let resolution = self.rules()?.replaced_by(rules, &self.keyspaces)?.resolution();
        changes.push((RESOLUTION.to_owned(), resolution));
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
