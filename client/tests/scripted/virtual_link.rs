//! Connects a client to a [`MockCluster`] without sockets, for tests in tokio's paused time.
//!
//! Messages take no time, so the step at which a deadline expires depends only on the script.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use futures::{
    FutureExt as _,
    future::{BoxFuture, ready},
};
use quorate_client::{
    Client, ClientOptions, RegionInfo, Result,
    simulation::{self, Environment, SendError, TxnLimits},
};
use quorate_proto::wire::tikvpb::batch_commands_request::request::Cmd as RequestCmd;
use quorate_proto::wire::tikvpb::batch_commands_response::response::Cmd as ResponseCmd;
use quorate_proto::{StoreId, Tso};

use crate::{
    cluster::{MockCluster, Shared},
    store::{Handled, Store},
};

struct VirtualLink {
    origin: Instant,
    state: Shared,
}

impl MockCluster {
    /// Returns a client that calls the mock stores directly.
    pub(crate) fn virtual_client(&self, options: ClientOptions) -> Client {
        let origin = tokio::time::Instant::now().into_std();
        let link = VirtualLink { origin, state: Arc::clone(&self.state) };
        simulation::client(Arc::new(link), options, TxnLimits::default())
    }
}

impl VirtualLink {
    async fn exchange(
        &self,
        id: StoreId,
        request: RequestCmd,
        deadline: Instant,
    ) -> Result<ResponseCmd, SendError> {
        if self.state.lock().unwrap().stores_are_unreachable {
            return Err(SendError::Unreachable);
        }
        let command = match request {
            // The mock stores ignore operation ids.
            RequestCmd::Once(once) => once.write.unwrap().cmd.unwrap(),
            command => command,
        };
        match (Store { id, state: Arc::clone(&self.state) }).handle(command) {
            Handled::Answer(cmd) => Ok(cmd),
            Handled::Nothing => {
                tokio::time::sleep_until(deadline.into()).await;
                Err(SendError::TimedOut)
            }
            Handled::Failed(_) => Err(SendError::Disconnected),
        }
    }
}

impl Environment for VirtualLink {
    fn now(&self) -> Instant {
        tokio::time::Instant::now().into_std()
    }

    fn wall_ms(&self) -> u64 {
        1 + (self.now() - self.origin).as_millis() as u64
    }

    fn random(&self) -> u64 {
        7
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'_, ()> {
        tokio::time::sleep(duration).boxed()
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        tokio::spawn(task);
    }

    fn send(
        &self,
        store: StoreId,
        request: RequestCmd,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<ResponseCmd, SendError>> {
        self.exchange(store, request, deadline).boxed()
    }

    fn timestamps(&self, count: u32, _: Duration) -> BoxFuture<'_, Result<Tso>> {
        let mut state = self.state.lock().unwrap();
        let first = Tso(state.now() + 1);
        state.timestamp += u64::from(count);
        ready(Ok(first)).boxed()
    }

    fn region(&self, key: Bytes, _: Instant) -> BoxFuture<'_, Result<RegionInfo>> {
        let mut regions = self.state.lock().unwrap().known_regions().into_iter();
        let (region, leader) = regions.find(|(region, _)| region.range.contains(&key)).unwrap();
        let leader = leader.map(|store| *region.peer_on(store).unwrap());
        ready(Ok(RegionInfo { region, leader })).boxed()
    }

    fn region_below(&self, _: Bytes, _: Instant) -> BoxFuture<'_, Result<RegionInfo>> {
        panic!("no test scans in reverse");
    }
}
