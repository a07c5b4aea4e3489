//! Queries for region and store metadata, over the PD protocol.

use std::time::{Duration, Instant};

use bytes::Bytes;
use quorate_proto::{
    Peer, Region, RegionId, StoreId, key, limits,
    wire::{
        metapb,
        pdpb::{self, pd_client::PdClient},
    },
};
use tonic::{Response, Status};

use super::{PlacementClient, RegionInfo, Timestamp};
use crate::{
    base::{
        bytes::IntoBytes,
        error::{Error, Result},
    },
    connection::link::Link,
};

/// Maximum regions per response.
const PAGE: usize = 1_024;
/// Maximum response size, enough for a page of regions with long keys.
const DECODE_BYTES: usize = 32 * 1024 * 1024;

impl PlacementClient {
    /// Returns placement's members and leader.
    ///
    /// # Errors
    /// [`Error::Unavailable`] if no leader responds within the deadline.
    pub async fn members(&self) -> Result<pdpb::GetMembersResponse> {
        let call = |channel| async move {
            pd(channel).get_members(pdpb::GetMembersRequest { header: None }).await
        };
        self.core.call("members", self.deadline(), call).await
    }

    /// Returns the region that contains `key`.
    ///
    /// # Errors
    /// [`Error::Unavailable`] if no leader responds, or the cluster is not bootstrapped, within the
    /// deadline.
    pub async fn get_region<K>(&self, key: impl IntoBytes<K>) -> Result<RegionInfo> {
        self.region_until(key.into_owned_bytes(), self.deadline()).await
    }

    /// Returns the region with this id, if it exists.
    ///
    /// # Errors
    /// As [`Self::get_region`].
    pub async fn get_region_by_id(&self, id: RegionId) -> Result<Option<RegionInfo>> {
        let call = |channel| {
            let request =
                pdpb::GetRegionByIdRequest { header: self.core.header(), region_id: id.0 };
            async move {
                let response = pd(channel).get_region_by_id(request).await?.into_inner();
                if error_type(response.header.as_ref()) == Some(pdpb::ErrorType::RegionNotFound) {
                    return Ok(Response::new(None));
                }
                check_header(response.header.as_ref())?;
                match response.region {
                    Some(region) => Ok(Response::new(Some(parse(region, response.leader)?))),
                    None => Ok(Response::new(None)),
                }
            }
        };
        self.core.call("get_region_by_id", self.deadline(), call).await
    }

    /// Returns the regions that overlap `[start, end)` in key order, fetching them in pages. An
    /// empty `end` is unbounded, and a `limit` of 0 is unlimited.
    ///
    /// # Errors
    /// As [`Self::get_region`].
    pub async fn scan_regions<S, E>(
        &self,
        start: impl IntoBytes<S>,
        end: impl IntoBytes<E>,
        limit: usize,
    ) -> Result<Vec<RegionInfo>> {
        let (mut cursor, end) = (start.into_owned_bytes(), end.into_owned_bytes());
        let deadline = self.deadline();
        let mut found: Vec<RegionInfo> = Vec::new();
        loop {
            let page_limit = if limit == 0 { PAGE } else { (limit - found.len()).min(PAGE) };
            let page =
                self.regions_until(cursor.clone(), end.clone(), page_limit, deadline).await?;
            let Some(last) = page.last() else { return Ok(found) };
            let next = last.region.range.end.clone();
            found.extend(page);
            let is_last_page =
                next.is_empty() || (!end.is_empty() && next >= end) || next <= cursor;
            if is_last_page || found.len() == limit {
                return Ok(found);
            }
            cursor = next;
        }
    }

    /// Returns the store with this id.
    ///
    /// # Errors
    /// As [`Self::get_region`]; [`Error::Refused`] if there is no such store.
    pub async fn get_store(&self, id: StoreId) -> Result<metapb::Store> {
        self.store_until(id, self.deadline()).await
    }

    /// Returns all stores, including removed ones.
    ///
    /// # Errors
    /// As [`Self::get_region`].
    pub async fn get_all_stores(&self) -> Result<Vec<metapb::Store>> {
        self.stores_until(self.deadline()).await
    }

