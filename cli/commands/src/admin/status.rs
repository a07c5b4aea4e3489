//! `quorate status`: a health summary, followed by the nodes, placement members and stores.

use std::time::{Duration, Instant};

use quorate_advice::{Advice, reset_etcd};
use quorate_backup::clock::ClockLead;
use quorate_client::{Client, ClientOptions, PlacementClient};
use quorate_etcd::core::epoch;
use quorate_placement::core::health::clocks::TOLERANCE_MS;
use quorate_proto::phrase::Subject;
use quorate_proto::wire::placement::{CollectionStatus, MemberStatus, NodeStatus, ProcessBuild};
use quorate_proto::{StoreId, store_state};
use quorate_server::build_info;
use serde_json::{Value, json};

use super::recover::{connect, with_recovery_hint};
use super::store::stores;
use super::transport;
use crate::cluster::find::ConnectArgs;
use crate::exit::{CliFailure, CliResult, Code};
use crate::health::names::zone;
use crate::health::report::ClusterReport;
use crate::health::settling::{Settlement, SettlementWatcher};
use crate::health::{self, Health, Level, sizes};
use crate::output::{self, Format, Table};

/// Timeout for checking whether etcd's API awaits a reset.
const ETCD_TIMEOUT: Duration = Duration::from_millis(500);

/// Shows the cluster's health. Exit code: 0 healthy, 2 degraded or unknown, 3 unavailable.
#[derive(Clone, Debug, clap::Args)]
pub struct StatusArgs {
    /// First wait until placement has nothing left to repair or balance. After SECONDS (600 if
    /// omitted), print what remains and exit with 2
    #[arg(long, value_name = "SECONDS", num_args = 0..=1, default_missing_value = "600",
          value_parser = crate::duration::seconds::<u64>(0..=31_536_000))]
    wait_settled: Option<u64>,
    #[command(flatten)]
    output_args: output::OutputArgs,
    #[command(flatten)]
    connection: ConnectArgs,
}

/// Runs the command.
///
/// # Errors
/// Placement does not respond, or the cluster is not healthy or has not settled in time.
pub async fn status(args: &StatusArgs) -> CliResult {
    let mut placement = connect(&args.connection).await?;
    let mut unsettled = None;
    if let Some(seconds) = args.wait_settled {
        placement = placement.until(None);
        let watcher = SettlementWatcher::until(Instant::now() + Duration::from_secs(seconds));
        let verdict = with_recovery_hint(watcher.wait(&placement).await, &args.connection).await?;
        if let Settlement::Unsettled(why) = verdict {
            unsettled = Some(format!("placement has not settled within {seconds} s: {why}"));
        }
    }
    let (report, clock, quotas) = tokio::join!(
        ClusterReport::fetch(&placement),
        ClockLead::measure(&placement),
        placement.quotas()
    );
    let mut report = with_recovery_hint(report.map_err(Into::into), &args.connection).await?;
    report.quotas = quotas.unwrap_or_default();
    let mut health = health::evaluate(&report);
    // A cluster without a safe point has only raw keys, and a read would wake a region needlessly.
    let has_txns = report.status.collection.as_ref().is_some_and(|it| it.txn_safe_point_ms != 0);
    // The role `monitor` may not read data, and each status would be audited as a denial.
    let has_roles = report.status.transports.iter().any(|it| it.rules_revision > Some(0));
    if has_txns && !has_roles && matches!(health.level, Level::Healthy | Level::Degraded) {
        health.advice.extend(etcd_advice(placement).await);
    }
    output::emit(&render(&report, &health, clock, args.output_args.format()))?;
    match health.level {
        Level::Healthy => unsettled.map_or(Ok(()), |why| Err(CliFailure::new(Code::Degraded, why))),
        Level::Degraded | Level::Unknown | Level::Unavailable => {
            Err(CliFailure::new(health.level.code(), unsettled.unwrap_or_default()))
        }
    }
}

