//! The gRPC service for [`replica::ingest`](crate::core::replica::ingest). The leader forwards a
//! client's upload to all replicas, at the pace of the slowest one.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use futures::future::try_join_all;
use parking_lot::Mutex;
use quorate_client::connection::link::Connector;
use quorate_consensus::shell::{AddressResolver as _, Monitor, clock};
use quorate_engine::Engine;
use quorate_proto::access::Requirement;
use quorate_proto::limits::MAX_FRAME_BYTES;
use quorate_proto::metadata::{UPLOAD_ID, number};
use quorate_proto::wire::command::IngestFiles;
use quorate_proto::wire::ingest::ingest_chunk::Part;
use quorate_proto::wire::ingest::ingest_client::IngestClient;
use quorate_proto::wire::ingest::ingest_server::{Ingest, IngestServer};
use quorate_proto::wire::ingest::{IngestChunk, IngestHeader, IngestResponse};
use quorate_proto::{RegionId, StoreId};
use quorate_server::background;
use quorate_server::listen::Caller;
use tokio::sync::{Notify, Semaphore, mpsc};
use tokio::time::{Instant, sleep, timeout};
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use crate::core::execution::result::RequestFailure;
use crate::core::replica::ingest::{self, IngestPlan, IngestWriter};
use crate::core::state::placement_time::PlacementTime;
use crate::shell::cluster::addresses::AddressBook;
use crate::shell::cluster::services::ClusterServices;
use crate::shell::process::fatal::FatalErrors;
use crate::shell::service::RequestHandler;
use crate::shell::tasks::driver::AgentDriver;

/// Maximum time that a stream may make no progress.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for connecting to a replica, and for its response to a ping.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout and poll interval for starting to stage an upload. A follower may first have to apply a
/// split that its leader has already applied.
const SPLIT_WAIT: (Duration, Duration) = (Duration::from_secs(1), Duration::from_millis(10));
/// Interval between sweeps for leftover staged files.
const SWEEP_INTERVAL: Duration = Duration::from_secs(20);
/// Maximum number of regions staged concurrently, one thread each. Further uploads are rejected.
const MAX_WRITERS: usize = 64;
/// Maximum number of chunks queued for one replica.
const QUEUE_CHUNKS: usize = 2;

/// Receives uploads, stages them as SST files on every replica, and proposes their ingestion.
#[derive(Clone)]
pub(crate) struct IngestService {
    engine: Arc<dyn Engine>,
    handler: Arc<RequestHandler>,
    cluster: Arc<dyn ClusterServices>,
    addresses: Arc<AddressBook>,
    monitor: Arc<Monitor>,
    time: Arc<PlacementTime>,
    writers: Arc<Semaphore>,
    /// Regions with an upload in progress through this store. Of two uploads at the same epoch,
    /// only one could apply, because an ingestion raises the epoch's version.
    loading: Arc<Mutex<BTreeMap<RegionId, Arc<RunningUpload>>>>,
}

/// An upload that a retry can abort. After a link fails, the client notices that before the store.
struct RunningUpload {
    /// See [`UPLOAD_ID`].
    id: Option<u64>,
    retried: Notify,
}

/// Removes its region from `IngestService::loading` on drop.
struct LoadGuard<'a>(&'a IngestService, RegionId, Arc<RunningUpload>);

impl Drop for LoadGuard<'_> {
    fn drop(&mut self) {
        self.0.loading.lock().remove(&self.1);
    }
}

impl IngestService {
    pub(crate) fn start(store: &AgentDriver, time: &Arc<PlacementTime>) -> IngestServer<Self> {
        let service = Self {
            engine: Arc::clone(&store.joiner.engine),
            handler: Arc::clone(&store.handler),
            cluster: store.placement.clone(),
            addresses: Arc::clone(&store.joiner.addresses),
            monitor: Arc::clone(store.node.monitor()),
            time: Arc::clone(time),
            writers: Arc::new(Semaphore::new(MAX_WRITERS)),
            loading: Arc::default(),
        };
        store.fatal.spawn(service.clone().sweep_loop(store.fatal.clone()));
        IngestServer::new(service).max_decoding_message_size(MAX_FRAME_BYTES)
    }

