//! The probes for orchestrators: `/live` and `/ready` (`docs/design/health.md#readiness`).
//!
//! They need no client certificate. A caller without the monitor role therefore gets no reason, and
//! all callers share one rate-limited request to placement.

use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use axum::Router;
use axum::extract::{ConnectInfo, Query, State};
use axum::http::StatusCode;
use axum::routing::get;
use quorate_proto::access::Requirement;
use quorate_proto::wire::placement::ReadinessRequest;
use serde::Deserialize;
use tokio::sync::{Mutex, OwnedMutexGuard};
use tokio::time::{Instant, timeout};

use super::StatusPages;
use crate::listen::Caller;

/// Timeout for placement's verdict. It covers an election.
const VERDICT_TIMEOUT: Duration = Duration::from_secs(2);
/// Time for which a verdict is reused.
const VERDICT_LIFETIME: Duration = Duration::from_millis(200);
/// Time for a missed liveness heartbeat to reach a process's reports.
const DETECTION_MARGIN: Duration = Duration::from_secs(1);

/// The server that `/ready` describes on all ports, if the process has several servers.
static MAIN_SERVER: OnceLock<Weak<dyn StatusPages>> = OnceLock::new();

/// Makes every `/ready` of this process report the verdict of `pages`, because an orchestrator can
/// only stop a process as a whole. Only the first call has an effect.
pub fn share_readiness(pages: Weak<dyn StatusPages>) {
    MAIN_SERVER.get_or_init(|| pages);
}

/// The start of a process's Raft node. A node assumes that its links work until their heartbeats
/// time out, so its first reports prove nothing.
#[derive(Clone, Copy, Debug)]
pub struct RaftStart {
    at: Instant,
    settles_after: Duration,
}

impl RaftStart {
    /// Records that a node with this `raft.node_silence_ms` starts now.
    pub fn now(node_silence_ms: u64) -> Self {
        let settles_after = Duration::from_millis(node_silence_ms) + DETECTION_MARGIN;
        Self { at: Instant::now(), settles_after }
    }

    /// Returns a request in which only the times are set.
    pub fn request(self) -> ReadinessRequest {
        let uptime = self.at.elapsed();
        ReadinessRequest {
            uptime_ms: uptime.as_millis() as u64,
            settled_ms: uptime.saturating_sub(self.settles_after).as_millis() as u64,
            ..ReadinessRequest::default()
        }
    }
}

struct Probes {
    pages: Arc<dyn StatusPages>,
    latest: Arc<Mutex<LatestVerdict>>,
}

type LatestVerdict = Option<(Instant, Result<(), String>)>;

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct ReadyQuery {
    local: u8,
}

pub(super) fn routes(pages: Arc<dyn StatusPages>) -> Router {
    Router::new()
        .route("/live", get(|| async { "live\n" }))
        .route("/ready", get(ready))
        .with_state(Arc::new(Probes { pages, latest: Arc::default() }))
}

async fn ready(
    caller: ConnectInfo<Caller>,
    State(probes): State<Arc<Probes>>,
    Query(query): Query<ReadyQuery>,
) -> (StatusCode, String) {
    let mut result = probes.pages.ready();
    if result.is_ok() && query.local == 0 {
        // A caller that disconnects must not cancel the request, which would defeat the rate limit.
        let verdict = async {
            let latest = Arc::clone(&probes.latest).lock_owned().await;
            let request = timeout(VERDICT_TIMEOUT, async move { probes.verdict(latest).await });
            tokio::spawn(request).await.ok()?.ok()
        };
        let verdict = timeout(VERDICT_TIMEOUT, verdict).await.ok().flatten();
        result = verdict.unwrap_or_else(|| Err("no response from placement's leader".to_owned()));
    }
    match result {
        Ok(()) => (StatusCode::OK, "ready\n".to_owned()),
        Err(reason) if caller.permissions().check(Requirement::Monitor).is_ok() => {
            (StatusCode::SERVICE_UNAVAILABLE, format!("{reason}\n"))
        }
        Err(_) => (StatusCode::SERVICE_UNAVAILABLE, "not ready\n".to_owned()),
    }
}

impl Probes {
    async fn verdict(&self, mut latest: OwnedMutexGuard<LatestVerdict>) -> Result<(), String> {
        if let Some((at, verdict)) = &*latest
            && at.elapsed() < VERDICT_LIFETIME
        {
            return verdict.clone();
        }
        let pages = match MAIN_SERVER.get() {
            Some(main) => main.upgrade().ok_or("stopping")?,
            None => Arc::clone(&self.pages),
        };
        pages.ready()?;
        let verdict = pages.ready_in_cluster().await;
        *latest = Some((Instant::now(), verdict.clone()));
        verdict
    }
}
