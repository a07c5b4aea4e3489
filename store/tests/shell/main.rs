//! Tests of a whole store on RocksDB and real sockets, against a fake placement.

#![allow(clippy::unwrap_used)]

mod placement;

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use quorate_proto::version::FLOOR_VERSION;
use quorate_proto::wire::health::HealthCheckRequest;
use quorate_proto::wire::health::health_client::HealthClient;
use quorate_proto::wire::kvrpcpb::{Context, RawGetRequest, RawGetResponse, RawPutRequest};
use quorate_proto::wire::metapb;
use quorate_proto::wire::placement::order::Step;
use quorate_proto::wire::placement::{ChangeConfigRequest, ConfigEntry, Order, SplitStep};
use quorate_proto::wire::tikvpb::BatchCommandsRequest;
use quorate_proto::wire::tikvpb::batch_commands_request::{Request, request};
use quorate_proto::wire::tikvpb::batch_commands_response::response;
use quorate_proto::wire::tikvpb::tikv_client::TikvClient;
use quorate_server::config::ConfigSource;
use quorate_store::{StoreConfig, StoreError, run};
use quorate_test_support::http::{HttpPage, get_async};
use tokio::sync::oneshot;
use tonic::transport::Channel;

use self::placement::FakePlacement;

/// A timeout that no step of these tests should reach.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Settings that cannot be read or changed at runtime.
struct FixedSettings;

impl ConfigSource<StoreConfig> for FixedSettings {
    fn get(&self, _: &[String]) -> Result<Vec<ConfigEntry>, String> {
        Err("the settings are fixed".to_owned())
    }

    fn change(
        &self,
        _: &ChangeConfigRequest,
        _: &dyn Fn(&StoreConfig, &str),
    ) -> Result<Vec<ConfigEntry>, String> {
        self.get(&[])
    }
}

/// A store on a thread of its own.
struct RunningStore {
    stop: oneshot::Sender<()>,
    exit_result: oneshot::Receiver<Result<(), StoreError>>,
}

impl RunningStore {
    fn start(config: StoreConfig) -> Self {
        let (stop, stopped) = oneshot::channel::<()>();
        let (exit_sender, exit_result) = oneshot::channel();
        std::thread::spawn(move || {
            let shutdown = async {
                let _ = stopped.await;
            };
            let result = run(config, Arc::new(FixedSettings), |_| Box::pin(shutdown));
            let _ = exit_sender.send(result);
        });
        Self { stop, exit_result }
    }

    async fn stop(self) {
        self.stop.send(()).expect("the store should still be running");
        tokio::time::timeout(TIMEOUT, self.exit_result).await.unwrap().unwrap().unwrap();
    }

    /// Waits for the store to fail, and returns its error message.
    async fn wait_for_failure(self) -> String {
        let exit_result = tokio::time::timeout(TIMEOUT, self.exit_result).await.unwrap().unwrap();
        exit_result.unwrap_err().to_string()
    }
}

fn config(data: &Path, placement: &str) -> StoreConfig {
    StoreConfig {
        listen: "127.0.0.1:0".to_owned(),
        status_address: "127.0.0.1:0".to_owned(),
        placement: vec![placement.to_owned()],
        data: data.to_owned(),
        report_interval_ms: 100,
        ..StoreConfig::default()
    }
}

