//! Region lookups at the stores, in tokio's paused time.

use std::{
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use bytes::Bytes;
use futures::{FutureExt as _, future::BoxFuture};
use quorate_client::{
    ClientOptions, Error, RegionInfo, Result,
    simulation::{self, Environment, SendError, TxnLimits},
};
use quorate_proto::wire::metapb;
use quorate_proto::wire::placement::{LocateRequest, LocateResponse};
use quorate_proto::wire::tikvpb::batch_commands_request::request::Cmd as RequestCmd;
use quorate_proto::wire::tikvpb::batch_commands_response::response::Cmd as ResponseCmd;
use quorate_proto::{StoreId, Tso};
use tokio::time::{sleep, sleep_until};

const LEADER: u64 = 90;

/// A hundred stores. s1 is silent, s2 has a removed replica that names s3, and s6 has a follower.
struct Stores {
    /// The round trip to placement, unless it is down.
    placement_ms: Option<u64>,
    has_leader: bool,
    asked: Mutex<Vec<u64>>,
}

fn peer(store_id: u64) -> metapb::Peer {
    metapb::Peer { id: store_id, store_id, ..Default::default() }
}

fn region_on(store: u64) -> metapb::Region {
    let region_epoch = Some(metapb::RegionEpoch { conf_ver: store, version: 1 });
    let end_key = "m".into();
    metapb::Region { id: 1, end_key, region_epoch, peers: vec![peer(store)], ..Default::default() }
}

impl Environment for Stores {
    fn now(&self) -> Instant {
        tokio::time::Instant::now().into_std()
    }

    fn wall_ms(&self) -> u64 {
        0
    }

    fn random(&self) -> u64 {
        7
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'_, ()> {
        sleep(duration).boxed()
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        tokio::spawn(task);
    }

    fn send(
        &self,
        store: StoreId,
        _: RequestCmd,
        _: Instant,
    ) -> BoxFuture<'_, Result<ResponseCmd, SendError>> {
        assert_eq!(store.0, LEADER);
        std::future::ready(Ok(ResponseCmd::RawPut(Default::default()))).boxed()
    }

    fn timestamps(&self, _: u32, _: Duration) -> BoxFuture<'_, Result<Tso>> {
        panic!("a put needs no timestamp");
    }

    fn region(&self, _: Bytes, deadline: Instant) -> BoxFuture<'_, Result<RegionInfo>> {
        Box::pin(async move {
            if let Some(ms) = self.placement_ms {
                sleep(Duration::from_millis(ms)).await;
                return Ok(RegionInfo {
                    region: region_on(LEADER).try_into().unwrap(),
                    leader: None,
                });
            }
            sleep_until(deadline.into()).await;
            Err(Error::Unavailable { what: "placement".into(), last: "no response".into() })
        })
    }

    fn regions_from(
        &self,
        key: Bytes,
        _: usize,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<Vec<RegionInfo>>> {
        let (start_key, end_key) = ("m".into(), Bytes::new());
        let next = metapb::Region { id: 2, start_key, end_key, ..region_on(LEADER) };
        let next = RegionInfo { region: next.try_into().unwrap(), leader: None };
        self.region(key, deadline).map(|first| Ok(vec![first?, next])).boxed()
    }

    fn region_below(&self, end: Bytes, deadline: Instant) -> BoxFuture<'_, Result<RegionInfo>> {
        self.region(end, deadline)
    }

    fn known_stores(&self) -> Vec<StoreId> {
        (1..=100).map(StoreId).collect()
    }

    fn locate(
        &self,
        store: StoreId,
        _: LocateRequest,
        deadline: Instant,
    ) -> BoxFuture<'_, Option<LocateResponse>> {
        self.asked.lock().unwrap().push(store.0);
        let leader = match store.0 {
            1 => return sleep_until(deadline.into()).map(|()| None).boxed(),
            2 => Some(3),
            6 | LEADER if self.has_leader => Some(LEADER),
            _ => None,
        };
        let (region, leader) = (leader.map(region_on), leader.map(peer));
        let response = LocateResponse { region, leader, stores: Vec::new() };
        sleep(Duration::from_millis(1)).map(|()| Some(response)).boxed()
    }
}

/// Runs a put. Returns its result and the stores that were asked for the region.
async fn put(has_placement: bool, has_leader: bool) -> (Result<()>, Vec<u64>) {
    let placement_ms = has_placement.then_some(50);
    let stores = Arc::new(Stores { placement_ms, has_leader, asked: Mutex::default() });
    let client = simulation::client(stores.clone(), ClientOptions::default(), TxnLimits::default());
    let result = client.with_deadline(Duration::from_secs(10)).put("key", "value").await;
    (result, stores.asked.lock().unwrap().clone())
}

#[tokio::test(start_paused = true)]
async fn no_store_is_asked_while_placement_responds() {
    assert_eq!(put(true, true).await, (Ok(()), Vec::new()));
}

#[tokio::test(start_paused = true)]
async fn the_search_follows_hints_past_silent_stores_and_stale_replicas() {
    let (result, asked) = put(false, true).await;
    assert_eq!(result, Ok(()));
    assert!(asked.len() < 16, "{asked:?}");
}

#[tokio::test(start_paused = true)]
async fn a_search_without_a_leader_repeats_and_ends_with_the_error_of_placement() {
    let (result, asked) = put(false, false).await;
    assert!(matches!(result, Err(Error::Unavailable { .. })), "{result:?}");
    assert!((2..=8).contains(&asked.iter().filter(|store| **store == LEADER).count()));
}

#[tokio::test(start_paused = true)]
async fn the_routes_of_a_distant_placement_are_cached_although_the_stores_are_faster() {
    let stores =
        Arc::new(Stores { placement_ms: Some(400), has_leader: true, asked: Mutex::default() });
    let client = simulation::client(stores.clone(), ClientOptions::default(), TxnLimits::default());
    client.put("a", "value").await.unwrap();
    assert!(std::mem::take(&mut *stores.asked.lock().unwrap()).contains(&LEADER));
    sleep(Duration::from_millis(400)).await;
    client.put("z", "value").await.unwrap();
    assert!(stores.asked.lock().unwrap().is_empty());
}
