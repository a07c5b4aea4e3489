//! The store's side of the heartbeat stream to placement: it sends reports and receives orders.
//!
//! Periodic reports carry what has changed ([`Reporter`]). A report is sent immediately if a region
//! splits, changes membership, elects the local peer or is unknown to placement, or if an order is
//! refused. If the stream breaks because placement changed its leader or is unreachable, a new
//! stream starts with a full report. The store keeps serving meanwhile.

use std::collections::BTreeSet;
use std::time::Duration;

use prost::Message;
use quorate_consensus::time::Instant;
use quorate_proto::RegionId;
use quorate_proto::limits::{KNOWN_VERSION, MAX_FRAME_BYTES};
use quorate_proto::wire::placement::{OrderRefusal, RegionReport, StoreOrders, StoreReport};

use super::super::patience::Patience;
use super::{Agent, AgentEffect, AgentOptions};
use crate::core::directory::LocalRegion;
use crate::core::hosted::{unheard, unled};
use crate::core::report::{Regions, Reporter};

/// Maximum regions and bytes per message. Keys can be long and placement rejects messages above
/// [`MAX_FRAME_BYTES`], half of which is left for the other fields.
const REGIONS_A_MESSAGE: usize = 4_096;
const BYTES_A_MESSAGE: usize = MAX_FRAME_BYTES / 2;
/// Minimum interval between immediate reports. Many elections can finish at once, and a merge
/// source is polled until all its replicas have its log.
const GATHERING: Duration = Duration::from_millis(20);
/// Longest time without any report, whatever the report interval: placement detects a paused store
/// by missing reports.
const KEEPALIVE: Duration = Duration::from_secs(1);
/// Maximum refusals kept for the next report. Placement detects the rest by operator timeouts.
const REFUSALS: usize = 1_024;

#[derive(Debug, Clone, Copy)]
enum ReportStream {
    /// Disconnected; reconnects at this time.
    Broken(Instant),
    Opening,
    Open {
        since: Instant,
        heard: Instant,
        /// When the next regular report is due.
        next: Instant,
        /// The earliest time for the next immediate report.
        soonest: Instant,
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
    patience: Patience,
    /// Sequence number of the last report. It continues across streams, so that a late response is
    /// never matched to the wrong report.
    sequence: u64,
    /// When the last report was sent.
    sent: Instant,
    /// Sequence number of the last report that placement responded to.
    answered: u64,
    nudged: BTreeSet<RegionId>,
    refusals: Vec<OrderRefusal>,
    /// The store is shutting down and should receive no leaders.
    stopping: bool,
    /// `stopping` has not been reported yet.
    urgent: bool,
}

impl Reports {
    /// Schedules an immediate report of the region.
    pub(super) fn nudge(&mut self, region: RegionId) {
        self.nudged.insert(region);
    }

    /// Queues a report that an order was refused or failed.
    pub(super) fn refuse(&mut self, operator_id: u64, region: RegionId, reason: String) {
        tracing::info!(operator = operator_id, %region, reason, "refused an order");
        if self.refusals.len() < REFUSALS {
            self.refusals.push(OrderRefusal { operator_id, region_id: region.0, reason });
        }
    }

    pub(super) fn stopping(&mut self) {
        (self.stopping, self.urgent) = (true, true);
    }

    fn has_news(&self) -> bool {
        !self.nudged.is_empty() || !self.refusals.is_empty() || self.urgent
    }

    pub(super) fn due(&self, options: &AgentOptions) -> Instant {
        match self.stream {
            ReportStream::Broken(again) => again,
            ReportStream::Opening => Instant(u64::MAX),
            ReportStream::Open { heard, next, soonest, .. } => {
                let next = next.min(heard + silence(options)).min(self.sent + KEEPALIVE);
                if self.has_news() { next.min(soonest) } else { next }
            }
        }
    }
}

/// Returns the idle timeout of the stream.
fn silence(options: &AgentOptions) -> Duration {
    options.stream_silence.max(options.report_interval * 5)
}

impl Agent {
    /// Starts a new stream with a full report.
    pub(super) fn connected(&mut self, now: Instant) {
        self.reports.stream =
            ReportStream::Open { since: now, heard: now, next: now, soonest: now };
        self.reports.reporter.restart();
    }

    pub(super) fn disconnected(&mut self, why: &str, now: Instant) {
        let reports = &mut self.reports;
        if let ReportStream::Open { since, .. } = reports.stream {
            self.effects.push(AgentEffect::Disconnect);
            if now.since(since) > self.options.stream_silence {
                reports.patience = Patience::default();
            }
        }
        let pause = reports.patience.after(why, self.options.reconnect_pauses, now);
        reports.stream = ReportStream::Broken(now + pause);
    }

