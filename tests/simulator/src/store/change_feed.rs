//! Serves change feed reads in a simulated store. A read is validated and executed in separate
//! simulator events, so that other events can occur in between.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::task::Waker;

use quorate_consensus::api::RaftEvent;
use quorate_engine::EngineError;
use quorate_proto::wire::change_feed::read_request::PushedTxn;
use quorate_proto::wire::change_feed::read_response::Result as ReadResult;
use quorate_proto::wire::change_feed::{Position, ReadRequest, Retry, WaitRequest};
use quorate_proto::{KeyRange, NodeId, RegionId, Tso};
use quorate_store::core::ReadMode;
use quorate_store::core::execution::change_feed::{FeedLimits, FeedRead};
use quorate_store::core::execution::txn_scheduler::TxnRuntime;
use quorate_store::core::mvcc::{MvccReader, scan_locks};

use super::StoreRole;
use super::serving::ServingJob;
use super::transactions::TaskOrigin;
use crate::messages::Body;
use crate::mutant::Mutant;
use crate::process::role::Host;
use crate::random::LinkLane;
use crate::settings::SimSettings;
use crate::txn_guarantees::Expected;

/// A validated feed read that has not been executed yet.
pub(super) struct PendingFeedRead {
    /// The client and the number of its call.
    caller: (NodeId, u64),
    read: FeedRead,
    running_tasks: usize,
}

/// A long poll: its caller, and the position from which it waits for changes.
pub(super) struct FeedWait((NodeId, u64), Position);

/// Returns a store's change feed limits. On every second store they are so small that entries are
/// evicted from the feeds' in-memory indexes, and a scan needs several reads.
pub(super) fn limits(node: NodeId, settings: &SimSettings) -> FeedLimits {
    match node.0 % 2 {
        // Gateways run up to 15 feeds, which must catch up faster than their clients write.
        0 if settings.etcd => FeedLimits { index_bytes: 64_000, scan_bytes: 32_000 },
        0 => FeedLimits { index_bytes: 2_000, scan_bytes: 4_000 },
        _ => FeedLimits { index_bytes: 1 << 20, scan_bytes: 1 << 20 },
    }
}

impl StoreRole {
    pub(crate) fn read_feed(
        &mut self,
        client: NodeId,
        call: u64,
        mut request: ReadRequest,
        host: &mut Host<'_>,
    ) {
        let caller = (client, call);
        if host.cx.has_mutant(Mutant::FeedIgnoresSplits) {
            for route in &mut request.regions {
                let region = self.directory.get(RegionId(route.id)).and_then(|it| it.region());
                route.version = region.map_or(route.version, |it| it.epoch.version);
            }
        }
        if host.cx.has_mutant(Mutant::FeedPassesLocks) {
            let reader = MvccReader::new(host.disk, Tso::ZERO);
            let page = scan_locks(&reader, &KeyRange::new("", ""), 16, |_| true);
            for (_, lock) in page.into_iter().flat_map(|page| page.locks) {
                request.pushed.push(PushedTxn {
                    start_ts: lock.start_ts.0,
                    min_commit_ts: request.to_ts + 1,
                });
            }
        }
        let without_memory_locks =
            host.cx.has_mutant(Mutant::FeedPassesCommitsInFlight).then(|| {
                TxnRuntime::new(
                    Arc::clone(&self.directory),
                    Arc::new(host.disk.clone()),
                    Arc::default(),
                )
            });
        let transactions = without_memory_locks.as_ref().unwrap_or(&self.transactions);
        self.feeds.expire(host.now);
        if call.is_multiple_of(4) {
            // Other reads and writes report a damaged or failed disk.
            let _ = self
                .feeds
                .maintain_commit_log(limits(host.node, &host.cx.settings).scan_bytes as u64 / 4);
        }
        let mut read = match self.feeds.admit(request, transactions, host.now) {
            Ok(read) => read,
            Err(refusal) => return respond(caller, refusal, host),
        };
        host.raft_events
            .extend(read.lease_renewals().iter().map(|&group| RaftEvent::RenewLease { group }));
        let (number, tasks) = (self.next_number(), read.take_tasks());
        self.feed_reads
            .insert(number, PendingFeedRead { caller, read, running_tasks: tasks.len() });
        if tasks.is_empty() {
            self.schedule(ServingJob::FeedRead(number), host);
        }
        for task in tasks {
            self.begin_task(TaskOrigin::Feed(number), Expected::Any, Box::new(task), host);
        }
    }

    pub(crate) fn wait_for_feed(
        &mut self,
        caller: (NodeId, u64),
        request: WaitRequest,
        host: &mut Host<'_>,
    ) {
        self.feed_waits.insert(request.feed_id, FeedWait(caller, request.from.unwrap_or_default()));
        self.end_feed_waits(host);
    }

    /// Responds to the long polls whose feeds may have changes.
    pub(super) fn end_feed_waits(&mut self, host: &mut Host<'_>) {
        self.feed_waits.retain(|feed_id, FeedWait(caller, from)| {
            let is_ready = self.feeds.poll_changes(*feed_id, from, Waker::noop()).is_ready();
            if is_ready {
                respond(*caller, ReadResult::Retry(Retry::default()), host);
            }
            !is_ready
        });
    }

    /// Handles the end of one of a read's per-region tasks, such as a leadership check.
    /// `confirmed_region` is the task's region, or `None` if the task failed.
    pub(super) fn on_feed_task_done(
        &mut self,
        number: u64,
        confirmed_region: Option<RegionId>,
        host: &mut Host<'_>,
    ) {
        let Some(pending) = self.feed_reads.get_mut(&number) else { return };
        confirmed_region.into_iter().for_each(|region| pending.read.on_task_succeeded(region));
        pending.running_tasks -= 1;
        if pending.running_tasks == 0 {
            self.schedule(ServingJob::FeedRead(number), host);
        }
    }

    pub(super) fn execute_feed_read(&mut self, number: u64, host: &mut Host<'_>) {
        let Some(pending) = self.feed_reads.remove(&number) else { return };
        let result = match self.feeds.execute(&pending.read, ReadMode::NonBlocking) {
            Err(EngineError::Incomplete | EngineError::TooLarge) => {
                self.feeds.execute(&pending.read, ReadMode::Blocking)
            }
            result => result,
        };
        let mut result = match result {
            Ok(result) => result,
            Err(EngineError::Damaged { .. }) => ReadResult::Retry(Retry::default()),
            Err(error) => return host.cx.checks.fail(|| format!("a feed cannot read: {error}")),
        };
        if let ReadResult::Page(page) = &mut result
            && host.cx.has_mutant(Mutant::RecentChangesKeyedByKey)
        {
            let mut first = BTreeMap::new();
            for change in page.entries.iter_mut().filter_map(|entry| entry.change.as_mut()) {
                *change = first.entry(change.key.clone()).or_insert_with(|| change.clone()).clone();
            }
        }
        respond(pending.caller, result, host);
    }
}

fn respond((client, call): (NodeId, u64), result: ReadResult, host: &mut Host<'_>) {
    let body = Body::FeedResponse { call, result: Box::new(result) };
    host.cx.send(host.node, client, LinkLane::Services, body);
}
