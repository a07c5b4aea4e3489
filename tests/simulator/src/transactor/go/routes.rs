//! The region cache and retry loop of the Go client. Unlike the SDK, it marks retries and reads
//! from followers.

use std::cell::RefCell;

use quorate_proto::wire::errorpb;
use quorate_proto::wire::kvrpcpb::TxnContext;
use quorate_proto::wire::tikvpb::batch_commands_request::request::Cmd as RequestCmd;
use quorate_proto::wire::tikvpb::batch_commands_response::response::Cmd as ResponseCmd;
use quorate_proto::{Peer, Region, memcomparable};

use crate::client::host::{IoRequest, REQUEST_TIMEOUT, SimHandle};
use crate::event_queue::MS;
use crate::messages::{Body, PdReply, PdRequest};

/// How long a request is retried.
const RETRY_TIMEOUT: u64 = 5_000 * MS;

/// A region and its leader, as the client knows them.
#[derive(Clone)]
pub(super) struct CachedRegion {
    pub(super) region: Region,
    leader: Option<Peer>,
}

impl CachedRegion {
    pub(super) fn has(&self, user_key: &[u8]) -> bool {
        self.region.range.contains(&memcomparable::encode(user_key))
    }

    /// Returns the region's exclusive end as a user key, or empty if it is unbounded.
    pub(super) fn end(&self) -> Vec<u8> {
        let end = memcomparable::up(&self.region.range.end);
        if end.is_empty() {
            end
        } else {
            memcomparable::decode(&end).expect("`memcomparable::up` should return a valid encoding")
        }
    }
}

/// The request's outcome is unknown.
#[derive(Debug)]
pub(super) struct Undetermined;

/// A client's region cache.
#[derive(Default)]
pub(super) struct RegionCache {
    known: RefCell<Vec<CachedRegion>>,
}

impl RegionCache {
    pub(super) async fn find(&self, sim: &SimHandle, user_key: &[u8]) -> CachedRegion {
        let key = memcomparable::encode(user_key);
        loop {
            let known =
                self.known.borrow().iter().find(|route| route.region.range.contains(&key)).cloned();
            if let Some(route) = known {
                return route;
            }
            let request = PdRequest::Region(key.clone().into());
            let parse = |reply| if let PdReply::Region(found) = reply { found } else { None };
            if let Some((region, leader)) = sim.ask_placement(request, u64::MAX, parse).await {
                self.forget(&region);
                self.known.borrow_mut().push(CachedRegion { region, leader });
            }
        }
    }

    fn forget(&self, region: &Region) {
        self.known.borrow_mut().retain(|known| !known.region.range.overlaps(&region.range));
    }

    /// Sends a request to the leader of a key's region, retrying on region errors. `make` builds
    /// each attempt from the route and the context.
    pub(super) async fn call(
        &self,
        sim: &SimHandle,
        user_key: &[u8],
        make: impl Fn(&CachedRegion, TxnContext) -> RequestCmd,
    ) -> Result<ResponseCmd, Undetermined> {
        // Occasionally set `replica_read`, to check that a follower still rejects writes.
        self.send(sim, user_key, 16, make).await
    }

    /// Like [`Self::call`], but often asks a follower first.
    pub(super) async fn read(
        &self,
        sim: &SimHandle,
        user_key: &[u8],
        make: impl Fn(&CachedRegion, TxnContext) -> RequestCmd,
    ) -> Result<ResponseCmd, Undetermined> {
        self.send(sim, user_key, 3, make).await
    }

    /// Sends a request with retries. The first attempt goes to a random replica with probability
    /// 1 / `replica_odds`.
    async fn send(
        &self,
        sim: &SimHandle,
        user_key: &[u8],
        replica_odds: u32,
        make: impl Fn(&CachedRegion, TxnContext) -> RequestCmd,
    ) -> Result<ResponseCmd, Undetermined> {
        let (until, mut is_retry_request) = (sim.now() + RETRY_TIMEOUT, false);
        while sim.now() < until {
            let route = self.find(sim, user_key).await;
            let peers = &route.region.peers;
            let random_peer = peers[sim.random_below(peers.len() as u64) as usize];
            let replica_read = !is_retry_request && sim.once_in(replica_odds);
            let peer = route.leader.filter(|_| !replica_read).unwrap_or(random_peer);
            let context = TxnContext {
                region_id: route.region.id.0,
                region_epoch: Some(route.region.epoch.into()),
                peer: Some(peer.into()),
                is_retry_request,
                replica_read,
                ..TxnContext::default()
            };
            let request = make(&route, context);
            let result =
                sim.io(IoRequest::Store(peer.store, Box::new(request)), REQUEST_TIMEOUT).await;
            is_retry_request = true;
            let Some(Body::KvResponse { response: Some(mut response), .. }) = result else {
                self.forget(&route.region);
                sim.sleep(10).await;
                continue;
            };
            match region_error(&mut response) {
                None => return Ok(*response),
                // A split separated the request's keys. Treat this as a client crash.
                Some(error) if error.key_not_in_region.is_some() => return Err(Undetermined),
                Some(error) => self.on_region_error(&route, &error),
            }
            sim.sleep(10).await;
        }
        Err(Undetermined)
    }

    fn on_region_error(&self, route: &CachedRegion, error: &errorpb::Error) {
        self.forget(&route.region);
        let leader = error.not_leader.as_ref().and_then(|reported| reported.leader);
        if let Some(leader) = leader.and_then(|leader| Peer::try_from(leader).ok()) {
            let region = route.region.clone();
            self.known.borrow_mut().push(CachedRegion { region, leader: Some(leader) });
        }
    }
}

fn region_error(response: &mut ResponseCmd) -> Option<Box<errorpb::Error>> {
    match response {
        ResponseCmd::Get(response) => response.region_error.take(),
        ResponseCmd::BatchGet(response) => response.region_error.take(),
        ResponseCmd::Scan(response) => response.region_error.take(),
        ResponseCmd::Prewrite(response) => response.region_error.take(),
        ResponseCmd::Commit(response) => response.region_error.take(),
        ResponseCmd::BatchRollback(response) => response.region_error.take(),
        ResponseCmd::CheckTxnStatus(response) => response.region_error.take(),
        ResponseCmd::CheckSecondaryLocks(response) => response.region_error.take(),
        ResponseCmd::ResolveLock(response) => response.region_error.take(),
        ResponseCmd::Cleanup(response) => response.region_error.take(),
        ResponseCmd::PessimisticLock(response) => response.region_error.take(),
        ResponseCmd::PessimisticRollback(response) => response.region_error.take(),
        ResponseCmd::TxnHeartBeat(response) => response.region_error.take(),
        other => panic!("unexpected response {other:?}"),
    }
}
