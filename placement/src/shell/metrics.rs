//! The Prometheus metrics of a placement member.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use quorate_consensus::shell::clock;
use quorate_engine::Engine;
use quorate_proto::Term;
use quorate_proto::wire::placement::ZoneTolerance;
use quorate_proto::wire::placement::zone_risk::Cause;
use quorate_server::metrics::{Counter, Exposition, Metric};

use super::context::ServiceContext;
use crate::core::changes::lifecycle::MemberState;
use crate::core::changes::operators::{OperatorGoal, OperatorOutcome};
use crate::core::cluster::events::EventLog;
use crate::core::cluster::stores::StoreState;
use crate::core::leader::{RaftProgress, SILENT};

/// Event kinds that are worth an alert. They are exported at 0, so that the first event shows as an
/// increase.
const ALERT_EVENT_KINDS: [&str; 8] = [
    "damage-found",
    "data-damaged",
    "disk-failed",
    "partition-found",
    "quorum-lost",
    "replica-saved",
    "store-down",
    "store-suspect",
];

quorate_server::metrics! {
    /// The counters of a member.
    pub(crate) struct PlacementMetrics {
        timestamps: Counter = "quorate_placement_timestamps_total",
            "timestamps allocated";
        lookups: Counter = "quorate_placement_lookups_total",
            "region lookups";
        reports: Counter = "quorate_placement_reports_total",
            "store heartbeats received";
        stale_regions: Counter = "quorate_placement_stale_regions_total",
            "region reports ignored as stale";
        orders: Counter = "quorate_placement_orders_total",
            "operator steps sent to stores";
        events: EventCounter = "quorate_placement_events_total",
            "events by kind, including those retained from before this member started";
    }
}

/// Exports the event counts, labeled by kind.
#[derive(Debug, Default)]
pub(crate) struct EventCounter(Mutex<EventCounts>);

impl Metric for EventCounter {
    fn write(&self, page: &mut Exposition, name: &str, help: &str) {
        let mut kinds = self.0.lock().kinds.clone();
        for kind in ALERT_EVENT_KINDS {
            kinds.entry(kind.to_owned()).or_default();
        }
        let mut family = page.labeled_counter(name, help);
        for (kind, count) in kinds {
            family.sample(&[("kind", &kind)], count);
        }
    }
}

/// Event counts by kind.
#[derive(Debug, Default)]
struct EventCounts {
    /// Sequence number of the last counted event.
    last: u64,
    kinds: BTreeMap<String, u64>,
}

impl EventCounts {
    /// Counts the events replicated since the last call. A snapshot may skip sequence numbers; the
    /// skipped events are not counted.
    fn count(&mut self, events: &EventLog) {
        for event in events.after(self.last, 0) {
            self.last = event.sequence;
            *self.kinds.entry(event.content.kind).or_default() += 1;
        }
    }
}

fn write_zones(page: &mut Exposition, zones: Option<&ZoneTolerance>) {
    let risks = zones.map_or(&[][..], |zones| &zones.risks);
    page.gauge(
        "quorate_placement_survives_zone_loss",
        "1 if stores have zones, and every Raft group keeps its quorum without any one (leader only)",
        u8::from(zones.is_some() && risks.is_empty()),
    );
    let mut family = page.labeled_gauge(
        "quorate_placement_zone_dependent_groups",
        "Raft groups that the loss of a zone could stop; 0 without zones (leader only)",
    );
    for cause in [Cause::Majority, Cause::Unlabelled, Cause::Unhealthy] {
        let risks = risks.iter().filter(|risk| risk.cause() == cause);
        let groups: u64 = risks.map(|risk| risk.regions + u64::from(risk.placement)).sum();
        family.sample(&[("cause", &cause.as_str_name().to_lowercase())], groups);
    }
}

