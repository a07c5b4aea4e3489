//! Evaluates cluster health: the one-line summary and its exit code.
//!
//! [`report`] fetches the data, and `stop` decides from it whether a process may stop.

pub(crate) mod names;
mod remedies;
pub mod report;
pub mod roll_call;
pub mod settling;
pub(crate) mod sizes;
pub(crate) mod stop;
mod survival;
pub(crate) mod zones;

use std::fmt;

use quorate_advice::Advice;
use quorate_placement::core::health::clocks::{CLOCK_WRONG, TIME_AHEAD};
use quorate_placement::core::health::conditions::RULE_UNSATISFIABLE;
use quorate_placement::core::health::holes::KEYS_WITHOUT_REGION;
use quorate_placement::core::health::links::{self, LINKS_BROKEN, largest_connected};
use quorate_placement::core::health::slow_stores::{STORE_FAILING, STORE_SLOW};
use quorate_placement::core::leader::SILENT;
use quorate_placement::core::leader::availability::{STORE_SILENT, quorum_advice};
use quorate_placement::core::leader::drains::STORE_DRAINED;
use quorate_proto::wire::metapb;
use quorate_proto::wire::placement::{Condition, MemberStatus, SaturatedStore, StoreStatus};
use quorate_proto::{StoreId, store_state};

use self::report::ClusterReport;
use crate::exit::Code;
use crate::output;

/// Describes a lagging placement member. For a moment, one that was killed looks the same.
const LAGGING: &str = "is behind, or has just stopped";

/// Overall health of the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Level {
    /// No problem is known.
    Healthy,
    /// All regions are available, but there is a problem, such as a failed store or a full disk.
    Degraded,
    /// Not all stores have reported to the new placement leader yet. No key is known to be
    /// unavailable, but health cannot be confirmed either. Retry in a second.
    Unknown,
    /// Some keys are not served.
    Unavailable,
}

impl Level {
    /// Returns the exit code for this level.
    pub(crate) fn code(self) -> Code {
        match self {
            Self::Healthy => Code::Done,
            Self::Degraded | Self::Unknown => Code::Degraded,
            Self::Unavailable => Code::Unavailable,
        }
    }
}

impl fmt::Display for Level {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Healthy => "HEALTHY",
            Self::Degraded => "DEGRADED",
            Self::Unknown => "UNKNOWN",
            Self::Unavailable => "UNAVAILABLE",
        })
    }
}

/// The health level and the statistics that it is based on. Displayed as one line.
#[derive(Clone, Debug, PartialEq)]
pub struct Health {
    /// Overall health.
    pub(crate) level: Level,
    /// Descriptions of the problems, most severe first.
    pub(crate) problems: Vec<String>,
    /// The names of the drained nodes and stores, and how many regions each still leads.
    pub(crate) drained: Vec<(String, u32)>,
    /// Descriptions of the saturated stores. They slow their heaviest clients, which is no fault.
    pub(crate) saturated: Vec<String>,
    /// Number of stores that can fail while every region keeps a majority of live, caught-up
    /// voters.
    pub(crate) tolerated_store_failures: u64,
    /// Number of placement members that can fail while placement keeps its quorum.
    pub(crate) tolerated_member_failures: u64,
    /// Number of nodes that can fail, each with its store and its member. `None` without nodes.
    pub(crate) tolerated_node_failures: Option<u64>,
    /// Whether any one zone can fail. `None` without zones.
    pub(crate) survives_zone_loss: Option<bool>,
    /// Why it cannot, or what else is wrong with the zones.
    pub(crate) zone_warnings: Vec<String>,
    /// The placement rules that do not cover the keys that they name, which is no fault.
    pub(crate) rule_warnings: Vec<String>,
    /// The steps that would end the problems, or else let a cluster of nodes survive more failures.
    pub(crate) advice: Vec<Advice>,
    /// Number of `problems` that may last indefinitely and put no data at risk: unsatisfiable
    /// placement rules and slow stores.
    tolerable_problems: usize,
    /// Number of regions, including the sentinel region (the empty last region).
    pub(crate) regions: u64,
    /// Number of regions with fewer live replicas than their target.
    pub(crate) under_replicated: u64,
    /// Operators in flight.
    pub(crate) running_operators: u32,
    /// Share of the fullest store's disk that is used, in percent.
    pub(crate) fullest_percent: Option<u64>,
    /// Operations per second, summed over all stores.
    pub(crate) operations_per_second: u64,
}

