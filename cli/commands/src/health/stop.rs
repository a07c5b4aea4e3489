//! Decides whether a node, a store or a placement member can stop without an outage.
//!
//! A process may stop if every Raft group in which it votes keeps a majority of live, caught-up
//! voters without it, all connected to each other. The check takes no lock, so check and stop only
//! one process at a time. A node is one process, so naming its store or its member checks both.

use std::fmt;
use std::time::{Duration, Instant};

use quorate_client::PlacementClient;
use quorate_placement::core::cluster::nodes::Seat;
use quorate_placement::core::health::holes::KEYS_WITHOUT_REGION;
use quorate_placement::core::health::links;
use quorate_proto::phrase::Subject;
use quorate_proto::wire::placement::{MemberStatus, NeededStore, StoreStatus};
use quorate_proto::{NodeId, RegionId, StoreId};

use super::report::{ClusterReport, upgrade_advice};
use crate::exit::CliResult;
use crate::health;
use crate::names::Intent;

/// Interval for polling placement.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// A store that has not reported for this long counts as silent; the check does not wait for it.
const MAX_SILENCE_MS: u64 = 5_000;

/// The time that the other stores get to report, even with a shorter timeout: two intervals.
pub(crate) const MIN_REPORT_WAIT: Duration = Duration::from_secs(2);

/// Whether a process is safe to stop, with the reason.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum StopSafety {
    /// Every group keeps its majority.
    Safe(String),
    /// The process is the only voter of a group, so waiting does not help. All other groups keep
    /// their majority.
    OnlyVoter(String),
    /// A group would lose its majority, or that cannot be ruled out.
    Unsafe(String),
}

impl fmt::Display for StopSafety {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (Self::Safe(reason) | Self::OnlyVoter(reason) | Self::Unsafe(reason)) = self;
        f.write_str(reason)
    }
}

