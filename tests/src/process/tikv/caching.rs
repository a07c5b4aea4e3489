//! A long-lived TiKV-style client. It caches PD members, regions, leaders and store addresses, and
//! refetches them only after an error.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use prost::Message;

use super::{
    Context, GetMembersRequest, GetMembersResponse, GetRegionRequest, GetRegionResponse,
    GetStoreRequest, GetStoreResponse, Peer, RawGetRequest, RawGetResponse, RawPutRequest,
    RawPutResponse, Region, RegionError, RequestHeader, Wire,
};

/// Timeout of one RPC.
const CALL: Duration = Duration::from_secs(2);
/// Pause after a call that failed.
const PAUSE: Duration = Duration::from_millis(20);

/// A TiKV-style client with a region cache. Runs one operation at a time.
pub struct CachingClient {
    /// The last known URLs of the placement members.
    urls: Vec<String>,
    cluster_id: u64,
    pd: Option<Wire>,
    /// Regions by start key, each with its presumed leader.
    regions: BTreeMap<Vec<u8>, (Region, Peer)>,
    stores: BTreeMap<u64, Wire>,
    /// Why the last attempt failed.
    last: String,
}

impl CachingClient {
    /// A client that knows these members of placement, and nothing else.
    pub fn new(urls: Vec<String>) -> CachingClient {
        let (regions, stores) = (BTreeMap::new(), BTreeMap::new());
        CachingClient { urls, cluster_id: 0, pd: None, regions, stores, last: String::new() }
    }

    /// Writes a key, retrying until the write is acknowledged.
    ///
    /// # Panics
    /// If that takes longer than `patience`.
    pub async fn put(&mut self, key: &[u8], value: &[u8], patience: Duration) {
        let make = |context| RawPutRequest {
            context: Some(context),
            key: key.to_vec(),
            value: value.to_vec(),
            cf: String::new(),
        };
        let refused = |answer: &mut RawPutResponse| answer.region_error.take();
        let answer = self.ask("RawPut", key, make, refused, patience).await;
        assert_eq!(answer.error, "", "a put of {key:?}");
    }

    /// Reads a key. Returns `None` if it is absent.
    ///
    /// # Panics
    /// If no leader responds within `patience`.
    pub async fn get(&mut self, key: &[u8], patience: Duration) -> Option<Vec<u8>> {
        let make = |context| RawGetRequest {
            context: Some(context),
            key: key.to_vec(),
            cf: String::new(),
        };
        let refused = |answer: &mut RawGetResponse| answer.region_error.take();
        let answer = self.ask("RawGet", key, make, refused, patience).await;
        assert_eq!(answer.error, "", "a get of {key:?}");
        (!answer.not_found).then_some(answer.value)
    }

    /// Imitates the Go client's periodic refresh: clears the region cache and refetches the
    /// placement members until they include `address`.
    ///
    /// # Panics
    /// If that takes longer than `patience`.
    pub async fn refresh(&mut self, address: &str, patience: Duration) {
        self.regions.clear();
        let deadline = Instant::now() + patience;
        while !self.urls.iter().any(|url| url.ends_with(address)) {
            assert!(
                Instant::now() < deadline,
                "{address} is not in {:?}: {}",
                self.urls,
                self.last
            );
            self.find_leader().await;
            tokio::time::sleep(PAUSE).await;
        }
    }

    async fn ask<Q, A>(
        &mut self,
        name: &str,
        key: &[u8],
        make: impl Fn(Context) -> Q,
        refused: impl Fn(&mut A) -> Option<RegionError>,
        patience: Duration,
    ) -> A
    where
        Q: Message + Send + Sync + 'static,
        A: Message + Default + Send + Sync + 'static,
    {
        let deadline = Instant::now() + patience;
        while Instant::now() < deadline {
            if let Some((store, context)) = self.route(key).await {
                let peer = context.peer.clone().expect("a route has a peer");
                let answer = tokio::time::timeout(CALL, store.kv(name, make(context))).await;
                match answer {
                    Ok(Ok(mut answer)) => match refused(&mut answer) {
                        None => return answer,
                        Some(error) => self.learn(key, peer, error),
                    },
                    Ok(Err(status)) => self.lost(key, peer, status.to_string()),
                    Err(_) => self.lost(key, peer, "timed out".to_owned()),
                }
            }
            tokio::time::sleep(PAUSE).await;
        }
        panic!("a {name} of {:?} took more than {patience:?}: {}", key.escape_ascii(), self.last);
    }