/// Returns advice if etcd's API awaits a reset. Ignores errors, because the status must not depend
/// on a store's response.
async fn etcd_advice(placement: PlacementClient) -> Option<Advice> {
    let client = Client::with_placement(placement, ClientOptions::default()).await.ok()?;
    let reason = tokio::time::timeout(ETCD_TIMEOUT, epoch::reset_reason(&client)).await.ok()?;
    reason.ok()?.as_deref().map(reset_etcd)
}

fn render(
    report: &ClusterReport,
    health: &Health,
    clock: Option<ClockLead>,
    format: Format,
) -> String {
    let lead = clock.and_then(|clock| clock.describe("this machine", TOLERANCE_MS));
    let lead = lead.map(|lead| format!("placement's clock is {lead}"));
    let status = &report.status;
    let (members, stores) = (members(&status.members), stores(&status.stores));
    let gc_line = status.collection.as_ref().and_then(safe_point_line);
    let mut transports = status.transports.clone();
    for transport in transports.iter_mut().filter(|_| format == Format::Table) {
        if let Some(subject) = report.names().subject(&transport.process) {
            transport.process = report.names().name(subject);
        }
    }
    let tls = transport::lines(&transports, crate::cert::now_ms());
    let program = format!("quorate {} ({})", build_info::VERSION, build_info::commit());
    let size_warnings = sizes::warnings(report);
    let encryption_warning = report.encryption_warning();
    match format {
        Format::Table => {
            let warnings = health.zone_warnings.iter().chain(&size_warnings);
            let warnings = warnings.chain(&health.rule_warnings).chain(&encryption_warning);
            let warnings = warnings.map(|it| format!("warning: {it}"));
            let lines = warnings.chain(health.advice.iter().map(ToString::to_string));
            let advice: String = lines.map(|line| output::fold_to_terminal(&line) + "\n").collect();
            let health = output::fold_to_terminal(&health.to_string());
            let gc_line = gc_line
                .map(|message| output::fold_to_terminal(&message) + "\n")
                .unwrap_or_default();
            let tls: String =
                tls.iter().map(|line| output::fold_to_terminal(line) + "\n").collect();
            let tables: Vec<String> = tables(report).iter().map(|it| it.render(format)).collect();
            let tables = tables.join("\n");
            let lead = lead.map(|it| output::fold_to_terminal(&it) + "\n").unwrap_or_default();
            let data = sizes::describe(report.data.bytes, report.data.keys);
            let data =
                output::fold_to_terminal(&format!("data: {data}, counted once for all replicas"));
            format!("{health}\n{advice}{lead}{tls}{data}\n{gc_line}\n{tables}\n{program}\n")
        }
        Format::Plain => {
            let gc_line =
                gc_line.map(|message| format!("collection\t{message}\n")).unwrap_or_default();
            let (members, stores) =
                (members.render_labelled("placement"), stores.render_labelled("store"));
            let tls: String = tls.iter().map(|line| format!("tls\t{line}\n")).collect();
            // Builds get separate lines, so that the fields of the other lines stay stable.
            let line = |it: &ProcessBuild| {
                format!("build\t{}\t{}\t{}\n", it.process, it.version, it.commit)
            };
            let builds: String = report.resilience.builds.iter().map(line).collect();
            let lead = lead.map(|it| format!("clock\t{it}\n")).unwrap_or_default();
            let nodes = nodes(report).render_labelled("node");
            let advice: String = health.advice.iter().map(|it| format!("advice\t{it}\n")).collect();
            let warnings: String = health
                .zone_warnings
                .iter()
                .chain(&size_warnings)
                .chain(&health.rule_warnings)
                .chain(&encryption_warning)
                .map(|it| format!("warning\t{}\n", output::cell_text(&json!(it))))
                .collect();
            let data = format!("data\t{}\t{}\n", report.data.bytes, report.data.keys);
            format!(
                "health\t{health}\n{tls}{gc_line}program\t{program}\n{members}{stores}{builds}\
                 {lead}{nodes}{advice}{warnings}{data}"
            )
        }
        Format::Json => format!("{}\n", to_json(report, health, clock)),
    }
}