    /// Like [`Self::get_all_stores`], but retries until `deadline`.
    pub(crate) async fn stores_until(&self, deadline: Instant) -> Result<Vec<metapb::Store>> {
        let call = |channel| {
            let request = pdpb::GetAllStoresRequest {
                header: self.core.header(),
                exclude_tombstone_stores: false,
            };
            async move {
                let response = pd(channel).get_all_stores(request).await?.into_inner();
                check_header(response.header.as_ref())?;
                Ok(Response::new(response.stores))
            }
        };
        self.core.call("get_all_stores", deadline, call).await
    }

    /// Returns the transaction safe point: the oldest timestamp at which transactional keys can be
    /// read.
    ///
    /// # Errors
    /// As [`Self::get_region`].
    pub async fn safe_point(&self) -> Result<Timestamp> {
        let call = |channel| {
            let request =
                pdpb::GetGcStateRequest { header: self.core.header(), keyspace_scope: None };
            async move {
                let response = pd(channel).get_gc_state(request).await?.into_inner();
                check_header(response.header.as_ref())?;
                let safe_point = response.gc_state.map_or(0, |state| state.txn_safe_point);
                Ok(Response::new(Timestamp::from_u64(safe_point)))
            }
        };
        self.core.call("safe_point", self.deadline(), call).await
    }

    /// Sets the service GC safe point of `service`, which keeps the MVCC versions visible at `at`
    /// for `ttl` (in whole seconds). A zero `ttl` removes it. Returns the minimum safe point; if
    /// that is above `at`, those versions may already have been collected.
    ///
    /// # Errors
    /// As [`Self::get_region`].
    pub async fn hold_safe_point(
        &self,
        service: &str,
        at: Timestamp,
        ttl: Duration,
    ) -> Result<Timestamp> {
        let call = |channel| {
            let request = pdpb::UpdateServiceGcSafePointRequest {
                header: self.core.header(),
                service_id: service.to_owned().into(),
                ttl: i64::try_from(ttl.as_secs()).unwrap_or(i64::MAX),
                safe_point: at.as_u64(),
            };
            async move {
                let response =
                    pd(channel).update_service_gc_safe_point(request).await?.into_inner();
                check_header(response.header.as_ref())?;
                Ok(Response::new(Timestamp::from_u64(response.min_safe_point)))
            }
        };
        self.core.call("hold_safe_point", self.deadline(), call).await
    }

    /// Like [`Self::get_region`], but retries until `deadline`.
    pub(crate) async fn region_until(&self, key: Bytes, deadline: Instant) -> Result<RegionInfo> {
        let call = |channel| {
            let request =
                pdpb::GetRegionRequest { header: self.core.header(), region_key: key.clone() };
            async move { region(pd(channel).get_region(request).await?.into_inner()) }
        };
        self.core.call("get_region", deadline, call).await
    }

    /// Returns the region that contains the keys just below `end`, or the last region if `end` is
    /// empty.
    pub(crate) async fn region_below_until(
        &self,
        end: Bytes,
        deadline: Instant,
    ) -> Result<RegionInfo> {
        if end.is_empty() {
            // This key is greater than every valid key, so it is in the last region.
            let beyond = Bytes::from(vec![0xff; limits::MAX_KEY_BYTES + 1]);
            return self.region_until(beyond, deadline).await;
        }
        let info = self.region_until(end.clone(), deadline).await?;
        if info.region.range.start < end {
            return Ok(info);
        }
        let call = |channel| {
            let request =
                pdpb::GetRegionRequest { header: self.core.header(), region_key: end.clone() };
            async move { region(pd(channel).get_prev_region(request).await?.into_inner()) }
        };
        self.core.call("get_prev_region", deadline, call).await
    }

    /// Returns one page of [`Self::scan_regions`].
    pub(crate) async fn regions_until(
        &self,
        start: Bytes,
        end: Bytes,
        limit: usize,
        deadline: Instant,
    ) -> Result<Vec<RegionInfo>> {
        let call = |channel| {
            let request = pdpb::ScanRegionsRequest {
                header: self.core.header(),
                start_key: start.clone(),
                limit: i32::try_from(limit).unwrap_or(i32::MAX),
                end_key: end.clone(),
            };
            async move {
                let response = pd(channel).scan_regions(request).await?.into_inner();
                check_header(response.header.as_ref())?;
                let parsed: Result<Vec<_>, Status> = if response.regions.is_empty() {
                    let leaders =
                        response.leaders.into_iter().map(Some).chain(std::iter::repeat(None));
                    let metas = response.region_metas.into_iter();
                    metas.zip(leaders).map(|(region, leader)| parse(region, leader)).collect()
                } else {
                    let missing = || Status::internal("a response entry has no region");
                    let parse_one = |entry: pdpb::Region| {
                        parse(entry.region.ok_or_else(missing)?, entry.leader)
                    };
                    response.regions.into_iter().map(parse_one).collect()
                };
                parsed.map(Response::new)
            }
        };
        self.core.call("scan_regions", deadline, call).await
    }