async fn connect(address: &str) -> Channel {
    let endpoint = Channel::from_shared(format!("http://{address}")).unwrap();
    let attempts = async {
        loop {
            if let Ok(channel) = endpoint.connect().await {
                return channel;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, attempts).await.unwrap()
}

async fn http(address: &str, path: &str) -> HttpPage {
    get_async(address, path).await.unwrap()
}

fn context(region: &metapb::Region) -> Option<Context> {
    Some(Context {
        region_id: region.id,
        region_epoch: region.region_epoch,
        peer: region.peers.first().copied(),
        ..Context::default()
    })
}

/// Repeats a get until the region has a leader.
async fn get(
    client: &mut TikvClient<Channel>,
    region: &metapb::Region,
    key: &'static str,
) -> RawGetResponse {
    let attempts = async {
        loop {
            let get_request =
                RawGetRequest { context: context(region), key: key.into(), ..Default::default() };
            let response = client.raw_get(get_request).await.unwrap().into_inner();
            match &response.region_error {
                Some(error)
                    if error.not_leader.is_some() || error.read_index_not_ready.is_some() =>
                {
                    tokio::time::sleep(Duration::from_millis(20)).await;
                }
                _ => return response,
            }
        }
    };
    tokio::time::timeout(TIMEOUT, attempts).await.unwrap()
}

#[tokio::test]
async fn a_store_joins_serves_splits_restarts_alone_and_is_refused_by_another_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("store-1");
    let placement = FakePlacement::start(7, 1).await;
    // The store restarts on this port. The kernel could reassign an ephemeral one meanwhile.
    let listen = format!("127.0.0.1:{}", quorate_test_support::free_port());
    let store = RunningStore::start(StoreConfig { listen, ..config(&data, &placement.address) });

    // The store waits for a second store to join, then creates the first region and leads it.
    let first = placement.until("the store leads its region", |state| state.regions().pop()).await;
    let join = placement.state.lock().joins.pop().unwrap();
    let mut client = TikvClient::new(connect(&join.address).await);
    let put = RawPutRequest {
        context: context(&first),
        key: "apple".into(),
        value: "red".into(),
        ..Default::default()
    };
    let response = client.raw_put(put).await.unwrap().into_inner();
    assert_eq!((response.region_error, response.error.as_str()), (None, ""));
    assert_eq!(get(&mut client, &first, "apple").await.value, "red");

    // A batched stream returns the same value.
    let get_request =
        RawGetRequest { context: context(&first), key: "apple".into(), ..Default::default() };
    let message = BatchCommandsRequest {
        requests: vec![Request { cmd: Some(request::Cmd::RawGet(get_request)) }],
        request_ids: vec![42],
        ..Default::default()
    };
    let outbound =
        futures::StreamExt::chain(futures::stream::iter([message]), futures::stream::pending());
    let mut stream = client.batch_commands(outbound).await.unwrap().into_inner();
    let message = stream.message().await.unwrap().unwrap();
    assert_eq!(message.request_ids, [42]);
    let Some(response::Cmd::RawGet(found)) = &message.responses[0].cmd else { panic!() };
    assert_eq!(found.value, "red");

    // The health service and the status pages respond.
    let mut health = HealthClient::new(connect(&join.address).await);
    let response = health.check(HealthCheckRequest::default()).await.unwrap().into_inner();
    assert_eq!(response.status, 1, "expected the health status SERVING");
    // A probe can time out.
    let ready = async {
        while http(&join.status_address, "/ready").await.status != 200 {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, ready).await.expect("the store should become ready");
    let page = http(&join.status_address, "/health?regions=1").await.body;
    assert!(page.contains("\"id\":1") && page.contains("\"is_leader\":true"), "{page}");
    let page = http(&join.status_address, "/metrics").await.body;
    let line = "quorate_store_requests_total{kind=\"raw_put\",outcome=\"ok\"} 1";
    assert!(page.lines().any(|found| found == line), "{page}");

    // A second process on the same data directory is refused.
    let refusal = RunningStore::start(config(&data, &placement.address)).wait_for_failure().await;
    assert!(refusal.contains("in use by another process"), "{refusal}");

    // The store splits on placement's order, and reports both parts.
    let keys = vec!["m".into()];
    let step = SplitStep { region_id: first.id, epoch: first.region_epoch, keys, load_parts: 0 };
    let reason = "requested by the test".to_owned();
    placement.send_order(Order { operator_id: 1, reason, step: Some(Step::Split(step)) });
    let regions = placement
        .until("both parts are reported", |state| {
            Some(state.regions()).filter(|all| all.len() == 2)
        })
        .await;
    assert_eq!((&*regions[0].end_key, &*regions[1].start_key), (&b"m"[..], &b"m"[..]));
    assert_eq!(get(&mut client, &regions[0], "apple").await.value, "red");
    let stale = get(&mut client, &first, "apple").await.region_error.unwrap();
    assert_eq!(stale.epoch_not_match.unwrap().current_regions.len(), 2);

    // The store stops although a stream is open, and restarts without placement.
    store.stop().await;
    placement
        .until("the store reports that it is stopping", |state| {
            state.reports.last().is_some_and(|report| report.stopping).then_some(())
        })
        .await;
    let stopped_placement = placement.address.clone();
    placement.kill().await;
    let restart_config =
        StoreConfig { listen: join.address.clone(), ..config(&data, &stopped_placement) };
    let store = RunningStore::start(restart_config);
    let mut client = TikvClient::new(connect(&join.address).await);
    assert_eq!(get(&mut client, &regions[0], "apple").await.value, "red");
    store.stop().await;

    let other = FakePlacement::start(8, 0).await;
    let refusal = RunningStore::start(config(&data, &other.address)).wait_for_failure().await;
    assert!(refusal.contains("belongs to cluster 7"), "{refusal}");
}

#[tokio::test]
async fn a_store_that_waits_for_placement_can_be_stopped() {
    let dir = tempfile::tempdir().unwrap();
    let placement = FakePlacement::start(7, u32::MAX).await;
    let store = RunningStore::start(config(dir.path(), &placement.address));
    let status = placement
        .until("the store has joined", |state| Some(state.joins.last()?.status_address.clone()))
        .await;
    let address = placement.state.lock().joins[0].address.clone();
    assert!(!address.ends_with(":0"), "the store must advertise the port that it has bound");
    let ready = http(&status, "/ready").await;
    assert_eq!(ready.status, 503, "{}", ready.body);
    store.stop().await;
}

#[tokio::test]
async fn a_new_store_joins_an_old_cluster_only_after_its_raise_to_the_floor() {
    let dir = tempfile::tempdir().unwrap();
    let placement = FakePlacement::start(7, 0).await;
    placement.state.lock().cluster_version = FLOOR_VERSION - 1;
    let status = format!("127.0.0.1:{}", quorate_test_support::free_port());
    let status_address = status.clone();
    let store = RunningStore::start(StoreConfig {
        status_address,
        ..config(dir.path(), &placement.address)
    });
    placement.until("the store polls again", |state| (state.polls > 1).then_some(())).await;
    assert_eq!(placement.state.lock().joins, []);
    let ready = http(&status, "/ready").await;
    assert!(ready.status == 503 && ready.body.contains("has version 18"), "{ready:?}");

    placement.state.lock().cluster_version = FLOOR_VERSION;
    placement.until("the store leads its region", |state| state.regions().pop()).await;
    store.stop().await;
}
