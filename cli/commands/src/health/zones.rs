//! Says whether the cluster survives the loss of a zone, why not, and what would change that.
//!
//! None of this affects the health level: a cluster in one zone may be just what its operator wants.

use std::collections::BTreeMap;

use quorate_advice::{self as advice, Advice};
use quorate_client::PlacementClient;
use quorate_placement::core::cluster::labels::{ZONE_LABEL, is_label_name};
use quorate_placement::core::cluster::nodes::MIN_REDUNDANT_NODES;
use quorate_proto::wire::placement::zone_risk::Cause;
use quorate_proto::wire::placement::zone_tolerance::Obstacle;
use quorate_proto::wire::placement::{StoreStatus, ZoneRisk, ZoneTolerance};
use quorate_proto::{StoreId, store_state};

use super::names::zone;
use super::remedies::{add, unit};
use super::report::ClusterReport;
use super::store_id;
use crate::output::{self, plural};

/// Maximum number of stores without a zone that the status names.
const MAX_NAMED: usize = 5;

/// Returns whether the cluster survives the loss of any zone. Returns `None` if it has no zones.
pub(super) fn survives(report: &ClusterReport) -> Option<bool> {
    tolerance(report).map(|zones| zones.risks.is_empty())
}

/// Returns whether the cluster has zones, and spreads its voters over them.
pub(crate) fn are_failure_domains(report: &ClusterReport) -> bool {
    tolerance(report).is_some_and(|zones| zones.obstacle() != Obstacle::Levels)
}

/// Returns why the cluster does not survive the loss of a zone, or what the claim that it does
/// depends on.
pub(super) fn warnings(report: &ClusterReport) -> Vec<String> {
    let Some(zones) = tolerance(report) else { return Vec::new() };
    let mut warnings: Vec<String> = zones.risks.iter().map(describe).collect();
    if warnings.is_empty() && zones.assumes_member_zones {
        let assumption = "separate placement members have no labels: check that their zones differ";
        warnings.push(assumption.to_owned());
    }
    let ids = &zones.unlabelled_store_ids;
    let mut names: Vec<String> =
        ids.iter().take(MAX_NAMED).map(|id| report.names().name(StoreId(*id))).collect();
    names.extend((ids.len() > MAX_NAMED).then(|| format!("and {} more", ids.len() - MAX_NAMED)));
    if !names.is_empty() {
        let verb = if ids.len() == 1 { "has" } else { "have" };
        warnings.push(format!("{} {verb} no zone label", names.join(", ")));
    }
    warnings
}

/// Returns the steps after which a cluster whose stores all work survives the loss of a zone.
pub(super) fn remedies(report: &ClusterReport) -> Vec<Advice> {
    let steps = tolerance(report).map(|zones| steps(report, zones)).unwrap_or_default();
    let later = if survives(report) == Some(true) { " after future moves too" } else { "" };
    let condition = format!("to survive the loss of a zone{later}");
    steps.into_iter().map(|step| step.when(&condition)).collect()
}

/// Advises to label the stores that lack a zone, which may be enough, or else to [`spread`].
fn steps(report: &ClusterReport, zones: &ZoneTolerance) -> Vec<Advice> {
    let stores = report.status.stores.iter();
    let unlabelled = stores.filter(|it| zones.unlabelled_store_ids.contains(&store_id(it).0));
    let relabel = |entry: &StoreStatus| {
        let kept = labels(entry).filter(|(key, _)| *key != ZONE_LABEL);
        let all = [(ZONE_LABEL, "")].into_iter().chain(kept).map(format_label);
        advice::relabel(&report.names().name(store_id(entry)), &all.collect::<Vec<_>>())
            .about([store_id(entry).into()])
    };
    let mut steps: Vec<Advice> = unlabelled.take(MAX_NAMED).map(relabel).collect();
    if steps.is_empty() {
        steps.extend(spread(report, zones));
    }
    steps
}

/// Returns the step that lets placement spread the voters, if they are not spread or will not stay so.
fn spread(report: &ClusterReport, zones: &ZoneTolerance) -> Option<Advice> {
    let is_misplaced = |risk: &ZoneRisk| risk.cause() != Cause::Unhealthy;
    let has_separate_members =
        report.status.members.iter().any(|it| !it.learner && report.node_of(&it.name).is_none());
    match zones.obstacle() {
        Obstacle::TooFewZones => {
            let place = match &zones.full_zones[..] {
                [] => String::new(),
                [zone] => format!(" outside zone {zone}"),
                zones => format!(" outside zones {}", zones.join(", ")),
            };
            Some(add(report, &format!("a {}{place}", unit(report))))
        }
        Obstacle::Rules => Some(advice::widen_rules()),
        Obstacle::SingleVoter => Some(advice::set_replicas(MIN_REDUNDANT_NODES)),
        Obstacle::Levels => Some(advice::spread_over_zones()),
        Obstacle::None
            if has_separate_members
                && zones.risks.iter().any(|it| it.placement && is_misplaced(it)) =>
        {
            Some(advice::spread_members())
        }
        Obstacle::None => zones
            .risks
            .iter()
            .any(is_misplaced)
            .then(|| advice::wait_for("placement to spread the voters")),
    }
}

