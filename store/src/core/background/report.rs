//! Builds incremental reports (region heartbeats) to placement about the regions this store leads.
//!
//! The first report on a stream is full. Afterwards a region is reported if:
//!
//! - its metadata, term or GC progress has changed;
//! - placement has rejected its last report as stale;
//! - it was measured, or its size has changed by a sixteenth since a report some seconds ago;
//! - it belongs to a quota, and its size or its live size has changed at all;
//! - it has applied many writes, so that placement knows how far its log reaches;
//! - a replica that is not in a steady state (a learner, an incoming or outgoing voter, a lagging
//!   or unreachable peer) has made progress.
//!
//! Regions with an unreachable peer, a snapshot in progress or a pending merge are in every report.
//! A sent report is assumed to be delivered; after a broken stream, [`Reporter::restart`] starts
//! over. Each report also lists a few replicas that this store does not lead, and all that have
//! stopped leading.
//!
//! A quarantined (damaged) replica serves nothing, so it is not reported as a leader.
//!
//! Only the snapshot sender knows a transfer's progress, which [`add_snapshots`] fills in.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use quorate_consensus::members::MAX_BEHIND;
use quorate_consensus::snapshot::SnapshotProgress;
use quorate_consensus::time::Instant;
use quorate_consensus::view::{PeerProgress, ReplicationStatus};
use quorate_proto::wire::placement::{self as wire, HostedReplica, RegionReport, StoreReport};
use quorate_proto::{Region, RegionId, Term, Tso};

use super::follower_report::{self, ReplicaCycle};
use super::traffic::TrafficMeter;
use crate::core::state::directory::{LocalRegion, RegionDirectory, Visitor};
use crate::core::state::size::SizeReading;

/// Minimum time between a report and one that only updates the size.
const SIZE_INTERVAL: Duration = Duration::from_secs(5);
/// Bytes written that trigger a report.
const WRITTEN_BYTES: u64 = 1024 * 1024;
/// Keys written that trigger a report.
const WRITTEN_KEYS: u64 = 4096;
/// A replica that lags by more entries than this, in its log or in applying, is reported as
/// pending. So is a stalled one.
const PENDING_LAG: u64 = MAX_BEHIND;
/// A replica that is unreachable for this long is reported as down. A restart takes less time.
const DOWN_AFTER: Duration = Duration::from_secs(10);

/// Tracks what was reported on the current stream, in order to send only changes.
#[derive(Debug, Default)]
pub struct Reporter {
    sent: BTreeMap<RegionId, ReportedRegion>,
    started: bool,
    cycle: ReplicaCycle,
    meter: TrafficMeter,
}

#[derive(Debug, Clone)]
struct ReportedRegion {
    region: Arc<Region>,
    term: Term,
    at: Instant,
    size: SizeReading,
    counters: RegionCounters,
    /// The replicas' progress, if the group was not in a steady state.
    replication: Option<ReplicationStatus>,
    /// Whether the region had applied `PrepareMerge`, and so accepted no writes.
    frozen: bool,
    /// The timestamp up to which locks were resolved.
    resolved_ts: Tso,
    /// The timestamp up to which GC has removed old versions.
    collected_ts: Tso,
    /// Whether placement has rejected the report.
    is_rejected: bool,
}

#[derive(Debug, Clone, Copy, Default)]
struct RegionCounters {
    written_bytes: u64,
    written_keys: u64,
}

/// The region-level part of a store report.
#[derive(Debug, Default, PartialEq)]
pub struct RegionReports {
    /// Ordered by region id.
    pub reports: Vec<RegionReport>,
    /// True if `reports` covers all regions that this store leads.
    pub full: bool,
    /// Regions that placement does not know: see [`follower_report`].
    pub leaderless: Vec<RegionReport>,
    /// The replicas that have stopped leading, and a few other non-leaders, chosen round-robin.
    pub hosted: Vec<HostedReplica>,
    /// The traffic that replicas have served since the last report.
    pub traffic: Vec<wire::RegionTraffic>,
}

impl Reporter {
    /// Creates a reporter whose first report is full.
    pub fn new() -> Self {
        Self::default()
    }

    /// Starts a new stream, so that the next report is full. Traffic counters are not reset.
    pub fn restart(&mut self) {
        self.started = false;
        self.cycle = ReplicaCycle::default();
    }

    /// Includes the region in the next report even if it has not changed.
    pub fn repeat(&mut self, region: RegionId, directory: &RegionDirectory) {
        directory.revisit(Visitor::Reports, [region]);
        self.sent.entry(region).and_modify(|sent| sent.is_rejected = true);
    }

    /// Returns true if the region's current metadata and term were reported on this stream.
    pub fn has_sent(&self, local: &LocalRegion) -> bool {
        let sent = self.sent.get(&local.id()).filter(|_| self.started);
        let is_unchanged = |sent: &ReportedRegion, region: &Arc<Region>| {
            Arc::ptr_eq(&sent.region, region) && sent.term == local.view().term()
        };
        sent.is_some_and(|sent| {
            local.replicated_region().is_some_and(|region| is_unchanged(sent, &region))
        })
    }

