//! Chooses the advice for a cluster's problems. Placement says which removals it would accept, so
//! no command is advised that would be refused when its turn comes.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_advice::{self as advice, Advice};
use quorate_consensus::host::conditions::ConditionKind;
use quorate_placement::core::health::conditions::RULE_UNSATISFIABLE;
use quorate_proto::phrase::Subject;
use quorate_proto::wire::placement::store_outlook::Removal;
use quorate_proto::wire::placement::{MemberStatus, StoreStatus};
use quorate_proto::{NodeId, StoreId, store_state};

use super::names::zone;
use super::report::ClusterReport;
use super::{store_id, zones};
use crate::output::{format_duration, plural};
use crate::settings::node_addresses::is_on_loopback;

/// Maximum number of addresses in a `--join` flag.
const MAX_SEEDS: usize = 3;

/// Returns the steps that end the cluster's problems, best first.
pub(super) fn remedies(report: &ClusterReport) -> Vec<Advice> {
    let status = &report.status;
    let failed: Vec<&StoreStatus> =
        status.stores.iter().filter(|it| report.has_failed(it)).collect();
    let mut steps = Vec::new();
    for entry in &failed {
        let subject = Subject::Store(store_id(entry));
        steps.extend(for_failed_store(report, entry).into_iter().map(|it| it.about([subject])));
    }
    if report.lost_majorities() > 0 && !failed.is_empty() {
        let lost: Vec<StoreId> = failed.iter().map(|entry| store_id(entry)).collect();
        let names: Vec<String> = lost.iter().map(|it| report.name_of(&it.to_string())).collect();
        let condition = format!("only if none of {} can return", names.join(", "));
        let lost = lost.into_iter().map(Subject::Store);
        let ids: Vec<String> = lost.clone().map(|it| report.names().id(it)).collect();
        steps.push(advice::plan_recovery(&ids).about(lost).when(condition));
    }
    steps.extend(status.members.iter().filter_map(|member| for_member(report, member)));
    let ends = report.broken_links().iter().flat_map(|link| [&link.from, &link.to]);
    let linked: BTreeSet<Subject> =
        ends.clone().filter_map(|it| report.names().subject(it)).collect();
    let mut ends: Vec<String> = ends.map(|process| report.name_of(process)).collect();
    ends.sort_unstable();
    ends.dedup();
    steps.extend(for_broken_links(report, &ends, linked));
    for full in status.conditions.iter().filter(|it| it.kind == ConditionKind::DiskFull.name()) {
        let step = advice::free_space(&report.name_of(&full.process));
        if steps.iter().all(|it| it.action != step.action) {
            steps.push(step.about(report.names().subject(&full.process)));
        }
    }
    let present = status.stores.iter().filter(|it| it.state != store_state::LEFT).count();
    let missing = (status.replicas as usize).saturating_sub(present);
    if missing > 0 && status.conditions.iter().any(|it| it.kind == RULE_UNSATISFIABLE) {
        let condition = format!("for {} of each region", plural(status.replicas, "replica"));
        steps.push(add(report, &plural(missing, unit(report))).when(condition));
    }
    steps
}

pub(super) fn unit(report: &ClusterReport) -> &'static str {
    if report.nodes().is_empty() { "store" } else { "node" }
}

/// Advises to add `what`, which are nodes if the cluster has any.
pub(super) fn add(report: &ClusterReport, what: &str) -> Advice {
    start(report, what).with_labels(&zones::new_labels(report, None))
}

/// Advises to add a node or a store in place of `failed`. `demands` continues its description.
fn replace(report: &ClusterReport, failed: &StoreStatus, demands: &str) -> Advice {
    let place = zone(failed).map(|zone| format!(" in zone {zone}")).unwrap_or_default();
    let what = format!("a {}{place}{demands}", unit(report));
    start(report, &what).with_labels(&zones::new_labels(report, Some(failed)))
}

fn start(report: &ClusterReport, what: &str) -> Advice {
    let processes = &report.status.transports;
    let transport = if processes.iter().any(|it| it.tls_mode != "off") {
        advice::Transport::Tls
    } else if processes.iter().any(|it| !it.exposed.is_empty()) {
        advice::Transport::Insecure
    } else {
        advice::Transport::Loopback
    };
    let running = report.status.members.iter().filter(|member| member.healthy);
    let (leaving, staying): (Vec<&MemberStatus>, Vec<_>) = running.partition(|member| {
        report.node_of(&member.name).is_some_and(|it| report.node_state(it) == store_state::LEAVING)
    });
    let members = if staying.is_empty() { leaving } else { staying };
    let seeds: Vec<&str> =
        members.iter().map(|member| member.address.as_str()).take(MAX_SEEDS).collect();
    match report.nodes() {
        [] => advice::add_stores(what, &seeds, transport),
        _ => advice::add_nodes(what, &seeds, transport),
    }
}

