//! The store's side of the heartbeat stream to placement: it sends reports and receives orders
//! (operator steps to execute).
//!
//! Periodic reports carry what has changed ([`Reporter`]). A report is sent immediately if a region
//! splits, changes membership, elects the local peer or is unknown to placement, or if an order is
//! refused. A learner's progress is then reported as it happens, for a while, because its promotion
//! waits for that. If the stream breaks because placement changed its leader or is unreachable, a new
//! stream starts with a full report. The store keeps serving meanwhile.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use prost::Message;
use quorate_consensus::time::Instant;
use quorate_proto::limits::MAX_FRAME_BYTES;
use quorate_proto::version::KNOWN_VERSION;
use quorate_proto::wire::placement::{OrderRefusal, RegionReport, StoreOrders, StoreReport};
use quorate_proto::{RegionId, Role};

use super::super::backoff::RetryState;
use super::{Agent, AgentEffect, AgentOptions};
use crate::core::background::follower_report::{leaderless_region, leaderless_replica};
use crate::core::background::report::{RegionReports, Reporter};
use crate::core::state::directory::{LocalRegion, Visitor};

/// Maximum regions and bytes per message. Keys can be long and placement rejects messages above
/// [`MAX_FRAME_BYTES`], half of which is left for the other fields.
const MAX_REGIONS_PER_MESSAGE: usize = 4_096;
const MAX_BYTES_PER_MESSAGE: usize = MAX_FRAME_BYTES / 2;
/// Minimum interval between immediate reports. It limits their rate when many elections finish at
/// once, and while a merge source is polled until all its replicas have its `PrepareMerge` entry.
const MIN_URGENT_INTERVAL: Duration = Duration::from_millis(20);
/// Interval between reports of a merge source that waits for an unresponsive replica. Placement
/// needs them to roll the merge back early.
const BLOCKED_MERGE_INTERVAL: Duration = Duration::from_millis(100);
/// Interval at which the progress of a new learner is checked, and for how long. A learner that takes
/// longer is left to the periodic reports, which then add little to its wait.
const LEARNER_INTERVAL: Duration = Duration::from_millis(100);
const FOLLOW_LEARNER_FOR: Duration = Duration::from_secs(10);
/// Longest time without any report, whatever the report interval: placement detects a paused store
/// by missing reports.
const KEEPALIVE: Duration = Duration::from_secs(1);
/// Maximum rejected orders kept for the next report. Placement detects further ones when their
/// operators time out.
const MAX_REFUSALS: usize = 1_024;

#[derive(Debug, Clone, Copy)]
enum ReportStream {
    /// Disconnected; reconnects at this time.
    Broken(Instant),
    Opening,
    Open {
        since: Instant,
        last_seen: Instant,
        /// When the next regular report is due.
        next: Instant,
        /// The earliest time for the next immediate report.
        earliest_urgent: Instant,
    },
}

impl Default for ReportStream {
    fn default() -> Self {
        Self::Broken(Instant::default())
    }
}

/// State of the report stream and of the reports still to be sent.
#[derive(Debug, Default)]
pub(super) struct Reports {
    reporter: Reporter,
    stream: ReportStream,
    backoff: RetryState,
    /// Sequence number of the last report. It continues across streams, so that a late response is
    /// never matched to the wrong report.
    sequence: u64,
    /// When the last report was sent.
    last_sent_at: Instant,
    /// Sequence number of the last report that placement responded to.
    acknowledged: u64,
    urgent_regions: BTreeSet<RegionId>,
    /// The regions that this store led at the last report.
    led_regions: BTreeSet<RegionId>,
    /// The led regions whose learners are followed, each until the given time.
    followed_regions: BTreeMap<RegionId, Instant>,
    next_learner_check: Instant,
    refusals: Vec<OrderRefusal>,
    /// The store is shutting down and should receive no leaders.
    stopping: bool,
    /// True if the `stopping` flag has not been reported yet.
    is_stopping_unreported: bool,
}

impl Reports {
    /// Schedules an immediate report of the region.
    pub(super) fn report_soon(&mut self, region: RegionId) {
        self.urgent_regions.insert(region);
    }

    /// Queues a report that an order was refused or failed.
    pub(super) fn refuse(&mut self, operator_id: u64, region: RegionId, reason: String) {
        tracing::info!(operator = operator_id, %region, reason, "refused an order");
        if self.refusals.len() < MAX_REFUSALS {
            self.refusals.push(OrderRefusal { operator_id, region_id: region.0, reason });
        }
    }

    pub(super) fn mark_stopping(&mut self) {
        (self.stopping, self.is_stopping_unreported) = (true, true);
    }

    fn has_urgent(&self) -> bool {
        !self.urgent_regions.is_empty() || !self.refusals.is_empty() || self.is_stopping_unreported
    }

