//! Asks before a command gives up placement rules, voters, or the tolerance of a zone's loss.

use std::collections::BTreeMap;

use quorate_client::{ErrorCategory, PlacementClient};
use quorate_placement::core::cluster::rule::{Rule, losses};
use quorate_placement::core::replicated::settings::{self, REPLICAS, RULES};
use quorate_proto::wire::placement::{Setting, StoreStatus};
use quorate_proto::{StoreId, store_state};

use crate::exit::CliResult;
use crate::health::report::ClusterReport;
use crate::health::{store_id, zones};
use crate::output::plural;
use crate::terminal::require_consent;

/// The settings that choose each key's replicas.
struct Replication {
    rules: Vec<Rule>,
    replicas: u32,
}

impl Replication {
    /// Returns the settings after `changes`. Returns `None` if a value is invalid, which placement
    /// then explains.
    fn of(current: &[Setting], changes: &[(String, String)]) -> Option<Self> {
        let value = |name: &str| {
            let changed = changes.iter().rfind(|it| it.0 == name).map(|it| &it.1);
            changed.or_else(|| current.iter().find(|it| it.name == name).map(|it| &it.value))
        };
        Some(Self {
            rules: Rule::parse_all(value(RULES)?).ok()?,
            replicas: value(REPLICAS)?.parse().ok()?,
        })
    }
}

/// Asks before a change of settings lowers the voters of all keys, or drops a rule. With `is_reset`,
/// the command itself says to remove the rules.
///
/// # Errors
/// The user does not agree, or cannot be asked, or placement does not respond.
pub(super) async fn confirm_settings(
    placement: &PlacementClient,
    changes: &[(String, String)],
    is_reset: bool,
) -> CliResult {
    let is_valid = |(name, value): &(String, String)| {
        settings::find(name).is_ok_and(|setting| setting.check(value).is_ok())
    };
    let mut relevant = changes.iter().filter(|it| it.0 == RULES || it.0 == REPLICAS).peekable();
    if relevant.peek().is_none() || !relevant.all(is_valid) {
        return Ok(());
    }
    let current = match placement.settings().await {
        Ok(current) => current,
        // A caller who may not read the settings may not change them, and that error names the role.
        Err(error) if error.category() == ErrorCategory::PermissionDenied => return Ok(()),
        Err(error) => return Err(error.into()),
    };
    let (Some(before), Some(after)) =
        (Replication::of(&current, &[]), Replication::of(&current, changes))
    else {
        return Ok(());
    };
    let stores = placement.status().await?.stores;
    let stores = stores.iter().filter(|it| it.state != store_state::LEFT).count();
    match describe_losses(&before, &after, stores, is_reset) {
        Some(effect) => require_consent(&effect).await,
        None => Ok(()),
    }
}

/// Describes what a cluster with so many `stores` loses by the change, if anything.
fn describe_losses(
    before: &Replication,
    after: &Replication,
    stores: usize,
    is_reset: bool,
) -> Option<String> {
    let mut effects = Vec::new();
    let old = losses::general_voters(&before.rules, before.replicas);
    let new = losses::general_voters(&after.rules, after.replicas);
    // Voters come in pairs, but the second of two stores has a learner, which is the only other copy.
    let has_more = stores >= new as usize + 2 || (new == 1 && stores == 2);
    if new < old && has_more {
        let result = if new == 1 {
            "the loss of one disk loses data"
        } else {
            "they survive fewer failures"
        };
        effects.push(format!(
            "lowers the regions from {old} to {}, so that {result}",
            plural(new, "voter")
        ));
    }
    let dropped = losses::dropped_rules(&before.rules, &after.rules);
    if !dropped.is_empty() && !is_reset {
        let texts = Vec::from_iter(dropped.iter().map(ToString::to_string));
        effects.push(format!(
            "drops {}, `{}` (the value replaces all rules, so list those to keep too, separated by `;`)",
            plural(dropped.len(), "placement rule"),
            texts.join("; ")
        ));
    }
    (!effects.is_empty()).then(|| effects.join(", and "))
}

