//! Samples the stores' counters and slow requests, whether or not a browser is open.
//!
//! Samples come from the stores and not from placement, so they continue while it has no leader.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;
use quorate_client::Dialer;
use quorate_client::connection::link::{Connector, Link};
use quorate_placement::core::cluster::performance::{
    INTERVAL_MS, PerformanceHistory, PerformancePoint, SampleRound,
};
use quorate_proto::wire::placement::performance_client::PerformanceClient;
use quorate_proto::wire::placement::{PerformanceRequest, PerformanceSample, StatusResponse};
use quorate_proto::{StoreId, store_state};
use serde::Serialize;
use tokio::time::{Instant, MissedTickBehavior};

use super::slow_requests::SlowRequestsByStore;

/// Timeout for one sample, including the connection. Shorter than the sampling interval, so that a
/// hung store does not delay the next samples.
const TIMEOUT: Duration = Duration::from_millis(INTERVAL_MS * 3 / 5);

/// The stores to sample, and their history.
pub(super) struct StoreSampler {
    connector: Connector,
    /// The origin of the history's clock.
    started: Instant,
    /// The address and identity of each store.
    targets: Mutex<Vec<(String, PerformanceRequest)>>,
    history: Mutex<PerformanceHistory>,
    pub(super) slow_requests: Mutex<SlowRequestsByStore>,
}

/// The data of one page of charts. Times count from `origin_ms`, which is a Unix time.
#[derive(Serialize)]
pub(super) struct ChartData {
    origin_ms: u64,
    now_ms: u64,
    interval_ms: u64,
    points: Vec<PerformancePoint>,
    /// The newest point of each store.
    stores: BTreeMap<String, PerformancePoint>,
    /// The uptime of the selected store, if it responds.
    uptime_ms: Option<u64>,
}

impl StoreSampler {
    /// Creates the sampler, which runs in the background until it is dropped.
    pub(super) fn start(dialer: Dialer) -> Arc<Self> {
        let (targets, history, slow_requests) = Default::default();
        let connector = Connector::new(dialer, TIMEOUT);
        let sampler =
            Arc::new(Self { connector, started: Instant::now(), targets, history, slow_requests });
        tokio::spawn(keep_sampling(Arc::downgrade(&sampler)));
        sampler
    }

    /// Replaces the list of stores to sample. The list is empty until the cluster is bootstrapped,
    /// because stores do not serve before then.
    pub(super) fn set_stores(&self, status: &StatusResponse) {
        let stores =
            status.stores.iter().filter(|it| status.bootstrapped && it.state != store_state::LEFT);
        let targets = stores.filter_map(|it| it.store.as_ref()).map(|store| {
            let request = PerformanceRequest { cluster_id: status.cluster_id, store_id: store.id };
            (store.address.clone(), request)
        });
        *self.targets.lock() = targets.collect();
    }

    pub(super) fn has_stores(&self) -> bool {
        !self.targets.lock().is_empty()
    }

    /// Returns the history of a store, or of the cluster if `store` is `None`.
    pub(super) fn charts(&self, store: Option<StoreId>) -> ChartData {
        let (history, now_ms) = (self.history.lock(), self.now_ms());
        ChartData {
            origin_ms: quorate_commands::cert::now_ms().saturating_sub(now_ms),
            now_ms,
            interval_ms: INTERVAL_MS,
            points: history.points(store).copied().collect(),
            stores: history.newest().map(|(store, point)| (store.to_string(), *point)).collect(),
            uptime_ms: store.and_then(|store| history.last_sample(store)).map(|it| it.uptime_ms),
        }
    }

    fn now_ms(&self) -> u64 {
        self.started.elapsed().as_millis() as u64
    }

    /// Samples all stores. Keeps only the connections that worked in `channels`.
    async fn round(&self, channels: &mut BTreeMap<String, Link>) {
        let (at_ms, targets) = (self.now_ms(), self.targets.lock().clone());
        let calls = targets.iter().map(|(address, request)| {
            let channel = channels.get(address).cloned().filter(Link::is_usable);
            tokio::time::timeout(TIMEOUT, self.sample(address, channel, *request))
        });
        let results = join_all(calls).await;
        channels.clear();
        let mut round = SampleRound::new();
        for ((address, request), result) in targets.into_iter().zip(results) {
            let store = StoreId(request.store_id);
            let (channel, sample) = result
                .unwrap_or_else(|timeout| Err(timeout.to_string()))
                .inspect_err(|error| tracing::debug!(%store, %error, "failed to sample a store"))
                .ok()
                .unzip();
            channels.extend(channel.map(|channel| (address, channel)));
            round.insert(store, sample);
        }
        self.slow_requests.lock().retain(|store, _| round.contains_key(store));
        self.history.lock().push(at_ms, round);
    }

    async fn sample(
        &self,
        address: &str,
        channel: Option<Link>,
        request: PerformanceRequest,
    ) -> Result<(Link, PerformanceSample), String> {
        let channel = match channel {
            Some(channel) => channel,
            None => {
                let stores: Vec<String> =
                    self.targets.lock().iter().map(|it| it.0.clone()).collect();
                self.connector.connect(address, Box::pin(std::future::ready(stores))).await?
            }
        };
        let mut client = PerformanceClient::new(channel.clone());
        let mut second = client.clone();
        let (sample, slow) =
            tokio::try_join!(client.sample(request), second.slow_requests(request))
                .map_err(|status| status.to_string())?;
        self.slow_requests.lock().insert(StoreId(request.store_id), slow.into_inner().requests);
        Ok((channel, sample.into_inner()))
    }
}

async fn keep_sampling(sampler: Weak<StoreSampler>) {
    let mut rounds = tokio::time::interval(Duration::from_millis(INTERVAL_MS));
    rounds.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut channels = BTreeMap::new();
    loop {
        rounds.tick().await;
        let Some(sampler) = sampler.upgrade() else { return };
        sampler.round(&mut channels).await;
    }
}
