//! Fetches the web console's data, and caches it for periods in which placement has no leader.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use quorate_backup::clock::ClockLead;
use quorate_client::{Dialer, PlacementClient, PlacementOptions};
use quorate_commands::admin::{events, operator, quota, scheduler, status};
use quorate_commands::exit::{CliFailure, CliResult};
use quorate_commands::health;
use quorate_commands::health::report::ClusterReport;
use quorate_commands::health::roll_call::who_answers;
use quorate_commands::names::{Names, subjects_of};
use quorate_commands::output::Format;
use quorate_placement::core::cluster::heat::{HeatHistory, WINDOW_MS};
use quorate_placement::core::replicated::command::PlacementMember;
use quorate_proto::wire::placement::{Event, EventsRequest, StatusResponse};
use serde_json::{Value, json};

use super::backups::BackupStreams;
use super::sampler::StoreSampler;

/// Timeout for finding the leader. Long enough to cover an election.
const DEADLINE: Duration = Duration::from_secs(3);
/// Interval for sampling traffic. Short enough that none of the windows over which placement sums
/// traffic is missed.
const SAMPLE_EVERY: Duration = Duration::from_millis(WINDOW_MS * 2 / 5);
/// Refresh interval of the overview while no browser is open. Users tend to open the console only
/// after a failure, when it may no longer be possible to fetch an overview.
const IDLE_REFRESH_INTERVAL: Duration = Duration::from_secs(30);
/// Number of recent events in the overview.
const EVENTS: u32 = 50;

/// A placement member's connection to the placement leader, and its cached data.
pub(super) struct ConsoleSource {
    member: PlacementMember,
    dialer: Dialer,
    client: OnceLock<PlacementClient>,
    /// Held during a fetch, so that all browsers share one request.
    overview: tokio::sync::Mutex<CachedOverview>,
    backups: Mutex<BackupStreams>,
    pub(super) heat: Mutex<HeatHistory>,
    pub(super) sampler: Arc<StoreSampler>,
    /// Held during a scan for transaction locks, so that only one runs at a time.
    pub(super) lock_scan: tokio::sync::Mutex<()>,
}

#[derive(Default)]
struct CachedOverview {
    /// When the last attempt ended.
    last_fetch: Option<Instant>,
    /// The error of the last attempt, if it failed.
    error: Option<String>,
    /// The last successful fetch and its time.
    last_success: Option<(Instant, Value)>,
    /// The report of that fetch.
    report: ClusterReport,
    /// If the last attempt failed, whether each node and member then answered, by address.
    answers: BTreeMap<String, bool>,
}

impl ConsoleSource {
    /// Creates the source, which samples in the background until it is dropped.
    pub(super) fn start(member: &PlacementMember, dialer: Dialer) -> Arc<Self> {
        let (client, overview, backups, heat, lock_scan) = Default::default();
        let (member, sampler) = (member.clone(), StoreSampler::start(dialer.clone()));
        let source =
            Arc::new(Self { member, dialer, client, overview, backups, heat, sampler, lock_scan });
        tokio::spawn(keep_sampling(Arc::downgrade(&source)));
        source
    }

    /// Returns a client that finds the leader through this member.
    pub(super) async fn client(&self) -> quorate_client::Result<&PlacementClient> {
        if let Some(client) = self.client.get() {
            return Ok(client);
        }
        let options = PlacementOptions { deadline: DEADLINE, ..PlacementOptions::default() };
        let own_address = std::slice::from_ref(&self.member.address);
        let client =
            PlacementClient::connect_with(self.dialer.clone(), 0, own_address, options).await?;
        Ok(self.client.get_or_init(|| client))
    }

    /// Returns the last known cluster state, its age, and the error of the last refresh, if any.
    pub(super) async fn overview(&self, max_age: Duration) -> Value {
        let cached = self.refresh_if_stale(max_age).await;
        json!({
            "member": self.member.name,
            "error": cached.error,
            "answers": cached.answers,
            "age_ms": cached.last_success.as_ref().map(|(at, _)| at.elapsed().as_millis() as u64),
            "cluster": cached.last_success.as_ref().map(|(_, cluster)| cluster),
        })
    }