fn for_failed_store(report: &ClusterReport, entry: &StoreStatus) -> Vec<Advice> {
    let (id, store) = (store_id(entry), entry.store.clone().unwrap_or_default());
    let (node, name) = (report.node_of(&id.to_string()), report.name_of(&id.to_string()));
    let outlook = report.outlook(id).copied().unwrap_or_default();
    let is_replaced = store.address.is_empty() && entry.state == store_state::DOWN;
    let is_leaving = entry.state == store_state::LEAVING;
    let unit = unit(report);

    let mut steps = Vec::new();
    if is_replaced && report.lost_majorities() == 0 {
        steps.push(advice::wait_for(format_args!("the other {unit}s to take over from {name}")));
    } else if is_leaving && matches!(outlook.removal(), Removal::Accepted | Removal::Running) {
        steps.push(advice::wait_for(format_args!("the removal of {name}")));
    } else if !is_replaced && outlook.removal() != Removal::Running {
        let address = node.map_or(&store.address, |node| &node.address);
        steps.push(match store.address.is_empty() {
            true => advice::restart(&name, "a free address"),
            false => advice::restart(&name, address),
        });
    }
    let remove = || match node {
        Some(_) => advice::remove_dead_node(&report.names().argument(id)),
        None => advice::remove_dead_store(&report.names().argument(id)),
    };
    let if_lost = match outlook.removal() {
        Removal::Accepted if is_replaced || is_leaving => None,
        Removal::Accepted => Some(remove()),
        Removal::NeedsStore => Some(replace(report, entry, "")),
        Removal::NeedsEligibleStore => {
            Some(replace(report, entry, " that has space and matches the placement rules"))
        }
        Removal::Blocked | Removal::Running => None,
    };
    let Some(if_lost) = if_lost else { return steps };
    steps.push(if_lost.when(advice::if_lost(&name)));
    if is_replaced || is_leaving {
        return steps;
    }
    if outlook.removal() != Removal::Accepted {
        steps.push(
            remove().when(format!("{} and the new {unit} has joined", advice::if_lost(&name))),
        );
    } else if outlook.replicas > 0 {
        let start = match outlook.repair_in_ms {
            0 => "now".to_owned(),
            millis => {
                format!("in {}", format_duration(Duration::from_secs(millis.div_ceil(1_000))))
            }
        };
        let repair = format!("the automatic repair of {name}'s replicas, which begins {start}");
        steps.push(advice::wait_for(repair).when("otherwise"));
    }
    steps
}

/// Returns the advice for the processes at the `ends` of broken links.
fn for_broken_links(
    report: &ClusterReport,
    ends: &[String],
    linked: BTreeSet<Subject>,
) -> Option<Advice> {
    let stores = report.status.stores.iter().filter_map(|entry| entry.store.as_ref());
    let stores = stores.map(|store| (StoreId(store.id).to_string(), &store.address));
    let members = report.status.members.iter().map(|it| (it.name.clone(), &it.address));
    let (local, other): (Vec<_>, Vec<_>) = stores
        .chain(members)
        .filter(|it| ends.contains(&report.name_of(&it.0)))
        .partition(|it| is_on_loopback(it.1));
    match local.first().filter(|_| !other.is_empty()) {
        Some((process, _)) => Some(
            advice::leave_loopback(&report.name_of(process)).about(report.names().subject(process)),
        ),
        None => (!ends.is_empty()).then(|| advice::check_network(ends).about(linked)),
    }
}

/// Returns the advice for a placement member that is a process of its own and does not respond.
fn for_member(report: &ClusterReport, member: &MemberStatus) -> Option<Advice> {
    let is_linked = |name| report.broken_links().iter().any(|it| it.from == name || it.to == name);
    if member.healthy || report.node_of(&member.name).is_some() || is_linked(member.name.as_str()) {
        return None;
    }
    let mut others = report.status.members.iter().filter(|it| it.id != member.id);
    match others.find(|it| it.address == member.address) {
        // A node's member is replaced without a request.
        Some(new) if report.node_of(&new.name).is_some() => None,
        Some(new) if new.learner && !member.learner => {
            Some(advice::replace_member(member.id, new.id))
        }
        Some(_) | None => {
            let subject = Subject::Member(NodeId(member.id));
            Some(advice::restart(&report.names().name(subject), &member.address).about([subject]))
        }
    }
}
