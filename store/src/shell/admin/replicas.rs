//! The gRPC service through which `quorate region export` and `repair` read this store's replicas.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{self, BoxStream, StreamExt as _};
use quorate_consensus::shell::clock;
use quorate_proto::RegionId;
use quorate_wire::consistency::replica_export_request::Part;
use quorate_wire::consistency::replicas_server::{Replicas, ReplicasServer};
use quorate_wire::consistency::{ReplicaExportRequest, ReplicaPage};
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use crate::core::SharedApplier;
use crate::core::replica::export::export;
use crate::core::state::placement_time::PlacementTime;

/// Maximum number of concurrent exports. Each holds a thread and an engine snapshot.
const MAX_EXPORTS: usize = 4;
/// An export fails if its caller reads nothing for this long.
const READ_TIMEOUT: Duration = Duration::from_secs(60);

/// Implements the `Replicas` service.
#[derive(Clone)]
pub(crate) struct ReplicaService {
    applier: Arc<SharedApplier>,
    time: Arc<PlacementTime>,
    slots: Arc<Semaphore>,
}

impl ReplicaService {
    pub(crate) fn new(applier: &Arc<SharedApplier>, time: &Arc<PlacementTime>) -> Self {
        let slots = Arc::new(Semaphore::new(MAX_EXPORTS));
        Self { applier: Arc::clone(applier), time: Arc::clone(time), slots }
    }

    pub(crate) fn server(&self) -> ReplicasServer<Self> {
        ReplicasServer::new(self.clone())
    }

    /// Sends all pages of an export. Blocks.
    fn send(
        &self,
        region: RegionId,
        part: Part,
        pages: &mpsc::Sender<ReplicaPage>,
    ) -> Result<(), Status> {
        let source = self.applier.lock().snapshot(region);
        let source = source.map_err(|error| Status::internal(error.to_string()))?;
        let source = source
            .ok_or_else(|| Status::not_found("the replica has no data, or is being rebuilt"))?;
        let mut send =
            |page| match Handle::current().block_on(pages.send_timeout(page, READ_TIMEOUT)) {
                Ok(()) => ControlFlow::Continue(()),
                Err(_) => ControlFlow::Break(()),
            };
        match export(&source, part, self.time.at(clock::now()), &mut send) {
            Ok(ControlFlow::Continue(())) => Ok(()),
            Ok(ControlFlow::Break(())) => {
                Err(Status::aborted("the export was not read for a minute"))
            }
            Err(error) => Err(Status::data_loss(error.to_string())),
        }
    }
}

#[tonic::async_trait]
impl Replicas for ReplicaService {
    type ExportStream = BoxStream<'static, Result<ReplicaPage, Status>>;

    async fn export(
        &self,
        request: Request<ReplicaExportRequest>,
    ) -> Result<Response<Self::ExportStream>, Status> {
        let ReplicaExportRequest { region_id, part } = request.into_inner();
        let part = Part::try_from(part)
            .map_err(|_| Status::invalid_argument("unknown part of a replica"))?;
        let slot = Arc::clone(&self.slots).try_acquire_owned().map_err(|_| {
            Status::resource_exhausted(format!("{MAX_EXPORTS} exports are running; retry later"))
        })?;
        let (this, (sender, pages)) = (self.clone(), mpsc::channel(1));
        let sending = tokio::task::spawn_blocking(move || {
            let _slot = slot;
            this.send(RegionId(region_id), part, &sender)
        });
        // A partial export must never end like a complete one.
        let failure = stream::once(sending).filter_map(|result| async move {
            result.unwrap_or_else(|error| Err(Status::internal(error.to_string()))).err().map(Err)
        });
        Ok(Response::new(ReceiverStream::new(pages).map(Ok).chain(failure).boxed()))
    }
}