/// Returns the status as JSON, for `-o json` and the console.
pub fn to_json(report: &ClusterReport, health: &Health, clock: Option<ClockLead>) -> Value {
    let status = &report.status;
    let builds = &report.resilience.builds;
    let links = report.broken_links().iter().map(|it| json!({ "from": it.from, "to": it.to }));
    let step = |it: &Advice| {
        json!({
            "condition": it.condition,
            "action": it.action,
            "command": it.command,
            "subjects": it.subjects.iter().map(Subject::to_string).collect::<Value>(),
        })
    };
    let mut document = json!({
        "cluster_id": status.cluster_id.to_string(),
        "cluster_version": status.cluster_version,
        "version": build_info::VERSION,
        "commit": build_info::commit(),
        "health": health.level.to_string(),
        "troubles": health.problems,
        "drained": Vec::from_iter(health.drained.iter().map(|(name, _)| name)),
        "saturated": health.saturated,
        "survives_store_failures": health.tolerated_store_failures,
        "survives_placement_failures": health.tolerated_member_failures,
        "survives_node_failures": health.tolerated_node_failures,
        "advice": health.advice.iter().map(ToString::to_string).collect::<Value>(),
        "steps": health.advice.iter().map(step).collect::<Value>(),
        "failed_zones": report.failed_zones(),
        "regions_refusing_writes": report.resilience.full_regions,
        "unexplained_learners": report.resilience.unexplained_learners,
        "nodes": nodes_json(report),
        "regions": status.regions,
        "tls": transport::statuses_to_json(&status.transports),
        "replicas": status.replicas,
        "under_replicated": status.under_replicated,
        "leaderless": status.leaderless,
        "without_quorum": status.without_quorum,
        "lost_majorities": report.lost_majorities(),
        "broken_links": links.collect::<Value>(),
        "stopped": status.stopped,
        "unreported": status.unreported,
        "reported_stores": status.reported_stores,
        "reporting_stores": status.reporting_stores,
        "moving": status.operators,
        "fullest_store_percent": health.fullest_percent,
        "operations_per_second": status.operations_per_second,
        "clock": clock,
        "collection": status.collection.as_ref().map(gc_json),
        "placement": with_builds(members(&status.members), builds).to_json(),
        "stores": with_builds(stores(&status.stores), builds).to_json(),
    });
    document["settled"] = json!(report.settling.reasons.is_empty());
    document["unsettled_reasons"] = json!(report.settling.reasons);
    document["survives_zone_loss"] = json!(health.survives_zone_loss);
    document["zone_warnings"] = json!(health.zone_warnings);
    document["data_bytes"] = json!(report.data.bytes);
    document["data_keys"] = json!(report.data.keys);
    document["unsplittable_regions"] = json!(report.data.unsplittable_count);
    document["size_warnings"] = json!(sizes::warnings(report));
    document["encryption_warning"] = json!(report.encryption_warning());
    document["rule_warnings"] = json!(health.rule_warnings);
    document
}

/// Adds version and commit to a table whose first column names processes. They are null if unknown.
fn with_builds(table: Table, builds: &[ProcessBuild]) -> Table {
    let cell = |process: &Value, field: fn(&ProcessBuild) -> &String| {
        let build = builds.iter().find(|build| *process == build.process);
        json!(build.map(field).filter(|text| !text.is_empty()))
    };
    table
        .with_column("version", |process| cell(process, |build| &build.version))
        .with_column("commit", |process| cell(process, |build| &build.commit))
}