    /// Builds the next periodic report.
    pub fn report(&mut self, directory: &RegionDirectory, now: Instant) -> RegionReports {
        let visit = directory.visit(Visitor::Reports);
        for id in visit.removed {
            self.sent.remove(&id);
            self.meter.forget(id);
        }
        // Send a full report if a reported leader is now quarantined. Only a full report makes
        // placement forget that leader, and there may be no intact replica to replace it.
        let mut changed = visit.replicas.iter();
        let has_quarantined_leader =
            changed.any(|it| it.view().is_quarantined() && self.sent.contains_key(&it.id()));
        let full = !std::mem::replace(&mut self.started, true) || has_quarantined_leader;
        let replicas = if full { directory.all() } else { visit.replicas };
        let (mut reports, mut hosted, mut unfinished) = (Vec::new(), Vec::new(), Vec::new());
        for local in &replicas {
            let before = self.sent.remove(&local.id());
            if local.view().is_quarantined() {
                // If the quarantine began after the check above, keep the entry, so that the next
                // report is a full one.
                self.sent.extend(before.filter(|_| !full).map(|before| (local.id(), before)));
                continue;
            }
            let was_led = before.is_some() && !full;
            let is_due = full
                || before.as_ref().is_some_and(|it| {
                    directory.quotas().covers(&it.region.range)
                        && usage_changed(&it.size, &local.size().read())
                });
            let Some((sent, report)) = build_report(local, before, is_due, now) else {
                hosted.extend(was_led.then(|| follower_report::hosted(local)).flatten());
                continue;
            };
            // These can need a report without a further change.
            if sent.frozen || sent.replication.is_some() || now.since(sent.at) < SIZE_INTERVAL {
                unfinished.push(local.id());
            }
            self.sent.insert(local.id(), sent);
            reports.extend(report);
        }
        directory.revisit(Visitor::Reports, unfinished);
        reports.sort_by_key(|report| report.region.as_ref().map_or(0, |region| region.id));
        hosted.extend(self.cycle.next(directory, now));
        let mut traffic = self.meter.take(&replicas);
        if full {
            // Traffic accumulated while the stream was down would look like a burst.
            traffic.clear();
        }
        RegionReports { reports, full, leaderless: Vec::new(), hosted, traffic }
    }

    /// Builds an immediate report of one region after a split, election or membership change.
    /// Returns `None` before the first full report, which will include the region.
    pub fn report_one(&mut self, local: &LocalRegion, now: Instant) -> Option<RegionReport> {
        // The entry of a region that is no longer led stays, for the next periodic report.
        if !self.started || local.view().is_quarantined() || !local.view().is_leader() {
            return None;
        }
        let before = self.sent.remove(&local.id());
        let (sent, report) = build_report(local, before, false, now)?;
        self.sent.insert(local.id(), sent);
        report
    }
}

/// Returns the region's state as placement will know it, and a report if one is due. Returns `None`
/// if this store does not lead the region.
fn build_report(
    local: &LocalRegion,
    before: Option<ReportedRegion>,
    is_due: bool,
    at: Instant,
) -> Option<(ReportedRegion, Option<RegionReport>)> {
    let view = local.view();
    let term = view.led_term()?;
    // Read the merge state before the match index: see `GroupView::lowest_match`.
    let merging = local.merging();
    let region =
        merging.as_ref().map(|(region, _)| Arc::clone(region)).or_else(|| local.region())?;
    let merging = merging.map(|(_, merging)| wire::MergingReport {
        target_id: merging.target.0,
        target_epoch: Some(merging.target_epoch.into()),
        frozen_index: merging.frozen_index.0,
        everywhere: view.lowest_match() >= merging.frozen_index,
    });
    let leader = *region.peer(local.peer())?;
    let stats = local.stats();
    let counters =
        RegionCounters { written_bytes: stats.written_bytes(), written_keys: stats.written_keys() };
    let replication = view.replication();
    let frozen = merging.is_some();
    let (size, resolved) = (local.size().read(), local.resolved_ts(region.epoch.version));
    let current = ReportedRegion {
        region,
        term,
        at,
        size,
        counters,
        replication,
        frozen,
        resolved_ts: resolved,
        collected_ts: local.collected_ts(),
        is_rejected: false,
    };
    match before {
        Some(before) if !is_due && !differs(&before, &current) => {
            return Some((before, None));
        }
        Some(_) | None => {}
    }
    let commit_index = view.committed().0;
    let mut report = RegionReport {
        region: Some(current.region.as_ref().into()),
        leader: Some(leader.into()),
        term: term.0,
        approximate_bytes: current.size.size.bytes,
        approximate_keys: current.size.size.keys,
        is_unmeasured: current.size.scan.is_none(),
        cannot_split: current.size.cannot_split(),
        unconfirmed_bytes: current.size.unconfirmed_bytes(),
        live_bytes: current.size.live.map_or(0, |live| live.bytes),
        unconfirmed_live_bytes: current.size.live.map(|live| live.unconfirmed_bytes),
        commit_index,
        last_index: commit_index,
        merging,
        resolved_safe_point: resolved.0,
        collected_safe_point: current.collected_ts.0,
        ..RegionReport::default()
    };
    if let Some(replication) = &current.replication {
        add_replication(&mut report, replication, at);
    }
    Some((current, Some(report)))
}