/// Decides whether the named process may stop. Stopping a store is reported as safe only after
/// every other live store has sent a new heartbeat, so that a store that has just hung does not
/// count as live.
///
/// # Errors
/// No process has that name, or placement does not respond.
pub(crate) async fn check_stop(placement: &PlacementClient, name: &str) -> CliResult<StopSafety> {
    let started_at = Instant::now();
    let deadline = placement.deadline().max(started_at + MIN_REPORT_WAIT);
    loop {
        let is_last_poll = Instant::now() >= deadline;
        let waited_ms = started_at.elapsed().as_millis() as u64;
        let report = ClusterReport::fetch(placement).await?;
        // The process would probably come back on this release, and could not serve.
        if let Some(advice) = upgrade_advice(&report.status) {
            return Ok(StopSafety::Unsafe(advice.to_string()));
        }
        let store = match report.names().process(name, Intent::Operate)? {
            Subject::Store(store) => store,
            Subject::Member(id) => {
                let member = report.status.members.iter().find(|it| it.id == id.0);
                return Ok(member_safety(&report, member.expect("names come from the report")));
            }
        };
        let lacks_new_heartbeat = |entry: &StoreStatus| {
            health::is_serving(entry)
                && health::store_id(entry) != store
                && (waited_ms..MAX_SILENCE_MS).contains(&entry.silent_ms)
        };
        let safety = process_safety(&report, store);
        if matches!(safety, StopSafety::Unsafe(_)) {
            return Ok(safety);
        }
        let Some(late) = report.status.stores.iter().find(|it| lacks_new_heartbeat(it)) else {
            return Ok(safety);
        };
        if is_last_poll {
            let late = report.name_of(&health::store_id(late).to_string());
            return Ok(StopSafety::Unsafe(format!("{late} has not reported within the timeout")));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Decides for a store together with the placement member that runs in its process, if any.
pub(super) fn process_safety(report: &ClusterReport, store: StoreId) -> StopSafety {
    use StopSafety::{OnlyVoter, Safe, Unsafe};
    let node = report.nodes().iter().find(|node| node.store_id == store.0);
    let Some(member) = node.and_then(|node| report.node_member(node)) else {
        return store_safety(report, store);
    };
    if !member.learner && report.count_seats(Seat::Changing) > 0 {
        return Unsafe("placement is changing its voters".to_owned());
    }
    match (store_safety(report, store), member_safety(report, member)) {
        (Unsafe(reason), _) | (_, Unsafe(reason)) => Unsafe(reason),
        (OnlyVoter(reason), _) | (_, OnlyVoter(reason)) => OnlyVoter(reason),
        (Safe(store), Safe(member)) => Safe(format!("{store}; {member}")),
    }
}

fn member_safety(report: &ClusterReport, member: &MemberStatus) -> StopSafety {
    let name_of = |it: &MemberStatus| report.names().name(Subject::Member(NodeId(it.id)));
    let name = name_of(member);
    if member.learner {
        return StopSafety::Safe(format!("{name} does not vote"));
    }
    let voters = report.status.members.iter().filter(|it| !it.learner);
    let count = voters.clone().count();
    if count == 1 {
        return StopSafety::OnlyVoter(format!("{name} is the only voter of placement"));
    }
    let remaining = health::connected_members(report, Some(member.id));
    let mut causes = String::new();
    for other in voters.filter(|other| other.id != member.id) {
        if !other.healthy {
            let state =
                if report.node_of(&other.name).is_some() { "silent" } else { "unreachable" };
            causes += &format!("; {} is {state}", name_of(other));
        } else if health::is_lagging(report, other) {
            causes += &format!("; {} {}", name_of(other), super::LAGGING);
        }
    }
    if let Some(broken) = links::condition(report.broken_links()) {
        causes += &format!("; {}", super::describe(report, &broken));
    }
    for store in report.status.stores.iter().map(|entry| health::store_id(entry).to_string()) {
        let members = report.status.members.iter().filter(|it| it.healthy);
        let reached = members.filter(|it| !report.is_link_broken(&store, &it.name));
        if remaining > count / 2 && reached.map(|it| it.id).eq([member.id]) {
            let store = report.name_of(&store);
            return StopSafety::Unsafe(format!("{store} reaches only {name}{causes}"));
        }
    }
    let reason = format!(
        "without {name}, placement has {remaining} of {count} voters live, caught up and connected"
    );
    match remaining > count / 2 {
        true => StopSafety::Safe(reason),
        false => StopSafety::Unsafe(format!("{reason}, which is not a majority{causes}")),
    }
}

fn store_safety(report: &ClusterReport, store: StoreId) -> StopSafety {
    let (health, name) = (health::evaluate(report), report.names().name(store));
    let causes: String = health.problems.iter().map(|problem| format!("; {problem}")).collect();
    let is_known = report.status.bootstrapped
        && report.status.conditions.iter().all(|it| it.kind != KEYS_WITHOUT_REGION);
    if !is_known {
        return StopSafety::Unsafe(format!("some regions may need {name}{causes}"));
    }
    match report.resilience.needed_stores.iter().find(|it| it.store_id == store.0) {
        None => StopSafety::Safe(format!(
            "without {name}, each of its regions keeps a majority of live, caught-up voters"
        )),
        Some(NeededStore { region_id, voters: 1, .. }) => {
            StopSafety::OnlyVoter(format!("{name} has the only voter of {}", RegionId(*region_id)))
        }
        Some(NeededStore { region_id, voters, remaining_voters, .. }) => {
            StopSafety::Unsafe(format!(
                "without {name}, {} has {remaining_voters} of {voters} voters live, caught up and \
                 connected, which is not a majority{causes}",
                RegionId(*region_id)
            ))
        }
    }
}

#[cfg(test)]
mod tests {
    use quorate_proto::wire::metapb::Store;
    use quorate_proto::wire::placement::{ResilienceResponse, StatusResponse};

    use super::*;

    fn safety(members: &[(bool, bool)], lagging: &[u64]) -> StopSafety {
        safety_with_links(members, lagging, &[])
    }

    fn safety_with_links(
        members: &[(bool, bool)],
        lagging: &[u64],
        broken: &[(&str, &str)],
    ) -> StopSafety {
        let member = |(id, &(healthy, learner)): (u64, &(bool, bool))| MemberStatus {
            id,
            name: format!("p{id}"),
            healthy,
            learner,
            ..MemberStatus::default()
        };
        let members = (1..).zip(members).map(member).collect();
        let store = Some(Store { id: 1, ..Store::default() });
        let stores = vec![StoreStatus { store, ..StoreStatus::default() }];
        let broken_links = broken.iter().map(|(from, to)| links::one_way(from, to)).collect();
        let resilience = ResilienceResponse {
            lagging_member_ids: lagging.to_vec(),
            broken_links,
            ..Default::default()
        };
        let report = ClusterReport::new(
            StatusResponse { members, stores, ..Default::default() },
            resilience,
        );
        member_safety(&report, &report.status.members[0])
    }

    #[test]
    fn a_member_may_not_stop_if_it_bridges_a_broken_link() {
        let refusal =
            |broken: &[(&str, &str)]| match safety_with_links(&[(true, false); 3], &[], broken) {
                StopSafety::Unsafe(reason) | StopSafety::OnlyVoter(reason) => reason,
                StopSafety::Safe(_) => String::new(),
            };
        assert!(refusal(&[("p3", "p2")]).ends_with("; network link p3 → p2 is broken"));
        assert!(refusal(&[("s1", "p2"), ("s1", "p3")]).starts_with("s1 reaches only p1"));
        assert_eq!(refusal(&[("p1", "p2"), ("s1", "p2")]), "");
    }

    #[test]
    fn a_member_may_stop_if_a_majority_of_caught_up_voters_remains() {
        let (up, stopped, learner) = ((true, false), (false, false), (true, true));
        assert!(matches!(safety(&[up, up, up], &[]), StopSafety::Safe(_)));
        assert!(matches!(safety(&[stopped, up, up], &[]), StopSafety::Safe(_)));
        assert!(matches!(safety(&[up, up, up, up, stopped], &[]), StopSafety::Safe(_)));
        assert!(matches!(safety(&[learner, up], &[]), StopSafety::Safe(_)));
        assert!(matches!(safety(&[up, learner], &[]), StopSafety::OnlyVoter(_)));
        assert!(matches!(safety(&[up, up, stopped, learner], &[]), StopSafety::Unsafe(_)));
        let reason = "without p1, placement has 1 of 3 voters live, caught up and connected, \
                      which is not a majority; p3 is behind, or has just stopped";
        assert_eq!(safety(&[up, up, up], &[3]), StopSafety::Unsafe(reason.to_owned()));
    }
}