/// Describes the GC safe point and anything that holds it back.
fn safe_point_line(collection: &CollectionStatus) -> Option<String> {
    let CollectionStatus { now_ms, gc_safe_point_ms, held_by, held_until_ms, .. } = collection;
    let minutes = |later: &u64, earlier: &u64| later.saturating_sub(*earlier).div_ceil(60_000);
    let until = match held_until_ms {
        0 => "until released".to_owned(),
        end => format!("for {} more min at most", minutes(end, now_ms)),
    };
    let why = if !held_by.is_empty() {
        // The service chooses its own name, so escape it.
        format!(", held back by {held_by:?} {until}")
    } else if collection.resolved_ms < *gc_safe_point_ms {
        ", once every region has resolved older locks".to_owned()
    } else {
        String::new()
    };
    let (point, age) = (output::utc_time(*gc_safe_point_ms), minutes(now_ms, gc_safe_point_ms));
    let message = format!("safe point {point}: versions older than {age} min are removed{why}");
    (*gc_safe_point_ms != 0).then_some(message)
}

fn gc_json(collection: &CollectionStatus) -> Value {
    let text = Some(collection.held_by.as_str()).filter(|name| !name.is_empty());
    let until_ms = Some(collection.held_until_ms).filter(|end| *end != 0);
    json!({
        "now_ms": collection.now_ms,
        "retention_ms": collection.retention_ms,
        "txn_safe_point_ms": collection.txn_safe_point_ms,
        "gc_safe_point_ms": collection.gc_safe_point_ms,
        "resolved_ms": collection.resolved_ms,
        "collected_ms": collection.collected_ms,
        "held_by": text,
        "held_until_ms": until_ms,
    })
}

/// Returns the tables for people: the nodes, and the members and stores that are separate processes.
fn tables(report: &ClusterReport) -> Vec<Table> {
    let status = &report.status;
    let builds = &report.resilience.builds;
    let has_nodes = !report.nodes().is_empty();
    let mut separate_members = status.members.clone();
    separate_members.retain(|member| report.node_of(&member.name).is_none());
    let mut separate_stores = status.stores.clone();
    separate_stores.retain(|entry| {
        let name = health::store_id(entry).to_string();
        report.node_of(&name).is_none()
            && report.former_node(health::store_id(entry)).is_none()
            && !(has_nodes && entry.state == store_state::LEFT)
    });
    separate_stores.sort_by(|one, other| zone(one).cmp(&zone(other)));
    let mut store_table = with_builds(stores(&separate_stores), builds);
    if separate_stores.iter().any(|entry| zone(entry).is_some()) {
        let zone_of = |name: &Value| {
            let entry = separate_stores.iter().find(|it| *name == health::store_id(it).to_string());
            json!(entry.and_then(zone))
        };
        store_table = store_table.with_column("zone", zone_of);
    }
    [
        has_nodes.then(|| nodes_by_zone(report, false)),
        (!has_nodes || !separate_members.is_empty())
            .then(|| with_builds(members(&separate_members), builds)),
        (!has_nodes || !separate_stores.is_empty()).then_some(store_table),
    ]
    .into_iter()
    .flatten()
    .collect()
}

