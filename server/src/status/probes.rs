//! The probes for orchestrators: `/live` and `/ready` (ADR 92).
//!
//! They need no client certificate. A caller without the monitor role therefore gets no reason, and
//! all callers share one rate-limited request to placement.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::{ConnectInfo, Query, State};
use axum::http::StatusCode;
use axum::routing::get;
use quorate_proto::access::Requirement;
use quorate_wire::placement::ReadinessRequest;
use serde::Deserialize;
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout};

use super::StatusPages;
use crate::listen::Caller;

/// Timeout for placement's verdict. It covers an election.
const VERDICT_TIMEOUT: Duration = Duration::from_secs(2);
/// Time for which a verdict is reused.
const VERDICT_LIFETIME: Duration = Duration::from_millis(200);
/// Time for a missed liveness heartbeat to reach a process's reports.
const DETECTION_MARGIN: Duration = Duration::from_secs(1);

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
    latest: Mutex<Option<(Instant, Result<(), String>)>>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct ReadyQuery {
    local: u8,
}

pub(super) fn routes(pages: Arc<dyn StatusPages>) -> Router {
    Router::new()
        .route("/live", get(|| async { "live\n" }))
        .route("/ready", get(ready))
        .with_state(Arc::new(Probes { pages, latest: Mutex::default() }))
}

async fn ready(
    caller: ConnectInfo<Caller>,
    State(probes): State<Arc<Probes>>,
    Query(query): Query<ReadyQuery>,
) -> (StatusCode, String) {
    let mut result = probes.pages.ready();
    if result.is_ok() && query.local == 0 {
        let verdict = timeout(VERDICT_TIMEOUT, probes.verdict()).await;
        result = verdict.unwrap_or_else(|_| Err("no response from placement's leader".to_owned()));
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
    async fn verdict(&self) -> Result<(), String> {
        let mut latest = self.latest.lock().await;
        if let Some((at, verdict)) = &*latest
            && at.elapsed() < VERDICT_LIFETIME
        {
            return verdict.clone();
        }
        let verdict = self.pages.ready_in_cluster().await;
        *latest = Some((Instant::now(), verdict.clone()));
        verdict
    }
}
