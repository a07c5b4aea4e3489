//! A long-lived TiKV-style client. It caches PD members, regions, leaders and store addresses, and
//! refetches them only after an error.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use prost::Message;

use super::{
    Context, GetMembersRequest, GetMembersResponse, GetRegionRequest, GetRegionResponse,
    GetStoreRequest, GetStoreResponse, Peer, RawGetRequest, RawGetResponse, RawPutRequest,
    RawPutResponse, Region, RegionError, RequestHeader, TikvConnection,
};

/// Timeout of one RPC.
const RPC_TIMEOUT: Duration = Duration::from_secs(2);
/// Pause after a call that failed.
const PAUSE: Duration = Duration::from_millis(20);

/// A TiKV-style client with a region cache. Runs one operation at a time.
pub struct CachingClient {
    /// The last known URLs of the placement members.
    urls: Vec<String>,
    cluster_id: u64,
    pd: Option<TikvConnection>,
    /// Regions by start key, each with its presumed leader.
    regions: BTreeMap<Vec<u8>, (Region, Peer)>,
    stores: BTreeMap<u64, TikvConnection>,
    /// Why the last attempt failed.
    last_error: String,
}

impl CachingClient {
    /// Creates a client with empty caches, given the URLs of placement members.
    pub fn new(urls: Vec<String>) -> CachingClient {
        let (regions, stores) = (BTreeMap::new(), BTreeMap::new());
        CachingClient { urls, cluster_id: 0, pd: None, regions, stores, last_error: String::new() }
    }

    /// Writes a key, retrying until the write is acknowledged.
    ///
    /// # Panics
    /// If that takes longer than `timeout`.
    pub async fn put(&mut self, key: &[u8], value: &[u8], timeout: Duration) {
        let make = |context| RawPutRequest {
            context: Some(context),
            key: key.to_vec(),
            value: value.to_vec(),
            cf: String::new(),
        };
        let take_region_error = |response: &mut RawPutResponse| response.region_error.take();
        let response = self.call_with_retry("RawPut", key, make, take_region_error, timeout).await;
        assert_eq!(response.error, "", "put of {key:?} failed");
    }

    /// Reads a key. Returns `None` if it is absent.
    ///
    /// # Panics
    /// If no leader responds within `timeout`.
    pub async fn get(&mut self, key: &[u8], timeout: Duration) -> Option<Vec<u8>> {
        let make = |context| RawGetRequest {
            context: Some(context),
            key: key.to_vec(),
            cf: String::new(),
        };
        let take_region_error = |response: &mut RawGetResponse| response.region_error.take();
        let response = self.call_with_retry("RawGet", key, make, take_region_error, timeout).await;
        assert_eq!(response.error, "", "get of {key:?} failed");
        (!response.not_found).then_some(response.value)
    }

    /// Imitates the Go client's periodic refresh: clears the region cache and refetches the
    /// placement members until they include `address`.
    ///
    /// # Panics
    /// If that takes longer than `timeout`.
    pub async fn refresh(&mut self, address: &str, timeout: Duration) {
        self.regions.clear();
        let deadline = Instant::now() + timeout;
        while !self.urls.iter().any(|url| url.ends_with(address)) {
            assert!(
                Instant::now() < deadline,
                "{address} is not in {:?}: {}",
                self.urls,
                self.last_error
            );
            self.find_leader().await;
            tokio::time::sleep(PAUSE).await;
        }
    }

    async fn call_with_retry<Q, A>(
        &mut self,
        name: &str,
        key: &[u8],
        make: impl Fn(Context) -> Q,
        take_region_error: impl Fn(&mut A) -> Option<RegionError>,
        timeout: Duration,
    ) -> A
    where
        Q: Message + Send + Sync + 'static,
        A: Message + Default + Send + Sync + 'static,
    {
        let deadline = Instant::now() + timeout;
        while Instant::now() < deadline {
            if let Some((store, context)) = self.route(key).await {
                let peer = context.peer.clone().expect("a route has a peer");
                let response =
                    tokio::time::timeout(RPC_TIMEOUT, store.kv(name, make(context))).await;
                match response {
                    Ok(Ok(mut response)) => match take_region_error(&mut response) {
                        None => return response,
                        Some(error) => self.on_region_error(key, peer, error),
                    },
                    Ok(Err(status)) => self.on_rpc_failure(key, peer, status.to_string()),
                    Err(_) => self.on_rpc_failure(key, peer, "timed out".to_owned()),
                }
            }
            tokio::time::sleep(PAUSE).await;
        }
        panic!(
            "a {name} of {:?} took more than {timeout:?}: {}",
            key.escape_ascii(),
            self.last_error
        );
    }

    /// Returns the presumed leader's store for `key`, from the cache or from placement.
    async fn route(&mut self, key: &[u8]) -> Option<(&mut TikvConnection, Context)> {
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
            match tokio::time::timeout(RPC_TIMEOUT, TikvConnection::connect(&address)).await {
                Ok(Ok(connection)) => _ = self.stores.insert(leader.store_id, connection),
                Ok(Err(_)) | Err(_) => {
                    self.on_rpc_failure(key, leader, format!("cannot connect to {address}"));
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
    fn on_region_error(&mut self, key: &[u8], attempted: Peer, error: RegionError) {
        self.last_error = format!("{error:?}");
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
            self.stores.remove(&attempted.store_id);
        }
        for region in error.epoch_not_match.into_iter().flat_map(|error| error.current_regions) {
            let same_store_peer =
                region.peers.iter().find(|peer| peer.store_id == attempted.store_id).cloned();
            if let Some(peer) = same_store_peer {
                self.regions.insert(region.start_key.clone(), (region, peer));
            }
        }
    }

    /// Evicts the store and the region after a failed RPC, since the leader may have moved.
    fn on_rpc_failure(&mut self, key: &[u8], attempted: Peer, why: String) {
        self.last_error = why;
        self.stores.remove(&attempted.store_id);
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
        match tokio::time::timeout(RPC_TIMEOUT, self.pd.as_mut()?.pd(name, request)).await {
            Ok(Ok(response)) => return Some(response),
            Ok(Err(status)) => self.last_error = format!("placement: {status}"),
            Err(_) => "placement: timed out".clone_into(&mut self.last_error),
        }
        self.pd = None;
        None
    }

    async fn find_leader(&mut self) {
        for url in self.urls.clone() {
            let get_members = async {
                let mut connection = TikvConnection::connect(&url).await.ok()?;
                let request = GetMembersRequest { header: None };
                connection.pd::<_, GetMembersResponse>("GetMembers", request).await.ok()
            };
            let Ok(Some(response)) = tokio::time::timeout(RPC_TIMEOUT, get_members).await else {
                continue;
            };
            let url = |member: &super::Member| member.client_urls.first().cloned();
            self.cluster_id = response.header.map_or(0, |header| header.cluster_id);
            self.urls = response.members.iter().filter_map(url).collect();
            let Some(leader) = response.leader.as_ref().and_then(url) else { continue };
            if let Ok(Ok(connection)) =
                tokio::time::timeout(RPC_TIMEOUT, TikvConnection::connect(&leader)).await
            {
                self.pd = Some(connection);
                return;
            }
        }
        "no reachable placement leader".clone_into(&mut self.last_error);
    }
}