/// Returns the table of nodes for people. `with_ids` adds the ids that other commands print.
pub(super) fn nodes_by_zone(report: &ClusterReport, with_ids: bool) -> Table {
    let zone_of = |node| report.node_store(node).and_then(zone);
    let mut nodes: Vec<&NodeStatus> = report.nodes().iter().collect();
    nodes.sort_by_key(|node| zone_of(node));
    let first = usize::from(nodes.iter().all(|node| zone_of(node).is_none()));
    let columns = [
        "zone",
        "node",
        "state",
        "seat",
        "regions",
        "leaders",
        "data",
        "disk",
        "version",
        "commit",
        "store",
        "placement",
    ];
    let shown = first..if with_ids { columns.len() } else { columns.len() - 2 };
    let mut table = Table::new(&columns[shown.clone()]);
    for node in nodes {
        let (entry, member) = (report.node_store(node), report.node_member(node));
        let last = entry.and_then(|entry| entry.last.as_ref());
        let store = StoreId(node.store_id).to_string();
        let build = report.resilience.builds.iter().find(|build| build.process == store);
        let row = [
            json!(zone_of(node)),
            json!(report.node_name(node)),
            json!(report.node_condition_text(node)),
            json!(if member.is_some_and(|it| it.leader) { "leader" } else { &node.seat }),
            json!(last.map(|it| it.region_count)),
            json!(last.map(|it| it.leader_count)),
            json!(last.map(|it| output::bytes(it.used_bytes))),
            json!(entry.and_then(health::used_percent).map(|percent| format!("{percent} %"))),
            json!(build.map(|build| &build.version)),
            json!(build.map(|build| &build.commit)),
            json!(store),
            json!(member.map(|member| &member.name)),
        ];
        table.push(row[shown.clone()].to_vec());
    }
    table
}

/// Returns the nodes as JSON, with what the table for people adds.
pub(super) fn nodes_json(report: &ClusterReport) -> Value {
    let mut rows = nodes(report).to_json();
    for (row, node) in rows.as_array_mut().into_iter().flatten().zip(report.nodes()) {
        let entry = report.node_store(node);
        row["name"] = json!(report.node_name(node));
        row["condition"] = json!(report.node_condition(node));
        row["zone"] = json!(entry.and_then(zone));
        row["capacity_bytes"] =
            json!(entry.and_then(|it| it.last.as_ref()).map(|it| it.capacity_bytes));
        row["repair_in_ms"] =
            json!(report.outlook(StoreId(node.store_id)).map(|it| it.repair_in_ms));
    }
    rows
}

/// Returns the table of nodes for programs.
pub(super) fn nodes(report: &ClusterReport) -> Table {
    let mut table = Table::new(&["node", "store", "state", "placement", "seat"]);
    for node in report.nodes() {
        table.push(vec![
            json!(node.address),
            json!(format!("s{}", node.store_id)),
            json!(report.node_state(node).to_lowercase()),
            json!(report.node_member(node).map(|member| &member.name)),
            json!(node.seat),
        ]);
    }
    table
}

fn members(members: &[MemberStatus]) -> Table {
    let mut table = Table::new(&["placement", "address", "role", "state"]);
    for member in members {
        let role = match (member.leader, member.learner) {
            (true, _) => "leader",
            (false, false) => "follower",
            (false, true) => "learner",
        };
        let state = if member.healthy { "up" } else { "away" };
        table.push([&member.name, &member.address, role, state].map(Value::from).to_vec());
    }
    table
}

#[cfg(test)]
mod tests {
    use quorate_proto::wire::placement::{ResilienceResponse, StatusResponse};

    use super::*;

    fn render(status: StatusResponse, format: Format) -> String {
        let report = ClusterReport::new(status, ResilienceResponse::default());
        super::render(&report, &health::evaluate(&report), None, format)
    }

    fn example() -> StatusResponse {
        StatusResponse {
            cluster_id: u64::MAX,
            bootstrapped: true,
            members: vec![MemberStatus {
                id: 1,
                name: "placement-1".to_owned(),
                address: "127.0.0.1:2379".to_owned(),
                leader: true,
                healthy: true,
                learner: false,
            }],
            regions: 2,
            replicas: 3,
            ..StatusResponse::default()
        }
    }

    #[test]
    fn plain_lines_start_with_their_subject() {
        let text = render(example(), Format::Plain);
        let kinds: Vec<&str> = text.lines().filter_map(|line| line.split('\t').next()).collect();
        assert_eq!(kinds, ["health", "program", "placement", "data"]);
        assert!(text.contains("placement-1\t127.0.0.1:2379\tleader\tup"));
    }