/// Writes all metrics. Leader-only metrics are 0 or absent on followers.
pub(super) fn write(context: &ServiceContext, engine: &dyn Engine, page: &mut Exposition) {
    if let Some(monitor) = context.monitor() {
        monitor.write(page);
    }
    if let Some(raft) = context.raft_counters() {
        let help = "time to write and fsync one batch of the Raft log";
        page.histogram("quorate_placement_fsync_seconds", help, &raft.fsync);
        let help = "time to apply one batch of committed entries";
        page.histogram("quorate_placement_apply_seconds", help, &raft.apply);
    }
    let help = "share of the last second's timestamps, and so of etcd's revisions, that was used; \
                at 1, writes through etcd's API wait (leader only)";
    let percent = context.issuer.used_percent(clock::now());
    page.gauge("quorate_placement_revisions_used_ratio", help, f64::from(percent) / 100.0);
    let view = &context.local.view;
    let (metrics, engine) = (&context.metrics, engine.stats());
    let leads = context.leader_term() != Term(0);
    let streams = context.streams.count() as u64;
    context.with_counts(|leader, state, at, counts, zone_risks| {
        let regions = leader.map_or(state.saved_regions().len() as u64, |_| counts.regions);
        let unsatisfiable = leader.map_or(0, |leader| leader.rule_conditions(state, at.now).len());
        let raft_progress = RaftProgress::of(context.local.me.id, view, |_| None, at.now);
        let operators = || leader.into_iter().flat_map(|leader| leader.operators().iter());
        for (name, help, value) in [
            ("leading", "1 if this member is the placement leader, else 0", leads.into()),
            ("term", "Raft term of the placement group", view.term().0),
            ("committed_index", "index of the last committed entry", view.committed().0),
            ("applied_index", "index of the last applied entry", view.applied().0),
            ("stores", "stores in the cluster", state.stores().len() as u64),
            ("regions", "regions with a known route", regions),
            ("operators", "running operators", operators().count() as u64),
            ("store_streams", "stores with a heartbeat stream to this member", streams),
            ("wal_bytes", "bytes of write-ahead log files", engine.wal_bytes),
            ("syncs", "fsyncs of the write-ahead log since startup", engine.syncs),
            (
                "under_replicated_regions",
                "regions with fewer healthy voters than configured (leader only)",
                counts.under_replicated,
            ),
            (
                "leaderless_regions",
                "regions with no known live leader (leader only)",
                counts.leaderless,
            ),
            (
                "partitions",
                "pairs of stores that cannot reach each other (leader only)",
                counts.partitions,
            ),
            (
                "unreported_regions",
                "regions whose leader, if any, has not yet reported to this placement leader",
                counts.unreported,
            ),
            (
                "regions_without_quorum",
                "regions without a live majority of their voters (leader only)",
                counts.without_quorum,
            ),
            (
                "tolerated_store_failures",
                "store failures that every region can tolerate without losing quorum (leader only)",
                counts.tolerated_failures.into(),
            ),
            (
                "silent_members",
                "placement members that do not respond (leader only)",
                raft_progress.silent_members().count() as u64,
            ),
            (
                "unsatisfiable_rules",
                "placement rules with too few matching stores (leader only)",
                unsatisfiable as u64,
            ),
            ("last_event", "sequence number of the last event", state.events().last()),
        ] {
            page.gauge(&format!("quorate_placement_{name}"), help, value);
        }
        let help = "GC safe point as a Unix time; older MVCC versions may be removed";
        let seconds = state.safe_points().gc.physical_ms() as f64 / 1e3;
        page.gauge("quorate_placement_gc_safe_point_timestamp_seconds", help, seconds);

        let zones =
            leader.and_then(|it| it.zone_tolerance(&zone_risks, state, &raft_progress, at.now));
        write_zones(page, zones.as_ref());

        let states = leader.into_iter().flat_map(|leader| {
            leader.store_state_names(state, at.now).into_iter().map(|name| (name, 1))
        });
        let help = "stores by state (leader only)";
        let names = [&StoreState::NAMES[..], &[SILENT]].concat();
        write_labeled_gauge(page, "stores_by_state", help, "state", &names, states);
        let mut write_flags = |name, help, is_set: &dyn Fn(&quorate_proto::StoreId) -> bool| {
            let mut family = page.labeled_gauge(name, help);
            for store in state.stores().values().filter(|_| leader.is_some()) {
                let is_set = !store.persisted_state.is_gone() && is_set(&store.id);
                family.sample(&[("store", &store.id.to_string())], u8::from(is_set));
            }
        };
        let marks = state.slow_stores();
        let help = "1 for each store whose disk is much slower than its peers' (leader only)";
        write_flags("quorate_placement_slow_store", help, &|id| {
            marks.get(id).is_some_and(|it| !it.is_failing())
        });
        let help = "1 for each store that may not lead because it keeps failing (leader only)";
        write_flags("quorate_placement_failing_store", help, &|id| {
            marks.get(id).is_some_and(|it| it.is_failing())
        });
        let help = "1 for each drained store (leader only)";
        write_flags("quorate_placement_drained_store", help, &|id| {
            state.drained_stores().contains(id)
        });
        let members = leader.into_iter().flat_map(|leader| leader.lifecycles().iter());
        let states = members.map(|(_, record)| (record.state.name(), 1));
        let help = "replicas in a membership change, by lifecycle state (leader only)";
        write_labeled_gauge(page, "members_by_state", help, "state", &MemberState::NAMES, states);
        let kinds = operators().map(|operator| (operator.goal.kind(), 1));
        let help = "running operators by kind (leader only)";
        write_labeled_gauge(page, "operators_by_kind", help, "kind", &OperatorGoal::KINDS, kinds);
        let ends = leader.into_iter().flat_map(|leader| leader.operators().outcome_counts());
        let ends = ends.map(|(end, count)| (*end, *count));
        let help = "operators finished since this member became leader, by outcome";
        write_labeled_gauge(page, "operators_ended", help, "end", &OperatorOutcome::NAMES, ends);
        let splits = leader.map(|it| it.schedulers().load_split.counts()).unwrap_or_default();
        let splits = [("split", splits.split), ("declined", splits.declined)].into_iter();
        let help = "attempts to split a region by load since this member became leader, by outcome";
        write_labeled_gauge(page, "load_splits", help, "outcome", &[], splits);
        let quotas = leader.map(|leader| leader.quota_usage(state)).unwrap_or_default();
        super::quotas::write_metrics(page, &quotas);
        metrics.events.0.lock().count(state.events());
    });
    metrics.write(page);
}

/// Writes one sample per label value, with the sum of its counts. Values in `always` are written
/// even at 0, so that alerts have a series before the first occurrence.
fn write_labeled_gauge(
    page: &mut Exposition,
    name: &str,
    help: &str,
    label: &str,
    always: &[&'static str],
    values: impl Iterator<Item = (&'static str, u64)>,
) {
    let name = format!("quorate_placement_{name}");
    let mut family = page.labeled_gauge(&name, help);
    let mut counts: BTreeMap<&str, u64> = always.iter().map(|value| (*value, 0)).collect();
    values.for_each(|(value, count)| *counts.entry(value).or_default() += count);
    for (value, count) in counts {
        family.sample(&[(label, value)], count);
    }
}