    pub(super) fn due(&self, options: &AgentOptions) -> Instant {
        match self.stream {
            ReportStream::Broken(reconnect_at) => reconnect_at,
            ReportStream::Opening => Instant(u64::MAX),
            ReportStream::Open { last_seen, next, earliest_urgent, .. } => {
                let next =
                    next.min(last_seen + idle_timeout(options)).min(self.last_sent_at + KEEPALIVE);
                let is_following = !self.followed_regions.is_empty();
                let next = if is_following { next.min(self.next_learner_check) } else { next };
                if self.has_urgent() { next.min(earliest_urgent) } else { next }
            }
        }
    }
}

/// Returns the idle timeout of the stream.
fn idle_timeout(options: &AgentOptions) -> Duration {
    options.stream_silence.max(options.report_interval * 5)
}

impl Agent {
    /// Starts a new stream with a full report.
    pub(super) fn on_connected(&mut self, now: Instant) {
        self.reports.stream =
            ReportStream::Open { since: now, last_seen: now, next: now, earliest_urgent: now };
        self.reports.reporter.restart();
    }

    pub(super) fn on_disconnected(&mut self, why: &str, now: Instant) {
        let reports = &mut self.reports;
        if let ReportStream::Open { since, .. } = reports.stream {
            self.effects.push(AgentEffect::Disconnect);
            if now.since(since) > self.options.stream_silence {
                reports.backoff = RetryState::default();
            }
        }
        let pause = reports.backoff.next_delay(why, self.options.reconnect_backoff, now);
        reports.stream = ReportStream::Broken(now + pause);
    }

    /// Records placement's clock time and safe points from its message, and executes its orders.
    pub(super) fn on_orders(&mut self, orders: StoreOrders, now: Instant) {
        if let ReportStream::Open { last_seen, .. } = &mut self.reports.stream {
            *last_seen = now;
        }
        self.reports.acknowledged = self.reports.acknowledged.max(orders.sequence);
        if orders.time_ms > 0 {
            self.time.on_response(orders.sequence, orders.time_ms, now);
            self.mark_disputed(orders.disputed_region_ids.into_iter().map(RegionId).collect());
        }
        if let Some(points) = orders.safe_points {
            self.on_safe_points(points);
        }
        for id in orders.stale_region_ids {
            self.reports.reporter.repeat(RegionId(id), &self.directory);
        }
        for order in orders.orders {
            self.on_order(order, now);
        }
    }

    /// Sends the reports that are due, and reconnects or times out the stream if necessary.
    pub(super) fn send_reports(&mut self, now: Instant) {
        let has_urgent = self.reports.has_urgent();
        let (idle_time, regular, urgent) = match &mut self.reports.stream {
            ReportStream::Broken(reconnect_at) if now >= *reconnect_at => {
                self.reports.stream = ReportStream::Opening;
                return self.effects.push(AgentEffect::Connect);
            }
            ReportStream::Broken(_) | ReportStream::Opening => return,
            ReportStream::Open { last_seen, next, earliest_urgent, .. } => {
                let (regular, urgent) = (now >= *next, has_urgent && now >= *earliest_urgent);
                if regular {
                    *next = now + self.options.report_interval;
                }
                if urgent {
                    *earliest_urgent = now + MIN_URGENT_INTERVAL;
                }
                (now.since(*last_seen), regular, urgent)
            }
        };
        if idle_time >= idle_timeout(&self.options) {
            let why = format!("the stream to placement ended: no response for {idle_time:?}");
            return self.on_disconnected(&why, now);
        }
        if regular {
            let regions = self.reports.reporter.report(&self.directory, now);
            self.send(regions, now);
        }
        if urgent {
            self.send_urgent_report(now);
        }
        if now >= self.reports.next_learner_check {
            self.report_learners(now);
        }
        if now >= self.reports.last_sent_at + KEEPALIVE {
            self.send(RegionReports::default(), now);
        }
    }

    /// Reports the followed regions in which a learner that has the data has made progress.
    fn report_learners(&mut self, now: Instant) {
        let Reports { reporter, followed_regions, next_learner_check, .. } = &mut self.reports;
        let mut regions = RegionReports::default();
        followed_regions.retain(|id, until| {
            let local = self.directory.get(*id).filter(|it| now < *until && leads_a_learner(it));
            let Some(local) = local else { return false };
            let mut peers = local.view().replication().into_iter().flat_map(|status| status.peers);
            // A changed region is left to the urgent report, which keeps the order of splits.
            if reporter.has_sent(&local) && peers.all(|it| it.matched.0 > 0 && !it.needs_snapshot) {
                regions.reports.extend(reporter.report_one(&local, now));
            }
            true
        });
        *next_learner_check = now + LEARNER_INTERVAL;
        if !regions.reports.is_empty() {
            self.send(regions, now);
        }
    }