    /// Like [`Self::get_store`], but retries until `deadline`.
    pub(crate) async fn store_until(
        &self,
        id: StoreId,
        deadline: Instant,
    ) -> Result<metapb::Store> {
        let call = |channel| {
            let request = pdpb::GetStoreRequest { header: self.core.header(), store_id: id.0 };
            async move {
                let response = pd(channel).get_store(request).await?.into_inner();
                check_header(response.header.as_ref())?;
                let store = response.store.filter(|store| store.id == id.0);
                store
                    .map(Response::new)
                    .ok_or_else(|| Status::not_found(format!("{id} is not in the cluster")))
            }
        };
        self.core.call("get_store", deadline, call).await
    }
}

impl RegionInfo {
    /// Returns the region's leader.
    ///
    /// # Errors
    /// [`Error::Unavailable`] if no leader is known.
    pub fn leader(&self) -> Result<Peer> {
        self.leader.ok_or_else(|| Error::Unavailable {
            what: format!("the leader of {}", self.region.id),
            last: "no leader is currently known to placement".to_owned(),
        })
    }
}

fn pd(channel: Link) -> PdClient<Link> {
    PdClient::new(channel).max_decoding_message_size(DECODE_BYTES)
}

fn error_type(header: Option<&pdpb::ResponseHeader>) -> Option<pdpb::ErrorType> {
    header.and_then(|header| header.error.as_ref()).map(pdpb::Error::r#type)
}

/// Converts the error in a response header to a gRPC status, so that the retry loop handles header
/// errors and RPC errors in the same way.
fn check_header(header: Option<&pdpb::ResponseHeader>) -> Result<(), Status> {
    let message = || {
        let error = header.and_then(|header| header.error.as_ref());
        error.map_or_else(String::new, |error| error.message.clone())
    };
    match error_type(header) {
        None | Some(pdpb::ErrorType::Ok) => Ok(()),
        // These errors are transient: the cluster is being bootstrapped, or the leader is changing.
        Some(pdpb::ErrorType::NotBootstrapped) => {
            Err(Status::aborted(format!("the cluster is not bootstrapped yet: {}", message())))
        }
        Some(pdpb::ErrorType::Unknown | pdpb::ErrorType::RegionNotFound) => {
            Err(Status::aborted(message()))
        }
        Some(
            pdpb::ErrorType::StoreTombstone
            | pdpb::ErrorType::AlreadyBootstrapped
            | pdpb::ErrorType::IncompatibleVersion,
        ) => Err(Status::failed_precondition(message())),
    }
}

fn region(response: pdpb::GetRegionResponse) -> Result<Response<RegionInfo>, Status> {
    check_header(response.header.as_ref())?;
    let region =
        response.region.ok_or_else(|| Status::aborted("placement has no region for the key"))?;
    parse(region, response.leader).map(Response::new)
}

fn parse(region: metapb::Region, leader: Option<metapb::Peer>) -> Result<RegionInfo, Status> {
    let region = Region::try_from(region).map_err(|invalid| {
        Status::aborted(format!("a region from placement is invalid: {invalid}"))
    })?;
    // A leader with id 0 means that the leader is unknown.
    let leader = leader.and_then(|peer| Peer::try_from(peer).ok());
    Ok(RegionInfo { region, leader })
}

/// Formats the region's id, range and leader.
impl std::fmt::Display for RegionInfo {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Region { id, range, .. } = &self.region;
        match self.leader {
            Some(leader) => write!(f, "{id} {range} led by {}", leader.store),
            None => write!(f, "{id} [{}, …) without a leader", key::display(&range.start)),
        }
    }
}