    async fn sweep_loop(self, fatal: FatalErrors) {
        loop {
            sleep(SWEEP_INTERVAL).await;
            let engine = Arc::clone(&self.engine);
            let swept =
                tokio::task::spawn_blocking(move || ingest::remove_stale_files(engine.as_ref()));
            let Ok(swept) = swept.await else { return };
            for region in
                swept.inspect_err(|error| fatal.report_engine_error(error)).unwrap_or_default()
            {
                if let Some(_guard) = self.claim(region, None)
                    && let Some(command) =
                        ingest::abort_command(self.handler.directory(), region, self.time_ms())
                {
                    // On failure, the next sweep retries.
                    let _ = timeout(STALL_TIMEOUT, self.handler.replicate(region, command)).await;
                }
            }
        }
    }

    fn time_ms(&self) -> u64 {
        self.time.at(clock::now())
    }

    /// Reserves a free region. If an upload with the same `id` holds it, aborts that upload, so that
    /// the next attempt succeeds.
    fn claim(&self, region: RegionId, id: Option<u64>) -> Option<LoadGuard<'_>> {
        let mut loading = self.loading.lock();
        if let Some(running) = loading.get(&region) {
            if id.is_some() && running.id == id {
                running.retried.notify_one();
            }
            return None;
        }
        let upload = Arc::new(RunningUpload { id, retried: Notify::new() });
        loading.insert(region, Arc::clone(&upload));
        Some(LoadGuard(self, region, upload))
    }

    /// Stages the rest of the stream on the given replicas. Returns the local files once all are
    /// done.
    async fn stage_all(
        &self,
        headers: Vec<(StoreId, IngestHeader)>,
        mut chunks: Streaming<IngestChunk>,
    ) -> Result<IngestFiles, Status> {
        let (mut queues, mut replicas) = (Vec::new(), Vec::new());
        let relays = headers.iter().filter_map(|it| self.addresses.address(it.0.into()));
        let relays: Vec<String> = relays.collect();
        for (store, header) in headers {
            let (queue, parts) = mpsc::channel(QUEUE_CHUNKS);
            queues.push(queue);
            let relays = relays.clone();
            replicas.push(async move {
                match store == self.handler.directory().store() {
                    true => self.stage_local(header, parts).await.map(Some),
                    false => {
                        let staged = self.stage_remote(store, relays, header, parts).await;
                        staged
                            .map(|()| None)
                            .map_err(|why| refused(format!("{store}: {}", why.message())))
                    }
                }
            });
        }
        // This future only ever returns an error; success is signalled by the replicas.
        let forward_chunks = async {
            loop {
                let part = next(&mut chunks).await?;
                for queue in &queues {
                    // Ignore a closed queue: that replica's own future returns the error.
                    let _ =
                        timeout(STALL_TIMEOUT, queue.send(part.clone())).await.map_err(stalled)?;
                }
                if matches!(part, Part::End(_)) {
                    return timeout(STALL_TIMEOUT, std::future::pending()).await.map_err(stalled);
                }
            }
        };
        tokio::select! {
                    failed = forward_chunks => failed,
                    staged = try_join_all(replicas) => {
                        staged?.into_iter().flatten().next().ok_or_else(|| refused("this store has no replica of the region"))
                    }
        }
    }

    async fn stage_remote(
        &self,
        store: StoreId,
        relays: Vec<String>,
        header: IngestHeader,
        parts: mpsc::Receiver<Part>,
    ) -> Result<(), Status> {
        let address = self
            .addresses
            .address(store.into())
            .ok_or_else(|| refused("store address is unknown"))?;
        let connector = Connector::new(self.addresses.dialer(), CONNECT_TIMEOUT)
            .expecting(self.addresses.recipient(store));
        let relays = Box::pin(std::future::ready(relays));
        let channel = connector.connect(&address, relays).await.map_err(refused)?;
        let parts =
            tokio_stream::once(Part::Header(Box::new(header))).chain(ReceiverStream::new(parts));
        let chunks = parts.map(|part| IngestChunk { part: Some(part) });
        IngestClient::new(channel).stage(chunks).await.map(drop)
    }

    async fn stage_local(
        &self,
        header: IngestHeader,
        mut parts: mpsc::Receiver<Part>,
    ) -> Result<IngestFiles, Status> {
        let permit = Arc::clone(&self.writers).try_acquire_owned();
        let permit = permit.map_err(|_| {
            refused(format!("already ingesting {MAX_WRITERS} regions; retry later"))
        })?;
        let until = Instant::now() + SPLIT_WAIT.0;
        let mut writer = loop {
            match IngestWriter::new(Arc::clone(&self.engine), self.handler.directory(), header) {
                Err(_) if Instant::now() < until => sleep(SPLIT_WAIT.1).await,
                writer => break writer.map_err(refused)?,
            }
        };
        let monitor = Arc::clone(&self.monitor);
        let writing = background::spawn("ingest", move || {
            let _permit = permit;
            loop {
                match parts.blocking_recv() {
                    Some(Part::Records(records)) => {
                        monitor.check_space(records.len() as u64).map_err(refused)?;
                        writer.add(records).map_err(refused)?;
                    }
                    Some(Part::End(_)) => return writer.finish().map_err(refused),
                    Some(Part::Header(_)) | None => return Err(malformed()),
                }
            }
        });
        writing.await.map_err(|_| refused("the SST writer thread failed"))?
    }
}

