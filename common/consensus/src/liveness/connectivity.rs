//! Which links between nodes work, as measured by liveness heartbeats
//! (`docs/design/health.md#broken-links`).
//!
//! A link works if heartbeats pass in both directions, so each heartbeat says how long its receiver
//! has been silent. It also lists the sender's bad links. A node therefore knows its own links and
//! those of its neighbours, and a leader can tell if another voter would reach more of its group
//! (see `group/handover.rs`). A store's link to placement as a whole counts too.
//!
//! A link is *steady* if it has worked without a gap for a while, *broken* after a long gap, and
//! *unsteady* in between. One node is better connected than another only if it is so even with its
//! own unsteady links counted as broken and the other's as working. A crash, a restart or an
//! overloaded machine, which all nodes observe at about the same time, therefore moves no leader.
//!
//! Some heartbeats carry [`padding`]. If a link loses large packets, as with a wrong MTU, the
//! padding blocks its connection, and the fault looks like any other broken link.
//!
//! TCP turns packet loss into delay, which is mostly too short to make a link unsteady. Each
//! heartbeat therefore says how long after its predecessor it was sent. If it arrives much longer
//! after it, it is *late*. Stores report their counts to placement
//! (`docs/design/health.md#failing-stores`).
//!
//! Heartbeats also say whose disk is full, which leaders read here too (see `group/full_disks.rs`).
//!
//! Safety never depends on this module.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use quorate_proto::NodeId;
use quorate_proto::wire::peer::{Beat, LinkReport};
use quorate_proto::wire::placement::LateHeartbeats;

use crate::host::conditions::{DiskLevel, FULL_DISK_EXPIRY};
use crate::members::{GroupMember, has_majority};
use crate::time::Instant;

/// Fills at least one packet, also with jumbo frames.
static PADDING: [u8; 9_216] = [0; 9_216];
/// One heartbeat in this many is padded, which is one per second at the full rate.
pub(super) const PADDING_INTERVAL: u64 = 10;
/// The default vote promise. A shorter one does not make link detection more sensitive.
const MIN_TIME_UNIT: Duration = Duration::from_millis(600);
/// The delay at which a heartbeat is late. TCP notices a lost one when the next one arrives, which
/// takes a little longer than this.
const LATE_AFTER: Duration = Duration::from_millis(90);
/// A node whose own rounds of heartbeats are further apart is too busy to time those of others.
const MAX_ROUND_GAP: Duration = Duration::from_millis(140);
/// The time without a response from placement after which a store hands over its leaders.
pub const PLACEMENT_LOST_AFTER: Duration = Duration::from_millis(3_200);
/// Placement responds to a store every second. A store that loses only the link to placement's
/// leader has time to find a relay.
const PLACEMENT_TIMING: LinkTiming = LinkTiming {
    max_gap: Duration::from_millis(1_500),
    broken_after: PLACEMENT_LOST_AFTER,
    steady_after: Duration::from_secs(5),
};

/// Returns the bytes that make a message too large for a link that loses full-size packets.
pub fn padding() -> Bytes {
    Bytes::from_static(&PADDING)
}

/// The bad links of a node and of its neighbours at one moment.
#[derive(Debug, Default, PartialEq)]
pub struct Connectivity {
    own: LinkReport,
    /// The reports that arrive over steady links.
    others: BTreeMap<NodeId, LinkReport>,
    /// The nodes whose disk is full, including this one.
    full: Vec<NodeId>,
    own_disk: DiskLevel,
    log_budget: Option<u64>,
}

/// A process's latest [`Connectivity`]. Its heartbeat task writes it, and its workers read it.
pub type SharedConnectivity = Arc<Mutex<Arc<Connectivity>>>;

/// What a leader could not reach: placement, which weighs most, and a number of members.
type Unreached = (bool, usize);

impl Connectivity {
    /// Returns true if the link to `node` is broken in either direction.
    pub(crate) fn is_broken(&self, node: NodeId) -> bool {
        self.own.broken.contains(&node.0)
    }

    /// Returns the nodes whose disk is full, including this one.
    pub(crate) fn full_nodes(&self) -> &[NodeId] {
        &self.full
    }

    /// Returns how much of its reserve this node's disk has left.
    pub(crate) fn own_disk(&self) -> DiskLevel {
        self.own_disk
    }

    /// Returns the disk space for the logs of one Raft worker, if it is limited.
    pub(crate) fn log_budget(&self) -> Option<u64> {
        self.log_budget
    }

    /// Returns true if this node has any broken link.
    pub(crate) fn has_broken_link(&self) -> bool {
        self.own.placement_broken || !self.own.broken.is_empty()
    }

