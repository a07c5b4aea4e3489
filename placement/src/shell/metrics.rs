//! What a member counts, and what it shows beside that.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use quorate_consensus::engine::Engine;
use quorate_consensus::node::Counter;
use quorate_consensus::node::status::Exposition;
use quorate_proto::Term;

use super::cluster::ServiceContext;
use crate::core::events::EventLog;
use crate::core::leader::PeerStanding;
use crate::core::leader::availability::SILENT;
use crate::core::lifecycle::MemberState;
use crate::core::operators::{End, Goal};
use crate::core::stores::StoreState;

/// Kinds of events that alerts look for: there from the beginning, so that the first one is growth.
const ALERTED: [&str; 6] = [
    "data-damaged",
    "disk-failed",
    "partition-found",
    "quorum-lost",
    "store-down",
    "store-suspect",
];

/// Everything that is counted.
#[derive(Default)]
pub(crate) struct PlacementMetrics {
    pub(crate) timestamps: Counter,
    pub(crate) lookups: Counter,
    pub(crate) reports: Counter,
    pub(crate) stale_regions: Counter,
    pub(crate) orders: Counter,
    events: Mutex<Counted>,
}

/// Events by their kind.
#[derive(Default)]
struct Counted {
    /// The number of the last one.
    last: u64,
    kinds: BTreeMap<String, u64>,
}

impl Counted {
    /// Counts those that were replicated since it was last called. After a snapshot the numbers may
    /// have leapt; what was dropped meanwhile is not counted.
    fn count(&mut self, events: &EventLog) {
        for event in events.after(self.last, 0) {
            self.last = event.sequence;
            *self.kinds.entry(event.news.kind).or_default() += 1;
        }
    }
}

/// Writes all of it. What only the leader knows is 0 or missing elsewhere.
pub(super) fn write(cluster: &ServiceContext, engine: &dyn Engine, page: &mut Exposition) {
    if let Some(monitor) = cluster.monitor() {
        monitor.write(page);
    }
    let view = &cluster.local.view;
    let (metrics, engine) = (&cluster.metrics, engine.stats());
    let leads = cluster.leads_in() != Term(0);
    let streams = cluster.streams.count() as u64;
    cluster.with_driver(|driver, state, at| {
        let leader = driver.planner();
        let counts = leader.map(|leader| leader.counts(state, at.now)).unwrap_or_default();
        let regions = leader.map_or(state.saved_regions().len() as u64, |_| counts.regions);
        let unsatisfiable = leader.map_or(0, |leader| leader.rule_conditions(state, at.now).len());
        let standing = PeerStanding::of(cluster.local.me.id, view, |_| None, at.now);
        let operators = || leader.into_iter().flat_map(|leader| leader.operators().iter());
        for (name, help, value) in [
            ("leading", "1 where this member leads placement", leads.into()),
            ("term", "term of the placement group", view.term().0),
            ("committed_index", "last committed entry", view.committed().0),
            ("applied_index", "last applied entry", view.applied().0),
            ("stores", "stores of the cluster", state.stores().len() as u64),
            ("regions", "regions with a known route", regions),
            ("operators", "operators under way", operators().count() as u64),
            ("store_streams", "stores that report to this member", streams),
            ("wal_bytes", "bytes of write-ahead log files", engine.wal_bytes),
            ("syncs", "syncs of the write-ahead log since the start", engine.syncs),
            (
                "under_replicated_regions",
                "regions with fewer healthy voters than wanted, at the leader",
                counts.under_replicated,
            ),
            (
                "leaderless_regions",
                "regions that nobody known to be alive leads, at the leader",
                counts.leaderless,
            ),
            (
                "partitions",
                "pairs of stores that do not hear each other, at the leader",
                counts.partitions,
            ),
            (
                "unreported_regions",
                "regions that may have a leader which has not reported to this leader yet",
                counts.unreported,
            ),
            (
                "regions_without_quorum",
                "regions without a live majority of their voters, at the leader",
                counts.without_quorum,
            ),
            (
                "tolerated_store_failures",
                "stores that may fail before some region loses its majority, at the leader",
                counts.tolerated_failures.into(),
            ),
            (
                "silent_members",
                "placement members that do not respond, at the leader",
                standing.silent().count() as u64,
            ),
            (
                "unsatisfiable_rules",
                "placement rules with too few matching stores, at the leader",
                unsatisfiable as u64,
            ),
            ("last_event", "number of the last event", state.events().last()),
            (
                "gc_safe_point_ms",
                "milliseconds since the Unix epoch up to which old versions may be removed",
                state.safe_points().gc.physical_ms(),
            ),
        ] {
            page.single(&format!("quorate_placement_{name}"), "gauge", help, value);
        }

        let states = leader.into_iter().flat_map(|leader| {
            state.stores().values().map(|store| (leader.state_name(store, at.now), 1))
        });
        let help = "stores by the state of their life, at the leader";
        let names = [&StoreState::NAMES[..], &[SILENT]].concat();
        tally(page, "stores_by_state", help, "state", &names, states);
        let members = leader.into_iter().flat_map(|leader| leader.members().iter());
        let states = members.map(|(_, record)| (record.state.name(), 1));
        let help = "replicas on their way by the state of their lifecycle, at the leader";
        tally(page, "members_by_state", help, "state", &MemberState::NAMES, states);
        let kinds = operators().map(|operator| (operator.goal.kind(), 1));
        let help = "operators under way by their kind, at the leader";
        tally(page, "operators_by_kind", help, "kind", &Goal::KINDS, kinds);
        let ends = leader.into_iter().flat_map(|leader| leader.operators().ends());
        let ends = ends.map(|(end, count)| (*end, *count));
        let help = "operators that ended since this member leads, by what became of them";
        tally(page, "operators_ended", help, "end", &End::NAMES, ends);
        metrics.events.lock().count(state.events());
    });
    let name = "quorate_placement_events_total";
    let help = "events by kind, those that were kept when this member started included";
    page.family(name, "counter", help);
    let mut kinds = metrics.events.lock().kinds.clone();
    for kind in ALERTED {
        kinds.entry(kind.to_owned()).or_default();
    }
    for (kind, count) in kinds {
        page.sample(name, &[("kind", &kind)], count);
    }
    let help = "reported regions that were older than what was known";
    for (name, help, counter) in [
        ("timestamps", "timestamps handed out", &metrics.timestamps),
        ("lookups", "lookups of regions", &metrics.lookups),
        ("reports", "reports of stores", &metrics.reports),
        ("stale_regions", help, &metrics.stale_regions),
        ("orders", "orders sent to stores", &metrics.orders),
    ] {
        page.single(&format!("quorate_placement_{name}_total"), "counter", help, counter.get());
    }
}

/// A sample for each word, with the sum of its counts. Those in `always` are shown at 0, too, so that an
/// alert on one does not wait for its first.
fn tally(
    page: &mut Exposition,
    name: &str,
    help: &str,
    label: &str,
    always: &[&'static str],
    words: impl Iterator<Item = (&'static str, u64)>,
) {
    let name = format!("quorate_placement_{name}");
    page.family(&name, "gauge", help);
    let mut counts: BTreeMap<&str, u64> = always.iter().map(|word| (*word, 0)).collect();
    words.for_each(|(word, count)| *counts.entry(word).or_default() += count);
    for (word, count) in counts {
        page.sample(&name, &[(label, word)], count);
    }
}