impl Health {
    /// Returns whether no problem remains that waiting could fix. An unsatisfiable rule or a slow
    /// disk needs manual action.
    pub(crate) fn is_settled(&self) -> bool {
        self.problems.len() == self.tolerable_problems
    }
}

impl fmt::Display for Health {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.level)?;
        for problem in self.problems.iter().chain(&self.saturated) {
            write!(f, " · {problem}")?;
        }
        for (name, leaders) in &self.drained {
            write!(f, " · {name} is drained")?;
            if *leaders > 0 {
                write!(f, " but still leads {}", output::plural(*leaders, "region"))?;
            }
        }
        let unit = if self.tolerated_node_failures.is_some() { "node" } else { "store" };
        match self.tolerated_node_failures.unwrap_or(self.tolerated_store_failures) {
            0 => write!(f, " · survives no {unit} failure")?,
            1 => write!(f, " · survives 1 {unit} failure")?,
            n => write!(f, " · survives {n} {unit} failures")?,
        }
        if let Some(survives) = self.survives_zone_loss {
            let verb = if survives { "survives" } else { "does not survive" };
            write!(f, " · {verb} the loss of a zone")?;
        }
        write!(
            f,
            " · {} · {} under-replicated · {} moving",
            output::plural(self.regions, "region"),
            self.under_replicated,
            self.running_operators
        )?;
        if let Some(percent) = self.fullest_percent {
            write!(f, " · fullest store {percent} %")?;
        }
        write!(f, " · {} op/s", output::count(self.operations_per_second as f64))
    }
}