    /// Returns the presumed leader's store for `key`, from the cache or from placement.
    async fn route(&mut self, key: &[u8]) -> Option<(&mut Wire, Context)> {
        let known = self.regions.range(..=key.to_vec()).next_back();
        let holds = |region: &Region| region.end_key.is_empty() || key < region.end_key.as_slice();
        let (region, leader) = match known.filter(|(_, (region, _))| holds(region)) {
            Some((_, known)) => known.clone(),
            None => {
                let region_key = key.to_vec();
                let header = self.header();
                let request = GetRegionRequest { header, region_key };
                let found: GetRegionResponse = self.placement("GetRegion", request).await?;
                let known = (found.region?, found.leader.filter(|leader| leader.store_id != 0)?);
                self.regions.insert(known.0.start_key.clone(), known.clone());
                known
            }
        };
        if !self.stores.contains_key(&leader.store_id) {
            let request = GetStoreRequest { header: self.header(), store_id: leader.store_id };
            let found: GetStoreResponse = self.placement("GetStore", request).await?;
            let address = found.store?.address;
            match tokio::time::timeout(CALL, Wire::connect(&address)).await {
                Ok(Ok(wire)) => _ = self.stores.insert(leader.store_id, wire),
                Ok(Err(_)) | Err(_) => {
                    self.lost(key, leader, format!("cannot connect to {address}"));
                    return None;
                }
            }
        }
        let context = Context {
            region_id: region.id,
            region_epoch: region.region_epoch,
            peer: Some(leader.clone()),
            term: 0,
        };
        self.stores.get_mut(&leader.store_id).map(|store| (store, context))
    }

    fn header(&self) -> Option<RequestHeader> {
        Some(RequestHeader { cluster_id: self.cluster_id })
    }

    /// Updates the cache from a region error. Without a hint, the region is evicted.
    fn learn(&mut self, key: &[u8], asked: Peer, error: RegionError) {
        self.last = format!("{error:?}");
        let at = self.regions.range(..=key.to_vec()).next_back().map(|(start, _)| start.clone());
        let Some(at) = at else { return };
        if let Some(leader) = error.not_leader.and_then(|error| error.leader) {
            if let Some(known) = self.regions.get_mut(&at) {
                known.1 = leader;
            }
            return;
        }
        self.regions.remove(&at);
        if error.store_not_match.is_some() {
            self.stores.remove(&asked.store_id);
        }
        for region in error.epoch_not_match.into_iter().flat_map(|error| error.current_regions) {
            let here = region.peers.iter().find(|peer| peer.store_id == asked.store_id).cloned();
            if let Some(peer) = here {
                self.regions.insert(region.start_key.clone(), (region, peer));
            }
        }
    }

    /// Evicts the store and the region after a failed RPC, since the leader may have moved.
    fn lost(&mut self, key: &[u8], asked: Peer, why: String) {
        self.last = why;
        self.stores.remove(&asked.store_id);
        let at = self.regions.range(..=key.to_vec()).next_back().map(|(start, _)| start.clone());
        at.and_then(|at| self.regions.remove(&at));
    }

    /// Sends one request to the placement leader, which it discovers through the known members.
    async fn placement<Q, A>(&mut self, name: &str, request: Q) -> Option<A>
    where
        Q: Message + Send + Sync + 'static,
        A: Message + Default + Send + Sync + 'static,
    {
        if self.pd.is_none() {
            self.find_leader().await;
            // The request's header was built before the cluster id was known.
            return None;
        }
        match tokio::time::timeout(CALL, self.pd.as_mut()?.pd(name, request)).await {
            Ok(Ok(answer)) => return Some(answer),
            Ok(Err(status)) => self.last = format!("placement: {status}"),
            Err(_) => "placement: timed out".clone_into(&mut self.last),
        }
        self.pd = None;
        None
    }

    async fn find_leader(&mut self) {
        for url in self.urls.clone() {
            let asked = async {
                let mut wire = Wire::connect(&url).await.ok()?;
                let request = GetMembersRequest { header: None };
                wire.pd::<_, GetMembersResponse>("GetMembers", request).await.ok()
            };
            let Ok(Some(answer)) = tokio::time::timeout(CALL, asked).await else { continue };
            let url = |member: &super::Member| member.client_urls.first().cloned();
            self.cluster_id = answer.header.map_or(0, |header| header.cluster_id);
            self.urls = answer.members.iter().filter_map(url).collect();
            let Some(leader) = answer.leader.as_ref().and_then(url) else { continue };
            if let Ok(Ok(wire)) = tokio::time::timeout(CALL, Wire::connect(&leader)).await {
                self.pd = Some(wire);
                return;
            }
        }
        "no reachable placement leader".clone_into(&mut self.last);
    }
}