fn add_replication(report: &mut RegionReport, replication: &ReplicationStatus, now: Instant) {
    let silence =
        |peer: &PeerProgress| peer.unresponsive_since.map_or(Duration::ZERO, |at| now.since(at));
    let last = replication.last_index.0;
    report.last_index = last;
    // Use the commit index sampled with the applied indexes, which are compared with it.
    report.commit_index = replication.committed.0;
    for peer in &replication.peers {
        if peer.needs_snapshot
            || peer.stalled
            || peer.matched.0 + PENDING_LAG < last
            || replication.unapplied(peer) > PENDING_LAG
        {
            report.pending_peers.push(peer.peer.0);
        }
        if silence(peer) >= DOWN_AFTER {
            report.down_peers.push(peer.peer.0);
        }
        report.progress.push(wire::PeerProgress {
            peer_id: peer.peer.0,
            match_index: peer.matched.0,
            applied_index: peer.applied.map_or(0, |applied| applied.0),
            silent_ms: silence(peer).as_millis() as u64,
            poorly_connected: peer.poorly_connected,
            ..wire::PeerProgress::default()
        });
    }
}

fn differs(before: &ReportedRegion, current: &ReportedRegion) -> bool {
    // Saturate, because a recreated replica of the region counts from zero.
    let bytes = current.counters.written_bytes.saturating_sub(before.counters.written_bytes);
    let keys = current.counters.written_keys.saturating_sub(before.counters.written_keys);
    before.is_rejected
        || !Arc::ptr_eq(&before.region, &current.region)
        || replication_changed(before.replication.as_ref(), current.replication.as_ref())
        || before.term != current.term
        || before.frozen
        || current.frozen
        || (before.resolved_ts, before.collected_ts) != (current.resolved_ts, current.collected_ts)
        || size_changed(before, current)
        || bytes >= WRITTEN_BYTES
        || keys >= WRITTEN_KEYS
}

fn size_changed(before: &ReportedRegion, current: &ReportedRegion) -> bool {
    let (old, new) = (&before.size, &current.size);
    let has_drifted = |old: u64, new: u64| old.abs_diff(new) > old / 16;
    old.scans != new.scans
        || old.cannot_split() != new.cannot_split()
        || (current.at.since(before.at) >= SIZE_INTERVAL
            && (has_drifted(old.size.bytes, new.size.bytes)
                || has_drifted(old.size.keys, new.size.keys)))
}

/// Returns true if a size that quotas add up has changed.
fn usage_changed(before: &SizeReading, current: &SizeReading) -> bool {
    before.size.bytes != current.size.bytes || before.live != current.live
}

/// Returns true if replication progress has changed, or a peer is unreachable or gets a snapshot.
fn replication_changed(
    before: Option<&ReplicationStatus>,
    current: Option<&ReplicationStatus>,
) -> bool {
    let needs_report =
        |peer: &PeerProgress| peer.needs_snapshot || peer.unresponsive_since.is_some();
    before != current || current.is_some_and(|status| status.peers.iter().any(needs_report))
}

/// Adds the number of snapshot transfers and the progress of outgoing ones. A queued snapshot is
/// reported with zero bytes sent and the region's approximate size.
pub fn add_snapshots(report: &mut StoreReport, snapshots: &[SnapshotProgress]) {
    let running = |sending| {
        snapshots.iter().filter(|snapshot| snapshot.running && snapshot.sending == sending).count()
            as u32
    };
    (report.snapshots_sending, report.snapshots_receiving) = (running(true), running(false));
    for report in &mut report.regions {
        let region = report.region.as_ref().map_or(0, |region| region.id);
        // A peer can catch up while a second snapshot is still queued for it. Its region is not
        // reported again when that one is dropped, so placement would wait for it indefinitely.
        let all = report.progress.iter_mut();
        for progress in all.filter(|it| report.pending_peers.contains(&it.peer_id)) {
            let is_sent_to_peer = |snapshot: &&SnapshotProgress| {
                snapshot.sending
                    && (snapshot.group.0, snapshot.peer.0) == (region, progress.peer_id)
            };
            let Some(snapshot) = snapshots.iter().find(is_sent_to_peer) else { continue };
            let estimated_bytes = match snapshot.total_bytes {
                0 => report.approximate_bytes,
                known => known,
            };
            progress.snapshot_sent_bytes = snapshot.bytes;
            // Report at least 1, because 0 means that there is no snapshot.
            progress.snapshot_total_bytes = estimated_bytes.max(snapshot.bytes).max(1);
            progress.snapshot_queue = snapshot.queue_progress;
        }
    }
}