    /// Returns true if `node` is certainly a better leader of `members` than this node.
    pub(crate) fn is_better(&self, node: NodeId, members: &[GroupMember]) -> bool {
        self.others.get(&node).is_some_and(|other| is_better(other, &self.own, members))
    }

    /// Returns true if `node` is certainly a worse leader of `members` than this node.
    pub(crate) fn is_worse(&self, node: NodeId, members: &[GroupMember]) -> bool {
        self.others.get(&node).is_some_and(|other| is_better(&self.own, other, members))
    }
}

/// Returns true if `one` reaches a quorum and, at worst, more than `other` does at best.
fn is_better(one: &LinkReport, other: &LinkReport, members: &[GroupMember]) -> bool {
    let is_steady = |member: &GroupMember| {
        !one.broken.contains(&member.node.0) && !one.unsteady.contains(&member.node.0)
    };
    // While placement is down, or has just come back, it favours no store.
    let counts_placement = other.placement_broken != one.placement_broken;
    let at_most: Unreached = (
        counts_placement && (one.placement_broken || one.placement_unsteady),
        members.iter().filter(|member| !is_steady(member)).count(),
    );
    let at_least: Unreached = (
        counts_placement && other.placement_broken,
        members.iter().filter(|member| other.broken.contains(&member.node.0)).count(),
    );
    at_most < at_least && has_majority(members, is_steady)
}

/// Measures a node's links.
#[derive(Debug)]
pub struct LinkMonitor {
    timing: LinkTiming,
    neighbours: BTreeMap<NodeId, Neighbour>,
    /// `None` on a placement member.
    placement: Option<Link>,
    own_disk: DiskLevel,
    log_budget: Option<u64>,
    published: SharedConnectivity,
    last_round: Instant,
    /// Since when this node's own rounds have been on time.
    punctual_since: Instant,
}

#[derive(Debug)]
struct Neighbour {
    link: Link,
    last_heard: Option<Instant>,
    report: Option<LinkReport>,
    is_full: bool,
    incarnation: u64,
    last_sent: Option<Instant>,
    late_heartbeats: u64,
}

impl LinkMonitor {
    /// Creates a monitor whose timeouts scale with the vote promise, as those of elections do.
    pub(crate) fn new(vote_promise: Duration) -> Self {
        let unit = vote_promise.max(MIN_TIME_UNIT);
        let timing = LinkTiming {
            max_gap: unit * 3 / 2,
            broken_after: unit * 5 / 2,
            steady_after: unit * 4,
        };
        let (neighbours, placement, own_disk, published) = Default::default();
        let (last_round, punctual_since) = Default::default();
        Self {
            timing,
            neighbours,
            placement,
            own_disk,
            log_budget: None,
            published,
            last_round,
            punctual_since,
        }
    }

    /// Returns the handle through which workers read the results.
    pub fn connectivity(&self) -> SharedConnectivity {
        Arc::clone(&self.published)
    }

    /// Records when placement last responded to this store.
    pub fn set_placement_contact(&mut self, at: Instant) {
        self.placement.get_or_insert(Link::new(at)).record(at, PLACEMENT_TIMING);
    }

    /// Records the state of this store's disk. A placement member does not: its log is small, and
    /// continues in the reserve.
    pub fn set_disk_level(&mut self, level: DiskLevel) {
        self.own_disk = level;
    }

    /// Divides the disk space for this store's Raft logs among its workers.
    pub fn set_log_budget(&mut self, bytes: Option<u64>, workers: usize) {
        self.log_budget = bytes.map(|bytes| bytes / workers.max(1) as u64);
    }

    /// Handles a heartbeat from another node.
    pub fn on_heartbeat(&mut self, from: NodeId, heartbeat: &Beat, now: Instant) {
        let neighbour = self.neighbours.entry(from).or_insert_with(|| Neighbour::new(now));
        let silence_ns = heartbeat.silence_ms.saturating_mul(1_000_000);
        neighbour.link.record(Instant(now.0.saturating_sub(silence_ns)), self.timing);
        if let (Some(last), Some(interval_ms)) = (neighbour.last_heard, heartbeat.interval_ms)
            && neighbour.incarnation == heartbeat.incarnation
            && last >= self.punctual_since
            && now.since(self.last_round) <= MAX_ROUND_GAP
            && now.since(last).saturating_sub(Duration::from_millis(interval_ms)) >= LATE_AFTER
        {
            neighbour.late_heartbeats += 1;
        }
        neighbour.incarnation = heartbeat.incarnation;
        neighbour.last_heard = Some(now);
        neighbour.report.clone_from(&heartbeat.links);
        neighbour.is_full = heartbeat.disk_full;
    }