    #[test]
    fn safe_point_line_names_what_blocks_gc() {
        let collection = |held_by: &str, held_until_ms, resolved_ms| CollectionStatus {
            now_ms: 10_000_000,
            gc_safe_point_ms: 2_800_000,
            resolved_ms,
            held_by: held_by.to_owned(),
            held_until_ms,
            ..CollectionStatus::default()
        };
        let shown = |collection, format| {
            let status = StatusResponse { collection: Some(collection), ..example() };
            render(status, format)
        };
        let line = |collection| shown(collection, Format::Plain).lines().nth(1).unwrap().to_owned();
        let point =
            "collection\tsafe point 1970-01-01T00:46:40Z: versions older than 120 min are removed";
        assert_eq!(line(collection("", 0, 2_800_000)), point);
        assert_eq!(
            line(collection("back\nup", 10_060_001, 0)),
            format!("{point}, held back by \"back\\nup\" for 2 more min at most")
        );
        assert_eq!(
            line(collection("", 0, 0)),
            format!("{point}, once every region has resolved older locks")
        );
        let text = shown(collection("cdc", 0, 0), Format::Table);
        assert!(text.contains("by \"cdc\" until released\n"), "{text}");
        let never = shown(CollectionStatus::default(), Format::Table);
        assert!(!never.contains("safe point"), "{never}");
        let text = shown(collection("cdc", 0, 0), Format::Json);
        let document: Value = serde_json::from_str(&text).unwrap();
        assert_eq!(document["collection"]["held_by"], "cdc");
        assert_eq!(document["collection"]["held_until_ms"], Value::Null);
    }

    #[test]
    fn a_node_that_may_just_have_stopped_is_not_called_up() {
        use quorate_proto::wire::{metapb::Store, placement::StoreStatus};
        let mut status = example();
        let store = Some(Store { id: 6, address: "db2:2381".into(), ..Default::default() });
        let state = store_state::UP.to_owned();
        status.stores.push(StoreStatus { store, state, silent_ms: 900, ..Default::default() });
        let address = "db2:2379".to_owned();
        let nodes = vec![NodeStatus { address, store_id: 6, member_id: 1, ..Default::default() }];
        let measured =
            ResilienceResponse { nodes, lagging_member_ids: vec![1], ..Default::default() };
        let report = ClusterReport::new(status, measured);
        let shown = |format| super::render(&report, &health::evaluate(&report), None, format);
        let table = shown(Format::Table);
        assert!(table.contains("is behind, or has just stopped"), "{table}");
        assert!(table.contains("heard 0.9 s ago") && !table.contains(" up "), "{table}");
        assert!(shown(Format::Plain).contains("\ts6\tup\t"));
    }

    #[test]
    fn each_process_is_shown_with_its_own_version() {
        let mut status = example();
        status.members.push(MemberStatus { name: "placement-2".into(), ..Default::default() });
        let (version, commit) = ("9.8.7".to_owned(), "abc1234".to_owned());
        let builds = vec![ProcessBuild { process: "placement-2".into(), version, commit }];
        let report =
            ClusterReport::new(status, ResilienceResponse { builds, ..Default::default() });
        let shown = |format| super::render(&report, &health::evaluate(&report), None, format);
        assert!(shown(Format::Table).contains("9.8.7    abc1234\n"));
        assert!(shown(Format::Plain).contains("\taway\nbuild\tplacement-2\t9.8.7\tabc1234\n"));
        let document: Value = serde_json::from_str(&shown(Format::Json)).unwrap();
        assert_eq!(document["placement"][0]["version"], Value::Null);
        assert_eq!(document["placement"][1]["commit"], "abc1234");
    }

    #[test]
    fn json_has_the_cluster_id_as_a_string_to_avoid_rounding() {
        let text = render(example(), Format::Json);
        let document: Value = serde_json::from_str(&text).unwrap();
        assert_eq!(document["cluster_id"], u64::MAX.to_string());
        assert_eq!(document["placement"][0]["role"], "leader");
        assert_eq!(document["health"], "HEALTHY");
    }
}