    /// Reports urgent region changes, refused orders and a pending shutdown immediately.
    fn send_urgent_report(&mut self, now: Instant) {
        let reports = &mut self.reports;
        let mut regions = RegionReports::default();
        // Never report a split child before its parent, because the parent's old range overlaps the
        // child. So include every parent whose split may have just been applied.
        reports.urgent_regions.extend(self.splits.changed());
        for id in std::mem::take(&mut reports.urgent_regions) {
            let Some(local) = self.directory.get(id) else { continue };
            if awaits_merge_replication(&local) {
                // Keep polling, so that placement learns promptly when the last replica catches up.
                reports.urgent_regions.insert(id);
                let is_due = now >= reports.last_sent_at + BLOCKED_MERGE_INTERVAL
                    && has_unresponsive_peer(&local);
                if reports.reporter.has_sent(&local) && !is_due {
                    continue;
                }
            }
            if leads_a_learner(&local) {
                reports.followed_regions.insert(id, now + FOLLOW_LEARNER_FOR);
            }
            regions.reports.extend(reports.reporter.report_one(&local, now));
            regions.leaderless.extend(leaderless_region(&local));
            regions.hosted.extend(leaderless_replica(&local));
        }
        if regions != RegionReports::default()
            || !reports.refusals.is_empty()
            || reports.is_stopping_unreported
        {
            self.send(regions, now);
        }
    }

    /// Sends a report in as many messages as needed, and at least one.
    fn send(&mut self, mut regions: RegionReports, now: Instant) {
        let (visit, led) =
            (self.directory.visit(Visitor::LeaderCount), &mut self.reports.led_regions);
        visit.removed.iter().for_each(|id| _ = led.remove(id));
        for local in visit.replicas {
            match local.view().is_leader() {
                true => led.insert(local.id()),
                false => led.remove(&local.id()),
            };
        }
        loop {
            let overflow = split_overflow(&mut regions);
            let RegionReports { reports, full, leaderless, hosted, traffic } = regions;
            self.reports.sequence += 1;
            let sequence = self.reports.sequence;
            self.time.on_request_sent(sequence, now);
            self.reports.is_stopping_unreported = false;
            self.reports.last_sent_at = now;
            // A copy is counted before its replica is removed. In the other order, a removal between
            // these two reads would be in neither number, and the store would seem empty.
            let region_count = self.directory.len() as u32;
            let saved_replicas = Some(self.directory.disputes().saved_copies());
            self.effects.push(AgentEffect::Report(Box::new(StoreReport {
                region_count,
                saved_replicas,
                leader_count: self.reports.led_regions.len() as u32,
                regions: reports,
                full,
                sequence,
                // Placement subtracts the 1 again, in 0.1.8 too.
                answered: self.reports.acknowledged + 1,
                stopping: self.reports.stopping,
                refusals: std::mem::take(&mut self.reports.refusals),
                unled: leaderless,
                hosted,
                traffic,
                split_bytes: self.options.split.max_bytes,
                split_keys: self.options.split.max_keys,
                known_version: KNOWN_VERSION,
                quota_revision: self.directory.quotas().revision(),
                ..StoreReport::default()
            })));
            if overflow == RegionReports::default() {
                return;
            }
            regions = overflow;
        }
    }
}

/// Returns whether this store leads a merge source whose `PrepareMerge` entry is not yet known to
/// be on all replicas.
fn awaits_merge_replication(local: &LocalRegion) -> bool {
    let view = local.view();
    let awaits_replication = |frozen| view.is_leader() && view.lowest_match() < frozen;
    local.merging().is_some_and(|(_, merging)| awaits_replication(merging.frozen_index))
}

fn leads_a_learner(local: &LocalRegion) -> bool {
    local.view().is_leader()
        && local.region().is_some_and(|it| it.peers.iter().any(|peer| peer.role == Role::Learner))
}

fn has_unresponsive_peer(local: &LocalRegion) -> bool {
    let mut peers = local.view().replication().into_iter().flat_map(|status| status.peers);
    peers.any(|peer| peer.unresponsive_since.is_some())
}

/// Keeps what fits into one message and returns the rest. Leaderless regions go last.
fn split_overflow(regions: &mut RegionReports) -> RegionReports {
    let reports = regions.reports.split_off(count_fitting(&regions.reports));
    let fits = if regions.reports.is_empty() { count_fitting(&regions.leaderless) } else { 0 };
    RegionReports {
        reports,
        leaderless: regions.leaderless.split_off(fits),
        ..RegionReports::default()
    }
}

/// Returns how many reports fit into one message: at least one, unless `reports` is empty.
fn count_fitting(reports: &[RegionReport]) -> usize {
    let mut bytes = 0;
    let fits = reports.iter().take(MAX_REGIONS_PER_MESSAGE).take_while(|report| {
        // Allow for the protobuf tag and length.
        bytes += report.encoded_len() + 8;
        bytes <= MAX_BYTES_PER_MESSAGE
    });
    fits.count().max(1).min(reports.len())
}