#[tonic::async_trait]
impl Ingest for IngestService {
    async fn load(
        &self,
        request: Request<Streaming<IngestChunk>>,
    ) -> Result<Response<IngestResponse>, Status> {
        let caller = Caller::of(request.extensions())?.clone();
        let id = number(request.metadata(), UPLOAD_ID);
        let mut chunks = request.into_inner();
        let Part::Header(mut header) = next(&mut chunks).await? else { return Err(malformed()) };
        let region = RegionId(header.context.as_ref().map_or(0, |context| context.region_id));
        let loading = self
            .claim(region, id)
            .ok_or_else(|| refused(format!("{region} is busy with another ingest")))?;
        for timestamp in [&mut header.start_ts, &mut header.commit_ts] {
            *timestamp = self
                .cluster
                .fetch_timestamp()
                .await
                .ok_or_else(|| refused("cannot get a timestamp from placement"))?
                .0;
        }
        let plan = IngestPlan::new(self.handler.directory(), *header).map_err(refused)?;
        let files = tokio::select! {
            staged = self.stage_all(plan.headers(), chunks) => staged?,
            () = loading.2.retried.notified() => return Err(refused("the upload was started again")),
        };
        // The caller's admin role may have been revoked during the upload.
        if let Err(denial) = caller.permissions().check(Requirement::Admin) {
            caller.security().record_denial(&caller, &denial);
            return Err(Status::permission_denied(denial.to_string()));
        }
        plan.check_no_feed().map_err(refused)?;
        match self.handler.replicate(region, plan.command(files, self.time_ms())).await {
            Ok(()) => {
                self.handler.close_history_gaps(region).await;
                Ok(Response::new(IngestResponse {}))
            }
            Err(RequestFailure::Region(error)) => Err(refused(error)),
            Err(_) => Err(Status::unknown(format!(
                "outcome unknown: {region} may have ingested the files"
            ))),
        }
    }

    async fn stage(
        &self,
        request: Request<Streaming<IngestChunk>>,
    ) -> Result<Response<IngestResponse>, Status> {
        let mut chunks = request.into_inner();
        let Part::Header(header) = next(&mut chunks).await? else { return Err(malformed()) };
        self.stage_all(vec![(self.handler.directory().store(), *header)], chunks).await?;
        Ok(Response::new(IngestResponse {}))
    }
}

async fn next(chunks: &mut Streaming<IngestChunk>) -> Result<Part, Status> {
    let chunk = timeout(STALL_TIMEOUT, chunks.message()).await.map_err(stalled)??;
    chunk.and_then(|chunk| chunk.part).ok_or_else(malformed)
}

/// Returns `FAILED_PRECONDITION`, which guarantees to the client that nothing was applied.
fn refused(why: impl Display) -> Status {
    Status::failed_precondition(why.to_string())
}

fn stalled(_: tokio::time::error::Elapsed) -> Status {
    refused(format!("the upload made no progress for {STALL_TIMEOUT:?}"))
}

fn malformed() -> Status {
    refused("malformed ingest stream: expected a header, records and an end marker")
}