    /// Returns the number of late heartbeats from each neighbour that has had any.
    pub(super) fn late_heartbeats(&self) -> Vec<LateHeartbeats> {
        let late = self.neighbours.iter().filter(|(_, it)| it.late_heartbeats > 0);
        late.map(|(id, it)| LateHeartbeats { store_id: id.0, count: it.late_heartbeats }).collect()
    }

    /// Records that the link to a resting node is assumed to have worked at time `at`.
    pub(super) fn assume_working(&mut self, node: NodeId, at: Instant) {
        if let Some(neighbour) = self.neighbours.get_mut(&node) {
            neighbour.link.record(at, self.timing);
        }
    }

    /// Returns true if the link to `node` has worked without a gap for a while.
    pub(super) fn is_steady(&self, node: NodeId, now: Instant) -> bool {
        let state = self.neighbours.get(&node).map(|it| it.link.state(self.timing, now));
        state == Some(LinkState::Steady)
    }

    /// Publishes the state of the links from `me` to `nodes`, and forgets all other nodes. Returns
    /// true if the state of this node's own links or disk has changed.
    pub(crate) fn publish(&mut self, me: NodeId, nodes: &BTreeSet<NodeId>, now: Instant) -> bool {
        if now.since(std::mem::replace(&mut self.last_round, now)) > MAX_ROUND_GAP {
            self.punctual_since = now;
        }
        self.neighbours.retain(|node, _| nodes.contains(node));
        let mut new = Connectivity {
            own_disk: self.own_disk,
            log_budget: self.log_budget,
            ..Connectivity::default()
        };
        new.full.extend((self.own_disk >= DiskLevel::Full).then_some(me));
        for &node in nodes {
            let neighbour = self.neighbours.entry(node).or_insert_with(|| Neighbour::new(now));
            let is_heard = neighbour.last_heard.is_some_and(|at| now.since(at) < FULL_DISK_EXPIRY);
            new.full.extend((neighbour.is_full && is_heard).then_some(node));
            match neighbour.link.state(self.timing, now) {
                LinkState::Steady => {
                    new.others.extend(neighbour.report.clone().map(|it| (node, it)))
                }
                LinkState::Unsteady => new.own.unsteady.push(node.0),
                LinkState::Broken => new.own.broken.push(node.0),
            }
        }
        let placement = self.placement.map(|link| link.state(PLACEMENT_TIMING, now));
        new.own.placement_broken = placement == Some(LinkState::Broken);
        new.own.placement_unsteady = placement == Some(LinkState::Unsteady);
        let mut published = self.published.lock();
        let has_news = (&published.own, published.own_disk) != (&new.own, new.own_disk);
        if **published != new {
            *published = Arc::new(new);
        }
        has_news
    }

    /// Adds the published state to a heartbeat for `to`.
    pub(crate) fn attach(&mut self, to: NodeId, heartbeat: &mut Beat, now: Instant) {
        let last_sent = self.neighbours.get_mut(&to).and_then(|it| it.last_sent.replace(now));
        heartbeat.interval_ms = last_sent.map(|at| now.since(at).as_millis() as u64);
        let last_heard = self.neighbours.get(&to).and_then(|neighbour| neighbour.last_heard);
        heartbeat.silence_ms = last_heard.map_or(u64::MAX, |at| now.since(at).as_millis() as u64);
        heartbeat.links = Some(self.published.lock().own.clone());
        heartbeat.disk_full = self.own_disk >= DiskLevel::Full;
    }
}

impl Neighbour {
    fn new(now: Instant) -> Self {
        Self {
            link: Link::new(now),
            last_heard: None,
            report: None,
            is_full: false,
            incarnation: 0,
            last_sent: None,
            late_heartbeats: 0,
        }
    }
}

#[derive(Debug, Clone, Copy)]
struct LinkTiming {
    /// The longest silence of a steady link.
    max_gap: Duration,
    /// The silence after which a link is broken.
    broken_after: Duration,
    /// The time without a gap after which a link is steady.
    steady_after: Duration,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum LinkState {
    Steady,
    Unsteady,
    Broken,
}

/// The latest period in which a link worked without a gap.
#[derive(Debug, Clone, Copy)]
struct Link {
    since: Instant,
    until: Instant,
}

impl Link {
    fn new(now: Instant) -> Self {
        Self { since: now, until: now }
    }

    /// Records that the link worked in both directions at time `at`.
    fn record(&mut self, at: Instant, timing: LinkTiming) {
        if at.since(self.until) > timing.max_gap {
            self.since = at;
        }
        self.until = self.until.max(at);
    }

    fn state(self, timing: LinkTiming, now: Instant) -> LinkState {
        let gap = now.since(self.until);
        if gap >= timing.broken_after {
            LinkState::Broken
        } else if gap > timing.max_gap || self.until.since(self.since) < timing.steady_after {
            LinkState::Unsteady
        } else {
            LinkState::Steady
        }
    }
}
