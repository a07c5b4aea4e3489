//! The gRPC service through which `quorate region export`, `repair` and `collect` read this store's
//! replicas, and its saved copies of former ones.

use std::fmt::Display;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{self, BoxStream, StreamExt as _};
use quorate_consensus::shell::clock;
use quorate_engine::{Engine, Reader};
use quorate_proto::wire::consistency::replica_export_request::Part;
use quorate_proto::wire::consistency::replicas_server::{Replicas, ReplicasServer};
use quorate_proto::wire::consistency::{
    DiscardSavedResponse, ListSavedRequest, ReplicaExportRequest, ReplicaPage, SavedExportRequest,
    SavedReplica, SavedReplicas,
};
use quorate_proto::{KeyRange, RegionId};
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, mpsc};
use tokio::task::spawn_blocking;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use crate::core::SharedApplier;
use crate::core::replica::export::export;
use crate::core::replica::saved::{self, SavedReader};
use crate::core::state::placement_time::PlacementTime;

/// Maximum number of concurrent exports. Each holds a thread and an engine snapshot.
const MAX_EXPORTS: usize = 4;
/// An export fails if its caller reads nothing for this long.
const READ_TIMEOUT: Duration = Duration::from_secs(60);

type Pages = BoxStream<'static, Result<ReplicaPage, Status>>;

/// What an export reads.
enum Subject {
    Replica(RegionId),
    Saved(SavedReplica),
}

/// Implements the `Replicas` service.
#[derive(Clone)]
pub(crate) struct ReplicaService {
    applier: Arc<SharedApplier>,
    engine: Arc<dyn Engine>,
    time: Arc<PlacementTime>,
    slots: Arc<Semaphore>,
}

impl ReplicaService {
    pub(crate) fn new(
        applier: &Arc<SharedApplier>,
        engine: &Arc<dyn Engine>,
        time: &Arc<PlacementTime>,
    ) -> Self {
        let slots = Arc::new(Semaphore::new(MAX_EXPORTS));
        Self {
            applier: Arc::clone(applier),
            engine: Arc::clone(engine),
            time: Arc::clone(time),
            slots,
        }
    }

    pub(crate) fn server(&self) -> ReplicasServer<Self> {
        ReplicasServer::new(self.clone())
    }

    /// Opens the data that an export reads, and returns it with its keys. Blocks.
    fn open(&self, subject: &Subject) -> Result<(Box<dyn Reader + Send>, KeyRange), Status> {
        match subject {
            Subject::Replica(region) => {
                let source = self.applier.lock().snapshot(*region).map_err(internal)?;
                let source = source.ok_or_else(|| {
                    Status::not_found("the replica has no data, or is being rebuilt")
                })?;
                Ok((source.reader, KeyRange::new(source.start, source.end)))
            }
            Subject::Saved(copy) => {
                let reader = SavedReader::open(self.engine.as_ref(), copy).map_err(internal)?;
                let reader =
                    reader.ok_or_else(|| Status::not_found("there is no such saved replica"))?;
                Ok((Box::new(reader), saved::keys_of(copy)))
            }
        }
    }

    /// Sends all pages of an export. Blocks.
    fn send(
        &self,
        subject: &Subject,
        part: Part,
        pages: &mpsc::Sender<ReplicaPage>,
    ) -> Result<(), Status> {
        let (reader, keys) = self.open(subject)?;
        let mut send =
            |page| match Handle::current().block_on(pages.send_timeout(page, READ_TIMEOUT)) {
                Ok(()) => ControlFlow::Continue(()),
                Err(_) => ControlFlow::Break(()),
            };
        match export(reader.as_ref(), &keys, part, self.time.at(clock::now()), &mut send) {
            Ok(ControlFlow::Continue(())) => Ok(()),
            Ok(ControlFlow::Break(())) => {
                Err(Status::aborted("the export was not read for a minute"))
            }
            Err(error) => Err(Status::data_loss(error.to_string())),
        }
    }

    fn start_export(&self, subject: Subject, part: i32) -> Result<Response<Pages>, Status> {
        let part = Part::try_from(part)
            .map_err(|_| Status::invalid_argument("unknown part of a replica"))?;
        let slot = Arc::clone(&self.slots).try_acquire_owned().map_err(|_| {
            Status::resource_exhausted(format!("{MAX_EXPORTS} exports are running; retry later"))
        })?;
        let (this, (sender, pages)) = (self.clone(), mpsc::channel(1));
        let sending = spawn_blocking(move || {
            let _slot = slot;
            this.send(&subject, part, &sender)
        });
        // A partial export must never end like a complete one.
        let failure = stream::once(sending).filter_map(|result| async move {
            result.unwrap_or_else(|error| Err(internal(error))).err().map(Err)
        });
        Ok(Response::new(ReceiverStream::new(pages).map(Ok).chain(failure).boxed()))
    }
}

#[tonic::async_trait]
impl Replicas for ReplicaService {
    type ExportStream = Pages;
    type ExportSavedStream = Pages;

    async fn export(
        &self,
        request: Request<ReplicaExportRequest>,
    ) -> Result<Response<Pages>, Status> {
        let ReplicaExportRequest { region_id, part } = request.into_inner();
        self.start_export(Subject::Replica(RegionId(region_id)), part)
    }

    async fn list_saved(
        &self,
        _: Request<ListSavedRequest>,
    ) -> Result<Response<SavedReplicas>, Status> {
        let engine = Arc::clone(&self.engine);
        let listed = spawn_blocking(move || saved::list(engine.as_ref())).await;
        Ok(Response::new(SavedReplicas { replicas: listed.map_err(internal)?.map_err(internal)? }))
    }

    async fn export_saved(
        &self,
        request: Request<SavedExportRequest>,
    ) -> Result<Response<Pages>, Status> {
        let SavedExportRequest { replica, part } = request.into_inner();
        self.start_export(Subject::Saved(replica.unwrap_or_default()), part)
    }

    async fn discard_saved(
        &self,
        request: Request<SavedReplica>,
    ) -> Result<Response<DiscardSavedResponse>, Status> {
        let (this, copy) = (self.clone(), request.into_inner());
        let discarded = spawn_blocking(move || {
            // The lock keeps the applier from writing the same copy meanwhile.
            let _applier = this.applier.lock();
            saved::discard(this.engine.as_ref(), &copy)
        });
        discarded.await.map_err(internal)?.map_err(internal)?;
        Ok(Response::new(DiscardSavedResponse {}))
    }
}

fn internal(error: impl Display) -> Status {
    Status::internal(error.to_string())
}