/// Evaluates the cluster's health from placement's report.
pub fn evaluate(report: &ClusterReport) -> Health {
    let status = &report.status;
    let mut severe = Vec::new();
    let mut unknown = Vec::new();
    let mut minor = Vec::new();
    if !status.bootstrapped {
        severe.push(match status.missing_stores {
            0 => "not bootstrapped yet".to_owned(),
            1 => "waiting for 1 more store".to_owned(),
            n => format!("waiting for {n} more stores"),
        });
    }
    if status.leaderless > 0 {
        severe.push(format!("{} without a leader", output::plural(status.leaderless, "region")));
    }
    let lost = report.lost_majorities();
    for (count, is_running) in [(lost, false), (status.without_quorum - lost, true)] {
        if count > 0 {
            let regions = output::plural(count, "region");
            severe.push(format!("{regions} without a majority: {}", quorum_advice(is_running)));
        }
    }
    if status.stopped > 0 {
        let regions = output::plural(status.stopped, "region");
        severe.push(format!("{regions} blocked by a stalled merge"));
    }
    if status.reported_stores < status.reporting_stores {
        let (reported, total) = (status.reported_stores, status.reporting_stores);
        unknown.push(format!("only {reported} of {total} stores have reported to the new leader"));
    }
    if report.resilience.full_regions > 0 {
        let regions = output::plural(report.resilience.full_regions, "region");
        minor.push(format!(
            "writes that add data are refused in {regions}: too few disks have space"
        ));
    }
    minor.extend(report.failed_zones().iter().map(|zone| format!("zone {zone} is down")));
    minor.extend(status.stores.iter().filter_map(|store| store_problem(report, store)));
    let mut tolerable = Vec::new();
    let mut drained = Vec::new();
    for (at, condition) in status.conditions.iter().enumerate() {
        // A node's store and its member both report the faults of their machine.
        let is_repeated = |earlier: &Condition| {
            (earlier.kind == condition.kind && earlier.process != condition.process)
                && report.name_of(&earlier.process) == report.name_of(&condition.process)
        };
        if status.conditions[..at].iter().any(is_repeated) {
            continue;
        }
        let problems = match condition.kind.as_str() {
            KEYS_WITHOUT_REGION => &mut severe,
            STORE_DRAINED => {
                let mut serving = status.stores.iter().filter(|it| is_serving(it));
                let store = serving.find(|it| store_id(it).to_string() == condition.process);
                let leaders = store.and_then(|it| it.last.as_ref()).map_or(0, |it| it.leader_count);
                drained.push((report.name_of(&condition.process), leaders));
                continue;
            }
            RULE_UNSATISFIABLE | STORE_SLOW | STORE_FAILING | CLOCK_WRONG | TIME_AHEAD => {
                &mut tolerable
            }
            // Already reported through the store's state.
            STORE_SILENT if is_shown_as_silent(report, &condition.process) => continue,
            _ => &mut minor,
        };
        problems.push(describe(report, condition));
    }
    if status.under_replicated > 0 && minor.is_empty() && !survival::is_small(report) {
        minor.push("replicas are missing".to_owned());
    }
    let leader = status.members.iter().find(|it| it.leader).map_or("", |it| &it.name);
    // A broken link is already listed as a condition.
    for member in status.members.iter().filter(|it| !report.is_link_broken(leader, &it.name)) {
        minor.extend(member_problem(report, member));
    }
    let tolerable_problems = tolerable.len();
    minor.extend(tolerable);
    let level = match (severe.is_empty(), unknown.is_empty(), minor.is_empty()) {
        (false, _, _) => Level::Unavailable,
        (true, false, _) => Level::Unknown,
        (true, true, false) => Level::Degraded,
        (true, true, true) => Level::Healthy,
    };
    severe.extend(unknown);
    severe.extend(minor);
    let voters = status.members.iter().filter(|member| !member.learner);
    let connected = connected_members(report, None);
    let stores = report.resilience.tolerated_store_failures.into();
    let members = connected.saturating_sub(voters.count() / 2 + 1) as u64;
    let nodes = survival::node_failures(report, stores, members);
    let mut advice = remedies::remedies(report);
    if advice.is_empty() {
        advice = zones::remedies(report);
        advice.extend(nodes.into_iter().flat_map(|survived| survival::growth(report, survived)));
    }
    // This comes first, because another step may be to restart a process.
    if let Some(raise) = report::upgrade_advice(status) {
        advice.insert(0, raise);
    }
    if report.resilience.unexplained_learners > 0 {
        advice.push(quorate_advice::prune_learners(report.resilience.unexplained_learners));
    }
    advice.extend(report.rule_advice());
    let saturated = report.resilience.saturated.iter();
    Health {
        level,
        problems: severe,
        drained,
        saturated: saturated.filter_map(|store| saturation(report, store)).collect(),
        tolerated_store_failures: stores,
        tolerated_member_failures: members,
        tolerated_node_failures: nodes,
        survives_zone_loss: zones::survives(report),
        zone_warnings: zones::warnings(report),
        rule_warnings: report.rule_warnings().iter().map(|it| it.text.clone()).collect(),
        advice,
        tolerable_problems,
        regions: status.regions,
        under_replicated: status.under_replicated,
        running_operators: status.operators,
        fullest_percent: status.stores.iter().filter_map(used_percent).max(),
        operations_per_second: status.operations_per_second,
    }
}

/// Describes the write queue of a saturated store.
fn saturation(report: &ClusterReport, store: &SaturatedStore) -> Option<String> {
    let queue = store.queue.as_ref()?;
    Some(format!(
        "{} is saturated ({} queued for up to {} ms, {} % from {})",
        report.name_of(&StoreId(store.store_id).to_string()),
        output::plural(queue.waiting_writes, "write"),
        queue.wait_ms,
        queue.client_percent,
        queue.client
    ))
}

