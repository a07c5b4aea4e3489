//! Executes the steps of [`execution::change_feed`](crate::core::execution::change_feed) for the
//! `FeedSource` service.

use std::future::poll_fn;
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt as _, stream};
use prost::Message as _;
use quorate_budgets::Budget;
use quorate_consensus::shell::clock;
use quorate_engine::EngineError;
use quorate_proto::limits::MAX_READ_BYTES;
use quorate_proto::metadata::MAX_STREAMS;
use quorate_proto::wire::change_feed::feed_source_server::{FeedSource, FeedSourceServer};
use quorate_proto::wire::change_feed::read_response::Result as ReadResult;
use quorate_proto::wire::change_feed::{ReadRequest, ReadResponse, WaitRequest, WaitResponse};
use quorate_proto::{KeyRange, RegionId, Tso};
use tokio::time::{sleep, timeout};
use tonic::{Request, Response, Status};

use super::authorize;
use crate::core::ReadMode;
use crate::core::execution::change_feed::{FeedRead, reroute, retry};
use crate::core::execution::txn_scheduler::TxnTask;
use crate::shell::in_flight::budget::{ResponseQuota, share_name};
use crate::shell::in_flight::response_accounting::hold_reservation;
use crate::shell::service::blocking_read::READ_BUSY_REASON;
use crate::shell::service::tikv::permissions;
use crate::shell::service::{Delivery, RequestHandler};

/// Maximum number of regions in which one read runs a task at the same time. A task confirms
/// leadership or sets the end timestamp of `HistoryGap`s (key ranges that were changed outside
/// MVCC).
const CONCURRENT_TASKS: usize = 256;
/// How long a `Wait` call waits for changes.
const LONG_POLL_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval at which the in-memory caches of idle feeds are dropped.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(5);
/// The disk space for the log of recent commits.
const COMMIT_LOG_BYTES: u64 = 32 << 20;
/// Interval at which that log is truncated.
const TRUNCATION_INTERVAL: Duration = Duration::from_secs(5);
/// Pause between the steps in which the log surveys the data of older releases.
const SURVEY_PAUSE: Duration = Duration::from_millis(100);
/// How long the response to a range deletion or an ingestion waits for the end timestamp of its
/// `HistoryGap` to be recorded.
const CLOSE_GAPS_TIMEOUT: Duration = Duration::from_millis(500);

/// Serves the reads of change feeds.
pub(crate) struct FeedSourceService {
    handler: Arc<RequestHandler>,
    reader_permits: Budget,
    /// `limits.streams_per_connection`, by which clients spread their long polls.
    max_streams: u32,
}

impl FeedSourceService {
    pub(crate) fn start(
        handler: &Arc<RequestHandler>,
        max_streams: u32,
    ) -> Delivery<FeedSourceServer<Self>> {
        let expiry_handler = Arc::clone(handler);
        handler.fatal.spawn(async move {
            loop {
                sleep(EXPIRY_INTERVAL).await;
                expiry_handler.feeds.expire(clock::now());
            }
        });
        handler.fatal.spawn(Arc::clone(handler).maintain_commit_log());
        let readers = Budget::new(crate::config::background_tasks());
        Delivery(FeedSourceServer::new(Self {
            handler: Arc::clone(handler),
            reader_permits: readers,
            max_streams,
        }))
    }

    async fn serve(&self, request: ReadRequest, quota: ResponseQuota) -> ReadResult {
        let handler = &self.handler;
        if !handler.budget.has_capacity(usize::MAX) {
            return retry("too many in-flight requests on this store");
        }
        let _permit = handler.budget.take(0);
        let to_ts = Tso(request.to_ts);
        // The store's estimate of placement's clock can lag, so only placement can tell whether
        // `to_ts` is in the future.
        if to_ts.physical_ms() > handler.time.upper_bound_at(clock::now()) {
            match handler.cluster.fetch_timestamp().await {
                Some(fresh) if to_ts <= fresh => {}
                Some(_) => {
                    return ReadResult::Invalid(format!("timestamp {to_ts} is in the future"));
                }
                None => return reroute(&request, "could not get a timestamp from placement"),
            }
        }
        let caller = quota.outbox().and_then(|outbox| share_name(outbox.caller()));
        let admitted = handler.feeds.admit_for(
            caller.as_deref(),
            request,
            &handler.transactions,
            clock::now(),
        );
        let mut read = match admitted {
            Ok(read) => read,
            Err(refusal) => return refusal,
        };
        read.lease_renewals().iter().for_each(|region| handler.raft.renew_lease(*region));
        for region in handler.run_feed_tasks(read.take_tasks()).await {
            read.on_task_succeeded(region);
        }
        self.execute(read, quota).await.unwrap_or_else(|| retry(READ_BUSY_REASON))
    }