    /// Returns the last known names of the cluster's processes.
    pub(super) async fn names(&self, max_age: Duration) -> Names {
        self.refresh_if_stale(max_age).await.report.names().clone()
    }

    async fn refresh_if_stale(
        &self,
        max_age: Duration,
    ) -> tokio::sync::MutexGuard<'_, CachedOverview> {
        let mut cached = self.overview.lock().await;
        if cached.last_fetch.is_none_or(|at| at.elapsed() >= max_age) {
            // The event stream has no deadline of its own.
            let result = tokio::time::timeout(2 * DEADLINE, self.cluster()).await;
            let timed_out = |_| Err(CliFailure::unavailable("placement's leader did not respond"));
            match result.unwrap_or_else(timed_out) {
                Ok((cluster, report)) => {
                    (cached.report, cached.answers) = (report, BTreeMap::new());
                    (cached.last_success, cached.error) = (Some((Instant::now(), cluster)), None)
                }
                Err(failure) => {
                    let addresses = cached.report.placement_addresses();
                    cached.answers = who_answers(&self.dialer, &addresses).await;
                    cached.error = Some(failure.message);
                }
            }
            cached.last_fetch = Some(Instant::now());
        }
        cached
    }

    async fn cluster(&self) -> CliResult<(Value, ClusterReport)> {
        let client = self.client().await?;
        let (report, clock, schedulers, operators, quotas, holds) = tokio::try_join!(
            ClusterReport::fetch(client),
            async { Ok(ClockLead::measure(client).await) },
            client.schedulers(),
            client.operators(0, true),
            client.quotas(),
            client.gc_holds()
        )?;
        self.sampler.set_stores(&report.status);
        let newest = EventsRequest { limit: EVENTS, ..EventsRequest::default() };
        let newest = events::fetch_retained(client, newest).await?;
        let collection = report.status.collection.as_ref();
        let backups = collection.map(|gc| self.backups.lock().update(holds, gc.now_ms));
        let cluster = json!({
            "status": status::to_json(&report, &health::evaluate(&report), clock),
            "store_details": store_details(&report.status),
            "backups": backups,
            "quotas": quota::table(&quotas, Format::Json).to_json(),
            "schedulers": scheduler::table(&schedulers).to_json(),
            "operators": operators.iter().map(operator::to_json).collect::<Value>(),
            "events": events_to_json(&newest, report.names()),
        });
        Ok((cluster, report))
    }

    async fn sample(&self) -> quorate_client::Result<()> {
        let newest_ms = self.heat.lock().newest_ms();
        if let Some(sample) = self.client().await?.traffic(newest_ms).await? {
            self.heat.lock().push(&sample);
        }
        Ok(())
    }
}

/// Converts events to JSON, and adds the text for people.
pub(super) fn events_to_json(all: &[Event], names: &Names) -> Value {
    let rows = all.iter().map(|event| {
        let mut row = events::to_json(event);
        row["text"] = json!(events::named(event, names).text);
        let subjects = subjects_of(&event.text, &event.mentions);
        row["subjects"] = subjects.iter().map(ToString::to_string).collect();
        row
    });
    rows.collect()
}

/// Returns the labels and conditions (ongoing problems, such as a full disk) of each store, by
/// store name.
fn store_details(status: &StatusResponse) -> Value {
    let details = status.stores.iter().filter_map(|it| it.store.as_ref()).map(|store| {
        let name = format!("s{}", store.id);
        let labels: Value =
            store.labels.iter().map(|it| format!("{}={}", it.key, it.value)).collect();
        let conditions = status.conditions.iter().filter(|it| it.process == name);
        let conditions: Value = conditions.map(|it| it.text.as_str()).collect();
        (name, json!({ "labels": labels, "conditions": conditions }))
    });
    details.collect()
}

async fn keep_sampling(source: Weak<ConsoleSource>) {
    loop {
        tokio::time::sleep(SAMPLE_EVERY).await;
        let Some(source) = source.upgrade() else { return };
        if let Err(error) = source.sample().await {
            tracing::debug!(%error, "failed to sample traffic for the heat map");
        }
        // The charts cannot start until an overview has listed the stores.
        let max_age =
            if source.sampler.has_stores() { IDLE_REFRESH_INTERVAL } else { SAMPLE_EVERY };
        drop(source.refresh_if_stale(max_age).await);
    }
}