/// Describes a condition, with nodes under their names.
fn describe(report: &ClusterReport, condition: &Condition) -> String {
    let name = report.name_of(&condition.process);
    match condition.kind.as_str() {
        LINKS_BROKEN if !report.nodes().is_empty() => {
            let ends = report
                .broken_links()
                .iter()
                .map(|it| [&it.from, &it.to].map(|it| report.name_of(it)));
            let named: Vec<_> = ends.map(|[from, to]| links::one_way(&from, &to)).collect();
            format!(
                "{name} {}",
                links::condition(&named).map_or(condition.text.clone(), |it| it.text)
            )
        }
        STORE_SILENT if name != condition.process => format!("{name} is {}", condition.text),
        _ => format!("{name} {}", report.names().annotate(&condition.text)),
    }
}

/// Describes what is wrong with a placement member, unless its whole node has failed.
fn member_problem(report: &ClusterReport, member: &MemberStatus) -> Option<String> {
    let (name, failed) = match report.node_of(&member.name) {
        Some(node) if report.node_store(node).is_some_and(|it| report.has_failed(it)) => {
            return None;
        }
        Some(node) => (format!("placement on {}", report.node_name(node)), "silent"),
        None => (report.name_of(&member.name), "unreachable"),
    };
    match member.healthy {
        false => Some(format!("{name} is {failed}")),
        true => {
            (!member.learner && is_lagging(report, member)).then(|| format!("{name} {LAGGING}"))
        }
    }
}

/// Describes what is wrong with a store according to its state, if anything.
fn store_problem(report: &ClusterReport, entry: &StoreStatus) -> Option<String> {
    let (id, silent) = (store_id(entry), entry.silent_ms / 1000);
    if entry.store.as_ref().is_some_and(|store| store.state() == metapb::StoreState::Offline) {
        // Another store has registered this store's address, which `status.conditions` reports.
        return None;
    }
    if report.is_link_broken(&id.to_string(), "placement") {
        return None;
    }
    let name = report.names().name(id);
    match (entry.state.as_str(), report.node_of(&id.to_string())) {
        (store_state::UP | store_state::LEAVING | store_state::LEFT, _) => None,
        (_, Some(node)) => Some(format!("{name} is {} ({silent} s)", report.node_condition(node))),
        (SILENT, None) => Some(format!("{name} silent ({silent} s)")),
        (state, None) => Some(format!("{name} {} (silent {silent} s)", state.to_lowercase())),
    }
}

fn is_shown_as_silent(report: &ClusterReport, name: &str) -> bool {
    report.status.stores.iter().any(|it| it.state == SILENT && store_id(it).to_string() == name)
}

/// Returns the id of a listed store.
pub(crate) fn store_id(entry: &StoreStatus) -> StoreId {
    StoreId(entry.store.as_ref().map_or(0, |store| store.id))
}

/// Returns whether the store is serving requests.
pub(crate) fn is_serving(store: &StoreStatus) -> bool {
    matches!(store.state.as_str(), store_state::UP | store_state::LEAVING)
}

/// Returns whether a placement member is far behind its leader.
pub(crate) fn is_lagging(report: &ClusterReport, member: &MemberStatus) -> bool {
    report.resilience.lagging_member_ids.contains(&member.id)
}

/// Counts the voters of placement that are live, caught up and connected to each other, without the
/// member `stopped`.
pub(crate) fn connected_members(report: &ClusterReport, stopped: Option<u64>) -> usize {
    let voters = report.status.members.iter().filter(|it| {
        !it.learner && it.healthy && !is_lagging(report, it) && Some(it.id) != stopped
    });
    let names: Vec<&str> = voters.map(|member| member.name.as_str()).collect();
    largest_connected(&names, &|one, other| report.is_link_broken(one, other))
}

/// Returns the store's disk usage in percent.
pub(crate) fn used_percent(store: &StoreStatus) -> Option<u64> {
    let report = store.last.as_ref().filter(|report| report.capacity_bytes > 0)?;
    let used = report.capacity_bytes.saturating_sub(report.available_bytes);
    Some(used.saturating_mul(100) / report.capacity_bytes)
}