/// Returns the labels for a new store: those of the store that it replaces, and placeholders for its
/// machine and for the labels that all labelled stores have.
pub(super) fn new_labels(report: &ClusterReport, replaced: Option<&StoreStatus>) -> Vec<String> {
    let present = report.status.stores.iter().filter(|it| it.state != store_state::LEFT);
    let labelled: Vec<&StoreStatus> = present.filter(|it| labels(it).next().is_some()).collect();
    let is_machine = |key: &str| matches!(key, "rack" | "host");
    let mut counts = BTreeMap::<&str, usize>::new();
    for (key, _) in labelled.iter().flat_map(|entry| labels(entry)) {
        *counts.entry(key).or_default() += 1;
    }
    // A label that only one store has marks that store as special.
    counts.retain(|key, count| {
        *key == ZONE_LABEL || is_machine(key) || *count >= labelled.len().max(2)
    });
    let mut new: BTreeMap<&str, &str> = counts.into_keys().map(|key| (key, "")).collect();
    new.extend(replaced.into_iter().flat_map(labels).filter(|(key, _)| !is_machine(key)));
    new.remove_entry(ZONE_LABEL).into_iter().chain(new).map(format_label).collect()
}

/// Warns if the accepted removal of `store` leaves too few zones. `before` predates the removal.
pub(crate) async fn warn_of_removal(
    placement: &PlacementClient,
    before: &ClusterReport,
    store: StoreId,
) {
    if tolerance(before).is_none() {
        return;
    }
    let warning = match ClusterReport::fetch(placement).await {
        Ok(after) => removal_warning(before, &after, store),
        Err(error) => {
            Some(format!("cannot tell whether enough zones remain: {error}; see `quorate status`"))
        }
    };
    if let Some(warning) = warning {
        output::note(&format!("warning: {warning}"));
    }
}

fn removal_warning(
    before: &ClusterReport,
    after: &ClusterReport,
    store: StoreId,
) -> Option<String> {
    let (old, new) = (tolerance(before)?, tolerance(after)?);
    let lacks_zones =
        |it: &ZoneTolerance| matches!(it.obstacle(), Obstacle::TooFewZones | Obstacle::Rules);
    // A store that is down has stopped counting already, but could have returned.
    let entry = before.status.stores.iter().find(|it| store_id(it) == store)?;
    let was_missed = entry.state == store_state::DOWN
        && zone(entry).is_some_and(|zone| new.full_zones.iter().all(|full| full != zone));
    // Even if some groups lacked zones before, others may have depended on this one.
    let mut present = before.status.stores.iter().filter(|it| it.state != store_state::LEFT);
    let is_last_of_zone =
        zone(entry).is_some() && present.all(|it| store_id(it) == store || zone(it) != zone(entry));
    let is_ended = lacks_zones(new) && (!lacks_zones(old) || was_missed || is_last_of_zone);
    let step = steps(after, new).into_iter().next().filter(|_| is_ended)?;
    let name = before.names().name(store);
    Some(format!("without {name}, the cluster will not survive the loss of a zone; {step}"))
}

fn describe(risk: &ZoneRisk) -> String {
    let groups = match (risk.regions, risk.placement) {
        (0, _) => "placement".to_owned(),
        (regions, false) => plural(regions, "region"),
        (regions, true) => format!("{} and placement", plural(regions, "region")),
    };
    let could_stop = |why| format!("the loss of a zone could stop {groups}: {why}");
    match (risk.cause(), risk.zone.as_str()) {
        (Cause::Majority, "") => could_stop("it has a single voter"),
        (Cause::Majority, zone) => {
            format!("the loss of zone {zone} would stop {groups}: it has a majority of the voters")
        }
        (Cause::Unlabelled, _) => could_stop("voters without a label may be in any zone"),
        (Cause::Unhealthy, _) => could_stop("other voters are down, behind or cut off"),
    }
}

fn tolerance(report: &ClusterReport) -> Option<&ZoneTolerance> {
    report.resilience.zones.as_ref()
}

/// Iterates over the labels of a store whose keys a rule or a level can name.
fn labels(entry: &StoreStatus) -> impl Iterator<Item = (&str, &str)> {
    let all = entry.store.iter().flat_map(|store| &store.labels);
    all.map(|label| (label.key.as_str(), label.value.as_str())).filter(|it| is_label_name(it.0))
}

/// Formats a label for a command line. A value that is empty or needs quotes becomes a placeholder.
fn format_label((key, value): (&str, &str)) -> String {
    match is_label_name(value) {
        true => format!("{key}={value}"),
        false => format!("{key}={}", key.to_uppercase()),
    }
}