/// Asks before the removal of a working store leaves too few zones.
///
/// # Errors
/// As [`confirm_settings`].
pub(super) async fn confirm_removal(
    placement: &PlacementClient,
    report: &ClusterReport,
    store: StoreId,
) -> CliResult {
    if !zones::are_failure_domains(report) {
        return Ok(());
    }
    let Some(Replication { rules, replicas }) = Replication::of(&placement.settings().await?, &[])
    else {
        return Ok(());
    };
    let is_staying = |it: &&StoreStatus| {
        ![store_state::DOWN, store_state::LEAVING, store_state::LEFT].contains(&it.state.as_str())
    };
    let labels_of = |entry: &StoreStatus| {
        let labels = entry.store.iter().flat_map(|it| &it.labels);
        (store_id(entry), labels.map(|it| (it.key.clone(), it.value.clone())).collect())
    };
    let stores: Vec<(StoreId, BTreeMap<String, String>)> =
        report.status.stores.iter().filter(is_staying).map(labels_of).collect();
    let before = Vec::from_iter(stores.iter().map(|it| &it.1));
    let after = Vec::from_iter(stores.iter().filter(|it| it.0 != store).map(|it| &it.1));
    // Placement refuses a removal that leaves too few stores, and has better advice for it.
    let has_enough_stores = after.len() >= losses::general_voters(&rules, replicas) as usize;
    if !has_enough_stores || !losses::ends_zone_tolerance(&rules, replicas, &before, &after) {
        return Ok(());
    }
    let name = report.names().name(store);
    require_consent(&format!(
        "leaves too few zones to survive the loss of one, unless you first add another {} like {name} to its zone",
        if report.nodes().is_empty() { "store" } else { "node" }
    ))
    .await
}

#[cfg(test)]
mod tests {
    use super::*;

    const ORDERS: &str = r#"3 voters from "orders/" to "orders0" where zone=eu"#;
    const CACHE: &str = r#"1 voter from "cache/" to "cache0""#;

    fn losses(before: (&str, u32), after: (&str, u32), stores: usize) -> String {
        let [before, after] = [before, after].map(|(rules, replicas)| Replication {
            rules: Rule::parse_all(rules).unwrap(),
            replicas,
        });
        describe_losses(&before, &after, stores, false).unwrap_or_default()
    }

    #[test]
    fn fewer_voters_are_a_loss_only_if_the_cluster_has_stores_for_more() {
        for (old, new, stores, is_loss) in [
            (3, 1, 1, false),
            (3, 1, 2, true),
            (3, 1, 3, true),
            (5, 3, 4, false),
            (5, 3, 5, true),
            (3, 5, 9, false),
        ] {
            assert_eq!(
                !losses(("", old), ("", new), stores).is_empty(),
                is_loss,
                "{old} {new} {stores}"
            );
        }
        for rules in ["1 voter", "1 voter for raw", "1 voter for txn where disk=ssd"] {
            assert!(losses(("", 3), (rules, 3), 3).contains("from 3 to 1 voter"), "{rules}");
        }
        assert_eq!(losses(("3 voters", 3), ("3 voters", 1), 3), "");
        assert_eq!(losses(("", 3), (CACHE, 3), 3), "");
    }

    #[test]
    fn a_rule_that_is_left_out_is_a_loss_and_one_that_is_edited_is_not() {
        for after in [CACHE, "", &ORDERS.replace("voters", "voters for etcd")] {
            assert!(losses((ORDERS, 3), (after, 3), 3).contains(ORDERS), "{after}");
        }
        let pair = "1 learner where tier=a; 1 learner where tier=b";
        assert!(
            losses((pair, 3), ("1 learner where tier=b", 3), 5)
                .contains("`1 learner where tier=a`")
        );
        for after in [
            format!("{CACHE}\n{ORDERS}"),
            ORDERS.replace("3 voters", "5 voters"),
            ORDERS.replace("voters", "voters for raw"),
            ORDERS.replace("zone=eu", "zone=ch"),
        ] {
            assert_eq!(losses((ORDERS, 3), (&after, 3), 3), "", "{after}");
        }
    }
}
