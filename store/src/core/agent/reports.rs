//! The stream to placement, as the store sees it: reports up, orders down, for as long as it lives.
//!
//! A report goes out at a steady pace with what changed ([`Reporter`]), and at once for a region that
//! was split, changed its replicas or is led from here now, for one that placement does not know, and
//! for an order that was refused. When the stream breaks, because placement has another leader or
//! cannot be reached, a new one begins with everything. Serving goes on meanwhile.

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

/// Most regions in one message, and most bytes of them: keys may be long, and placement takes no
/// message beyond [`MAX_FRAME_BYTES`], which leaves room for all else.
const REGIONS_A_MESSAGE: usize = 4_096;
const BYTES_A_MESSAGE: usize = MAX_FRAME_BYTES / 2;
/// Shortest time between two reports of nudged regions: many leaders may come at once, and one that
/// is stopped is looked at until all its replicas have its log.
const GATHERING: Duration = Duration::from_millis(20);
/// Longest time without any report, whatever the report interval: placement detects a paused store
/// by missing reports.
const KEEPALIVE: Duration = Duration::from_secs(1);
/// Refusals kept for the next report; beyond, placement finds out by its deadlines.
const REFUSALS: usize = 1_024;

#[derive(Debug, Clone, Copy)]
enum ReportStream {
    /// Opened anew at that time.
    Broken(Instant),
    Opening,
    Open {
        since: Instant,
        heard: Instant,
        /// When the next regular report is due.
        next: Instant,
        /// When nudged regions may be reported.
        soonest: Instant,
    },
}

impl Default for ReportStream {
    fn default() -> Self {
        Self::Broken(Instant::default())
    }
}

/// What placement was told, and what it should hear.
#[derive(Debug, Default)]
pub(super) struct Reports {
    reporter: Reporter,
    stream: ReportStream,
    patience: Patience,
    /// Of the last report. Counted on from one stream to the next, so that no late answer is taken for
    /// another.
    sequence: u64,
    /// When the last report was sent.
    sent: Instant,
    /// Of the last report that was answered.
    answered: u64,
    nudged: BTreeSet<RegionId>,
    refusals: Vec<OrderRefusal>,
    /// No leader should be moved here.
    stopping: bool,
    /// Placement does not know that yet.
    urgent: bool,
}

impl Reports {
    /// Placement should hear of this region at once.
    pub(super) fn nudge(&mut self, region: RegionId) {
        self.nudged.insert(region);
    }

    /// An order is not carried out, or failed.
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

/// How long placement may say nothing.
fn silence(options: &AgentOptions) -> Duration {
    options.stream_silence.max(options.report_interval * 5)
}

impl Agent {
    /// A new stream begins with everything.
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

    /// Takes over what placement says and carries out its orders.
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

    /// Tells placement what is due.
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
            let why = format!("the stream to placement ended: nothing heard for {silent:?}");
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

    /// The regions that were nudged.
    fn tell_news(&mut self, now: Instant) {
        let reports = &mut self.reports;
        let mut regions = Regions::default();
        // A new region never goes ahead of the one it was split from, whose range it has.
        reports.nudged.extend(self.splits.changed());
        for id in std::mem::take(&mut reports.nudged) {
            let Some(local) = self.directory.get(id) else { continue };
            if waits_for_everybody(&local) {
                // Placement should hear at once when the last replica is there.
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

    /// In as many messages as it takes; at least one.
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

/// The region is stopped for a merge, is led from here, and not all of its replicas are known to have
/// its log.
fn waits_for_everybody(local: &LocalRegion) -> bool {
    let view = local.view();
    let waits = |frozen| view.is_leader() && view.lowest_match() < frozen;
    local.merging().is_some_and(|(_, merging)| waits(merging.frozen))
}

/// Leaves what fits into one message; returns the rest. Regions without leader go last.
fn cut(regions: &mut Regions) -> Regions {
    let reports = regions.reports.split_off(fitting(&regions.reports));
    let fits = if regions.reports.is_empty() { fitting(&regions.unled) } else { 0 };
    Regions { reports, unled: regions.unled.split_off(fits), ..Regions::default() }
}

/// How many of the reports fit into one message; at least one, where there is one.
fn fitting(reports: &[RegionReport]) -> usize {
    let mut bytes = 0;
    let fits = reports.iter().take(REGIONS_A_MESSAGE).take_while(|report| {
        // With its tag and its length.
        bytes += report.encoded_len() + 8;
        bytes <= BYTES_A_MESSAGE
    });
    fits.count().max(1).min(reports.len())
}
