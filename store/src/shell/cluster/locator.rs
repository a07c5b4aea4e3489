//! The gRPC service through which clients find regions while placement is down.

use std::sync::Arc;

use quorate_proto::wire::placement::locator_server::{Locator, LocatorServer};
use quorate_proto::wire::placement::{LocateRequest, LocateResponse};
use tonic::{Request, Response, Status};

use super::addresses::AddressBook;
use crate::core::request::locate::locate;
use crate::core::state::directory::RegionDirectory;

/// Implements the `Locator` service. It uses neither Raft nor the engine.
pub(crate) struct LocatorService {
    directory: Arc<RegionDirectory>,
    addresses: Arc<AddressBook>,
}

impl LocatorService {
    pub(crate) fn server(
        directory: &Arc<RegionDirectory>,
        addresses: &Arc<AddressBook>,
    ) -> LocatorServer<Self> {
        let (directory, addresses) = (Arc::clone(directory), Arc::clone(addresses));
        LocatorServer::new(Self { directory, addresses })
    }
}

#[tonic::async_trait]
impl Locator for LocatorService {
    async fn locate(
        &self,
        request: Request<LocateRequest>,
    ) -> Result<Response<LocateResponse>, Status> {
        Ok(Response::new(locate(&self.directory, &self.addresses.cluster, request.get_ref())))
    }
}