#[cfg(test)]
mod tests {
    use quorate_proto::version::FLOOR_VERSION;
    use quorate_proto::wire::metapb::Store;
    use quorate_proto::wire::placement::{ResilienceResponse, StatusResponse, StoreReport};

    use super::*;

    fn evaluate(status: &StatusResponse) -> Health {
        super::evaluate(&ClusterReport::new(status.clone(), ResilienceResponse::default()))
    }

    fn store(id: u64, state: &str) -> StoreStatus {
        StoreStatus {
            store: Some(Store { id, ..Store::default() }),
            state: state.to_owned(),
            last: Some(StoreReport {
                capacity_bytes: 100,
                available_bytes: 50 + id,
                ..StoreReport::default()
            }),
            silent_ms: if state == "Up" { 500 } else { 12_000 },
            ..StoreStatus::default()
        }
    }

    fn status() -> StatusResponse {
        StatusResponse {
            bootstrapped: true,
            members: vec![MemberStatus {
                name: "placement-1".to_owned(),
                healthy: true,
                leader: true,
                ..MemberStatus::default()
            }],
            stores: vec![store(1, "Up"), store(2, "Up"), store(3, "Up")],
            regions: 24,
            replicas: 3,
            operations_per_second: 8_100,
            ..StatusResponse::default()
        }
    }

    #[test]
    fn healthy_cluster_has_no_findings() {
        let measured = ResilienceResponse { tolerated_store_failures: 1, ..Default::default() };
        let health = super::evaluate(&ClusterReport::new(status(), measured));
        assert_eq!(health.level, Level::Healthy);
        assert_eq!(
            health.to_string(),
            "HEALTHY · survives 1 store failure · 24 regions · 0 under-replicated · 0 moving · \
             fullest store 49 % · 8.1k op/s"
        );
    }

    #[test]
    fn a_down_store_degrades_health_and_fault_tolerance() {
        let mut status = status();
        status.stores[1] = store(2, "Down");
        status.under_replicated = 24;
        let health = evaluate(&status);
        assert_eq!(health.level, Level::Degraded);
        let line = health.to_string();
        assert!(line.starts_with("DEGRADED · s2 down (silent 12 s) · survives no store failure"));
        assert!(line.contains("24 under-replicated"), "{line}");
    }

    #[test]
    fn a_silent_store_is_reported_once() {
        let mut status = status();
        status.stores[1].silent_ms = 3_000;
        let kind = STORE_SILENT.to_owned();
        status.conditions.push(Condition { kind, process: "s2".into(), ..Condition::default() });
        let health = evaluate(&status);
        assert_eq!((health.level, health.tolerated_store_failures), (Level::Degraded, 0));
        assert_eq!(health.problems, ["s2 silent (3 s)"]);
    }

    #[test]
    fn a_version_below_the_floor_is_raised_before_any_restart() {
        let first_command = |cluster_version| {
            let mut status = StatusResponse { cluster_version, ..status() };
            status.stores[1] = store(2, "Down");
            evaluate(&status).advice.remove(0).command
        };
        let raise = Some(format!("quorate settings set cluster_version={FLOOR_VERSION}"));
        assert_eq!(first_command(FLOOR_VERSION - 1), raise);
        assert_ne!(first_command(FLOOR_VERSION), raise);
        assert_ne!(first_command(0), raise);
    }

    #[test]
    fn an_unsatisfiable_rule_degrades_health_but_the_cluster_counts_as_settled() {
        let mut status = status();
        let kind = RULE_UNSATISFIABLE.to_owned();
        status.conditions.push(Condition { kind, ..Condition::default() });
        let measured = ResilienceResponse { tolerated_store_failures: 2, ..Default::default() };
        let health = super::evaluate(&ClusterReport::new(status, measured));
        assert_eq!((health.level, health.tolerated_store_failures), (Level::Degraded, 2));
        assert!(health.is_settled());
    }