    /// Takes the time and safe points from placement's message and executes its orders.
    pub(super) fn hear(&mut self, orders: StoreOrders, now: Instant) {
        if let ReportStream::Open { heard, .. } = &mut self.reports.stream {
            *heard = now;
        }
        self.reports.answered = self.reports.answered.max(orders.sequence);
        if orders.time_ms > 0 {
            self.time.learn(orders.sequence, orders.time_ms, now);
        }
        if let Some(points) = orders.safe_points {
            self.hear_safe_points(points);
        }
        for order in orders.orders {
            self.order(order, now);
        }
    }

    /// Sends the reports that are due, and reconnects or times out the stream if necessary.
    pub(super) fn tell(&mut self, now: Instant) {
        let has_news = self.reports.has_news();
        let (silent, regular, nudged) = match &mut self.reports.stream {
            ReportStream::Broken(again) if now >= *again => {
                self.reports.stream = ReportStream::Opening;
                return self.effects.push(AgentEffect::Connect);
            }
            ReportStream::Broken(_) | ReportStream::Opening => return,
            ReportStream::Open { heard, next, soonest, .. } => {
                let (regular, nudged) = (now >= *next, has_news && now >= *soonest);
                if regular {
                    *next = now + self.options.report_interval;
                }
                if nudged {
                    *soonest = now + GATHERING;
                }
                (now.since(*heard), regular, nudged)
            }
        };
        if silent >= silence(&self.options) {
            let why = format!("the stream to placement ended: no response for {silent:?}");
            return self.disconnected(&why, now);
        }
        if regular {
            let regions = self.reports.reporter.report(&self.directory, now);
            self.send(regions, now);
        }
        if nudged {
            self.tell_news(now);
        }
        if now >= self.reports.sent + KEEPALIVE {
            self.send(Regions::default(), now);
        }
    }

    /// Sends the immediate report of regions, refusals and shutdown.
    fn tell_news(&mut self, now: Instant) {
        let reports = &mut self.reports;
        let mut regions = Regions::default();
        // Never report a split child before its parent, whose old range overlaps it.
        reports.nudged.extend(self.splits.changed());
        for id in std::mem::take(&mut reports.nudged) {
            let Some(local) = self.directory.get(id) else { continue };
            if waits_for_everybody(&local) {
                // Keep polling, so that placement learns promptly when the last replica catches up.
                reports.nudged.insert(id);
                if reports.reporter.has_sent(&local) {
                    continue;
                }
            }
            regions.reports.extend(reports.reporter.report_one(&local, now));
            regions.unled.extend(unled(&local));
            regions.hosted.extend(unheard(&local));
        }
        if regions != Regions::default() || !reports.refusals.is_empty() || reports.urgent {
            self.send(regions, now);
        }
    }

    /// Sends a report in as many messages as needed, and at least one.
    fn send(&mut self, mut regions: Regions, now: Instant) {
        loop {
            let more = cut(&mut regions);
            let Regions { reports, full, unled, hosted, traffic } = regions;
            let all = self.directory.all();
            let leaders = all.iter().filter(|local| local.view().is_leader()).count();
            self.reports.sequence += 1;
            let sequence = self.reports.sequence;
            self.time.ask(sequence, now);
            self.reports.urgent = false;
            self.reports.sent = now;
            self.effects.push(AgentEffect::Report(Box::new(StoreReport {
                region_count: all.len() as u32,
                leader_count: leaders as u32,
                regions: reports,
                full,
                sequence,
                answered: self.reports.answered + 1,
                stopping: self.reports.stopping,
                refusals: std::mem::take(&mut self.reports.refusals),
                unled,
                hosted,
                traffic,
                split_bytes: self.options.split.max_bytes,
                split_keys: self.options.split.max_keys,
                known_version: KNOWN_VERSION,
                ..StoreReport::default()
            })));
            if more == Regions::default() {
                return;
            }
            regions = more;
        }
    }
}

/// Returns whether this store leads a merge source whose `PrepareMerge` entry is not yet known to
/// be on all replicas.
fn waits_for_everybody(local: &LocalRegion) -> bool {
    let view = local.view();
    let waits = |frozen| view.is_leader() && view.lowest_match() < frozen;
    local.merging().is_some_and(|(_, merging)| waits(merging.frozen))
}

/// Keeps what fits into one message and returns the rest. Leaderless regions go last.
fn cut(regions: &mut Regions) -> Regions {
    let reports = regions.reports.split_off(fitting(&regions.reports));
    let fits = if regions.reports.is_empty() { fitting(&regions.unled) } else { 0 };
    Regions { reports, unled: regions.unled.split_off(fits), ..Regions::default() }
}

/// Returns how many reports fit into one message: at least one, unless `reports` is empty.
fn fitting(reports: &[RegionReport]) -> usize {
    let mut bytes = 0;
    let fits = reports.iter().take(REGIONS_A_MESSAGE).take_while(|report| {
        // Allow for the protobuf tag and length.
        bytes += report.encoded_len() + 8;
        bytes <= BYTES_A_MESSAGE
    });
    fits.count().max(1).min(reports.len())
}