    /// Runs the read, if necessary on a blocking thread. Returns `None` if there is no memory for
    /// its response.
    async fn execute(&self, read: FeedRead, quota: ResponseQuota) -> Option<ReadResult> {
        let handler = Arc::clone(&self.handler);
        let client = quota.sender().client(None);
        let (mut reservation, read_permit) = handler
            .budget
            .reserve(read.limit_bytes(), &quota, &client, &self.reader_permits)
            .await?;
        let result = match handler.feeds.execute(&read, ReadMode::NonBlocking) {
            Err(EngineError::Incomplete | EngineError::TooLarge) => {
                let task = self.handler.runtime.spawn_blocking(move || {
                    let _read_permit = read_permit;
                    handler.feeds.execute(&read, ReadMode::Blocking)
                });
                task.await.ok()?
            }
            result => result,
        };
        let mut result = result.unwrap_or_else(|error| {
            self.handler.fatal.report_engine_error(&error);
            retry(&error.to_string())
        });
        if let ReadResult::Page(page) = &mut result {
            if !reservation.resize(page.encoded_len().min(MAX_READ_BYTES)) {
                return None;
            }
            hold_reservation(&mut page.next.get_or_insert_default().key, reservation);
        }
        Some(result)
    }
}

impl RequestHandler {
    async fn maintain_commit_log(self: Arc<Self>) {
        loop {
            let handler = Arc::clone(&self);
            let step = self
                .runtime
                .spawn_blocking(move || handler.feeds.maintain_commit_log(COMMIT_LOG_BYTES));
            let has_more = match step.await {
                Ok(result) => {
                    result.inspect_err(|it| self.fatal.report_engine_error(it)) == Ok(true)
                }
                Err(error) => return self.fatal.report_panic(&error),
            };
            sleep(if has_more { SURVEY_PAUSE } else { TRUNCATION_INTERVAL }).await;
        }
    }

    /// Runs internal tasks, and returns the regions in which they have succeeded.
    async fn run_feed_tasks(self: &Arc<Self>, tasks: Vec<TxnTask>) -> Vec<RegionId> {
        if self.raft.is_stalled() {
            return Vec::new();
        }
        // Each task is spawned, because it must complete even if the client disconnects.
        let spawned = stream::iter(tasks).map(|task| {
            let (handler, region) = (Arc::clone(self), task.region());
            self.runtime.spawn(async move {
                handler.run_txn_task(Box::new(task)).await.ok().map(|_| region)
            })
        });
        let results: Vec<_> = spawned.buffer_unordered(CONCURRENT_TASKS).collect().await;
        results.into_iter().filter_map(|result| result.ok()?).collect()
    }

    /// Sets the end timestamp of each `HistoryGap` (a key range that was changed outside MVCC) of
    /// the region that has none yet. If that fails, the next feed that reads the region sets it.
    pub(crate) async fn close_history_gaps(self: &Arc<Self>, region: RegionId) {
        let tasks = Vec::from_iter(self.feeds.close_gaps(region));
        let _ = timeout(CLOSE_GAPS_TIMEOUT, self.run_feed_tasks(tasks)).await;
    }
}

#[tonic::async_trait]
impl FeedSource for FeedSourceService {
    async fn read(&self, request: Request<ReadRequest>) -> Result<Response<ReadResponse>, Status> {
        let (mut permissions, quota) =
            (permissions(&request)?, self.handler.response_quota(&request));
        let request = request.into_inner();
        // A revocation during the read needs no second check: the read returns only commits up to
        // `to_ts`, and `serve` refuses a `to_ts` in the future.
        let range = KeyRange::new(request.start_key.clone(), request.end_key.clone());
        authorize(&mut permissions, &range)?;
        let result = timeout(self.handler.limits.timeout(), self.serve(request, quota)).await;
        let result =
            result.map_err(|_| Status::unavailable("the read of a change feed timed out"))?;
        let mut response = Response::new(ReadResponse { result: Some(result) });
        response.metadata_mut().insert(MAX_STREAMS, self.max_streams.into());
        Ok(response)
    }

    async fn wait(&self, request: Request<WaitRequest>) -> Result<Response<WaitResponse>, Status> {
        let WaitRequest { feed_id, from } = request.into_inner();
        let from = from.unwrap_or_default();
        let changed = poll_fn(|cx| self.handler.feeds.poll_changes(feed_id, &from, cx.waker()));
        let _ = timeout(LONG_POLL_TIMEOUT, changed).await;
        Ok(Response::new(WaitResponse {}))
    }
}