    #[test]
    fn the_leaders_that_remain_on_a_drained_store_are_shown() {
        let mut status = status();
        let (kind, process) = (STORE_DRAINED.to_owned(), "s2".to_owned());
        status.conditions.push(Condition { kind, process, ..Condition::default() });
        assert!(evaluate(&status).to_string().starts_with("HEALTHY · s2 is drained ·"));
        status.stores[1].last.as_mut().unwrap().leader_count = 3;
        assert!(evaluate(&status).to_string().contains("s2 is drained but still leads 3 regions"));
    }

    #[test]
    fn a_slow_store_degrades_but_does_not_block_a_restart() {
        let mut status = status();
        let (process, text) = ("s2".to_owned(), "has a slow disk".to_owned());
        status.conditions.push(Condition { kind: STORE_SLOW.to_owned(), text, process });
        let health = evaluate(&status);
        assert!(health.to_string().starts_with("DEGRADED · s2 has a slow disk ·"), "{health}");
        assert!(health.is_settled());
    }

    #[test]
    fn recovery_is_not_recommended_while_a_majority_runs() {
        for (disconnected_regions, is_recommended) in [(1, true), (2, false)] {
            let status = StatusResponse { without_quorum: 2, ..status() };
            let measured = ResilienceResponse { disconnected_regions, ..Default::default() };
            let health = super::evaluate(&ClusterReport::new(status, measured));
            assert_eq!(health.level, Level::Unavailable);
            assert_eq!(health.to_string().contains("recover"), is_recommended, "{health}");
        }
    }

    #[test]
    fn a_region_without_a_leader_is_unavailable() {
        let mut status = status();
        status.leaderless = 2;
        status.members[0].healthy = false;
        let health = evaluate(&status);
        assert_eq!(health.level.code(), Code::Unavailable);
        assert_eq!(health.problems, ["2 regions without a leader", "placement-1 is unreachable"]);
    }

    #[test]
    fn a_region_blocked_by_a_stalled_merge_is_unavailable() {
        let mut status = status();
        status.stopped = 1;
        let health = evaluate(&status);
        assert_eq!(health.level, Level::Unavailable);
        assert_eq!(health.problems, ["1 region blocked by a stalled merge"]);
    }

    #[test]
    fn keys_without_a_region_are_unavailable() {
        let condition = |process: &str, kind: &str, text: &str| Condition {
            kind: kind.to_owned(),
            text: text.to_owned(),
            process: process.to_owned(),
        };
        let mut status = status();
        status.conditions.push(condition("s1", "disk-full", "has a full disk"));
        assert_eq!(evaluate(&status).level, Level::Degraded);
        status.conditions.push(condition("placement", KEYS_WITHOUT_REGION, "knows no region"));
        let health = evaluate(&status);
        assert_eq!(health.level, Level::Unavailable);
        assert_eq!(health.problems, ["placement knows no region", "s1 has a full disk"]);
    }

    #[test]
    fn health_is_unknown_until_all_stores_report_to_a_new_leader() {
        let mut status = status();
        (status.reported_stores, status.reporting_stores, status.unreported) = (1, 3, 20);
        let health = evaluate(&status);
        assert_eq!((health.level, health.level.code()), (Level::Unknown, Code::Degraded));
        let line = health.to_string();
        let reported = "UNKNOWN · only 1 of 3 stores have reported to the new leader · survives no";
        assert!(line.starts_with(reported), "{line}");
        // Known problems are listed too, and a more severe level takes precedence.
        status.stores[1] = store(2, "Suspect");
        assert_eq!(evaluate(&status).level, Level::Unknown);
        assert_eq!(evaluate(&status).problems.len(), 2);
        status.leaderless = 4;
        assert_eq!(evaluate(&status).level, Level::Unavailable);
        (status.reported_stores, status.leaderless, status.unreported) = (3, 0, 0);
        assert_eq!(evaluate(&status).level, Level::Degraded);
    }

    #[test]
    fn a_fresh_cluster_reports_what_it_waits_for() {
        let status = StatusResponse { missing_stores: 2, ..StatusResponse::default() };
        let health = evaluate(&status);
        assert_eq!(health.level, Level::Unavailable);
        assert!(health.to_string().contains("waiting for 2 more stores"));
    }
}
