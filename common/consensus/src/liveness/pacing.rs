//! Decides how often each pair of nodes exchanges liveness heartbeats
//! (`docs/design/reads.md#resting-pairs`).
//!
//! A pair *rests* while neither node needs the other: they share no awake group and serve no reads
//! that depend on their heartbeats. It then sends one round of heartbeats in ten, and each node
//! assumes that the other is alive. Both must agree to rest.
//!
//! Each node stays at the full rate with two *watchers*, its predecessor and successor on a ring of
//! its neighbours. A node that misses a heartbeat raises an *alert*, which every node passes on at
//! once. An alert ends all rest, and dates the assumption back to the last heartbeat of the missing
//! node. That node therefore times out everywhere as if no pair had rested.
//!
//! An assumed heartbeat only delays timeouts and votes. Leases and closed timestamps advance by
//! real heartbeats alone, so safety never depends on this module.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_proto::NodeId;
use quorate_proto::wire::peer::{Beat, Pace, PaceStage};

use super::connectivity::LinkMonitor;
use super::support::StoreSupport;
use crate::options::RaftOptions;
use crate::time::Instant;

/// A node with at most this many neighbours keeps the full rate with all of them.
pub const FULL_RATE_NEIGHBOURS: usize = 6;
/// A resting pair sends one round of heartbeats in this many, which is one per second.
pub(super) const RESTING_ROUNDS: u64 = 10;
/// The silence that raises an alert, at the full rate and at rest.
const LATE_AFTER: Duration = Duration::from_millis(200);
const RESTING_LATE_AFTER: Duration = Duration::from_millis(1_300);
/// The age of a resting node's assumed heartbeat. An alert arrives within this time of a failure.
const ASSUMED_AGE: Duration = Duration::from_millis(300);
/// How long an awake group or an alert keeps a pair at the full rate. An alert must last until the
/// links to a failed node count as broken.
const ACTIVITY_WINDOW: Duration = Duration::from_secs(3);
/// The same for a read. It is longer, because the first read after a rest costs a round trip.
const READ_WINDOW: Duration = Duration::from_secs(10);

/// The state that a process's heartbeat task and its workers exchange.
pub type SharedPacing = Arc<Mutex<PacingState>>;

/// See [`SharedPacing`].
#[derive(Debug, Default)]
pub struct PacingState {
    /// Whether this node has enough neighbours to rest. Otherwise workers need not fill `needed`.
    pub(crate) may_rest: bool,
    /// The nodes that workers have needed since the last round.
    pub(crate) needed: BTreeSet<NodeId>,
    /// The leaders' nodes of the quiescent groups that got stale reads since the last round.
    stale_reads: BTreeSet<NodeId>,
    /// The nodes that rest or have rested.
    assumed: BTreeMap<NodeId, Assumed>,
}

/// Until when a node is assumed to have sent heartbeats.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Assumed {
    Resting,
    Until(Instant),
}

impl PacingState {
    /// Returns the time of the last assumed heartbeat of each node that has one. An alert can move
    /// it back.
    pub(crate) fn assumed_heartbeats(
        &self,
        now: Instant,
    ) -> impl Iterator<Item = (NodeId, Instant)> {
        self.assumed.iter().map(move |(node, assumed)| match assumed {
            Assumed::Resting => (*node, before(now, ASSUMED_AGE)),
            Assumed::Until(at) => (*node, *at),
        })
    }
}

/// What the receiver of a heartbeat must do next.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HeartbeatOutcome {
    /// Pass the heartbeat to the workers. False while they assume it anyway.
    pub informs_workers: bool,
    /// Send a round of heartbeats now, to pass on an alert.
    pub sends_round: bool,
}

/// Tracks which pairs rest, and the alerts.
#[derive(Debug)]
pub(super) struct Pacer {
    me: NodeId,
    full_rate_neighbours: usize,
    pairs: BTreeMap<NodeId, Pair>,
    alert: Alert,
    /// Until when all pairs keep the full rate.
    all_needed_until: Instant,
    shared: SharedPacing,
}

/// The latest alert. A node acts on each number once, which ends the flood.
#[derive(Debug, Default)]
struct Alert {
    number: u64,
    /// When the missing node was last heard.
    silent_since: Instant,
    /// When this node raised or received the alert.
    began: Instant,
}

#[derive(Debug)]
struct Pair {
    last_heard: Instant,
    /// The node's incarnation; 0 before its first heartbeat.
    incarnation: u64,
    /// The stage in the node's last heartbeat. `None` unless it can rest and watch this node, for
    /// which it must run this release and count this node as a neighbour.
    theirs: Option<PaceStage>,
    /// The stage in the last heartbeat to the node.
    sent: PaceStage,
    /// Whether this node can do without the full rate, as of the last round.
    is_idle: bool,
    /// Whether the pair rested when the node's last heartbeat arrived, or has rested since.
    has_rested: bool,
    needed_until: Instant,
    /// Until when this node serves stale reads in quiescent groups that the other one leads.
    stale_reads_until: Instant,
}

impl Pair {
    fn new(now: Instant) -> Self {
        Self {
            last_heard: now,
            incarnation: 0,
            theirs: None,
            sent: PaceStage::Full,
            is_idle: false,
            has_rested: false,
            needed_until: now + ACTIVITY_WINDOW,
            stale_reads_until: Instant::default(),
        }
    }

    fn stage(&self) -> PaceStage {
        match (self.is_idle, self.theirs) {
            (false, _) => PaceStage::Full,
            (true, None | Some(PaceStage::Full)) => PaceStage::Idle,
            (true, Some(PaceStage::Idle | PaceStage::Resting)) => PaceStage::Resting,
        }
    }

    fn is_resting(&self) -> bool {
        self.stage() == PaceStage::Resting
    }

    fn is_late(&self, now: Instant) -> bool {
        now.since(self.last_heard) >= if self.has_rested { RESTING_LATE_AFTER } else { LATE_AFTER }
    }
}

impl Pacer {
    /// Creates a pacer under which no pair rests.
    pub(super) fn new(me: NodeId) -> Self {
        let (pairs, alert, all_needed_until, shared) = Default::default();
        Self { me, full_rate_neighbours: usize::MAX, pairs, alert, all_needed_until, shared }
    }

    /// See [`StoreLiveness::allow_rest`](super::StoreLiveness::allow_rest).
    pub(super) fn allow_rest(&mut self, options: &RaftOptions, bound: usize) -> SharedPacing {
        // A shorter timeout would leave live nodes too little time to respond to an alert.
        if options.node_silence() >= ASSUMED_AGE * 2 {
            self.full_rate_neighbours = bound;
        }
        Arc::clone(&self.shared)
    }

    /// Records a stale read in a quiescent group that the node `leader` leads.
    pub(super) fn record_stale_read(&self, leader: NodeId) {
        self.shared.lock().stale_reads.insert(leader);
    }

    /// Decides which of the pairs with `nodes` are idle, forgets all others, and records the
    /// assumed heartbeats in `links`. Only `neighbours` can rest or be missed: any other node may
    /// stop its heartbeats at any time.
    pub(super) fn begin_round(
        &mut self,
        nodes: &BTreeSet<NodeId>,
        neighbours: &BTreeSet<NodeId>,
        links: &mut LinkMonitor,
        support: &StoreSupport,
        now: Instant,
    ) {
        self.pairs.retain(|node, _| nodes.contains(node));
        for node in nodes {
            self.pairs.entry(*node).or_insert_with(|| Pair::new(now));
        }
        // A node that has been silent since before the last alert is being checked already.
        let is_missed = |pair: &&Pair| {
            pair.incarnation != 0 && pair.is_late(now) && pair.last_heard >= self.alert.began
        };
        let missed = neighbours.iter().filter_map(|node| self.pairs.get(node)).filter(is_missed);
        if let Some(since) = missed.map(|pair| pair.last_heard).max() {
            self.begin_alert(self.alert.number.saturating_add(1), now.since(since), now);
        }
        self.record_needs(support, now);

        let is_steady = |node: &NodeId| {
            self.pairs.get(node).is_some_and(|pair| pair.theirs.is_some() && !pair.is_late(now))
                && links.is_steady(*node, now)
        };
        let mut steady: BTreeSet<NodeId> = neighbours.iter().copied().filter(is_steady).collect();
        for watcher in watchers(self.me, &steady).iter().flatten() {
            steady.remove(watcher);
        }
        let mut shared = self.shared.lock();
        shared.may_rest = nodes.len() > self.full_rate_neighbours;
        shared.assumed.retain(|node, _| nodes.contains(node));
        let may_rest = shared.may_rest && now >= self.all_needed_until;
        for (&node, pair) in &mut self.pairs {
            let was_resting = pair.is_resting();
            pair.is_idle = may_rest && now >= pair.needed_until && steady.contains(&node);
            if pair.is_resting() {
                pair.has_rested = true;
                shared.assumed.insert(node, Assumed::Resting);
                links.assume_working(node, before(now, ASSUMED_AGE));
            } else if was_resting {
                shared.assumed.insert(node, Assumed::Until(now));
            }
        }
    }

    /// Extends the full rate for the groups that are awake and the reads that were served.
    fn record_needs(&mut self, support: &StoreSupport, now: Instant) {
        let (needed, stale_reads) = {
            let mut shared = self.shared.lock();
            (std::mem::take(&mut shared.needed), std::mem::take(&mut shared.stale_reads))
        };
        let lease_reads = support.take_used();
        if stale_reads.contains(&self.me) {
            self.all_needed_until = now + READ_WINDOW;
        }
        for (node, pair) in &mut self.pairs {
            if stale_reads.contains(node) {
                pair.stale_reads_until = now + READ_WINDOW;
            }
            if stale_reads.contains(node) || lease_reads.contains(node) {
                pair.needed_until = now + READ_WINDOW;
            } else if needed.contains(node) {
                pair.needed_until = pair.needed_until.max(now + ACTIVITY_WINDOW);
            }
        }
    }

    /// Ends all rest, because some node has been silent for `silence`. Returns true if a pair was
    /// idle.
    fn begin_alert(&mut self, number: u64, silence: Duration, now: Instant) -> bool {
        let silent_since = before(now, silence.min(ASSUMED_AGE));
        self.alert = Alert { number, silent_since, began: now };
        self.all_needed_until = self.all_needed_until.max(now + ACTIVITY_WINDOW);
        let (mut shared, mut was_idle) = (self.shared.lock(), false);
        for (node, pair) in &mut self.pairs {
            was_idle |= std::mem::take(&mut pair.is_idle);
            if let Some(assumed) = shared.assumed.get_mut(node) {
                let until = match *assumed {
                    Assumed::Resting => silent_since,
                    Assumed::Until(at) => at.min(silent_since),
                };
                // The workers are not told of the heartbeats of a resting node.
                *assumed = Assumed::Until(until.max(pair.last_heard));
            }
        }
        was_idle
    }

    /// Returns true if both ends of the pair with `node` know that it rests.
    pub(super) fn is_at_rest(&self, node: NodeId) -> bool {
        self.pairs.get(&node).is_some_and(|pair| {
            pair.is_idle
                && (pair.sent, pair.theirs) == (PaceStage::Resting, Some(PaceStage::Resting))
        })
    }

    /// Returns true if this node may rest, and sends `node` heartbeats slowly or not at all.
    pub(super) fn is_quiet(&self, node: NodeId) -> bool {
        self.is_at_rest(node)
            || (self.pairs.len() > self.full_rate_neighbours && !self.pairs.contains_key(&node))
    }

    /// Returns the pace for a heartbeat that is about to be sent to `node`.
    pub(super) fn announce(&mut self, node: NodeId, now: Instant) -> Option<Pace> {
        let pair = self.pairs.get_mut(&node)?;
        pair.sent = pair.stage();
        Some(Pace {
            stage: pair.sent.into(),
            alert: self.alert.number,
            alert_silence_ms: now.since(self.alert.silent_since).min(ASSUMED_AGE).as_millis()
                as u64,
            serves_stale_reads: now < pair.stale_reads_until,
        })
    }

    /// Handles the pace in a heartbeat from another node.
    pub(super) fn on_heartbeat(
        &mut self,
        from: NodeId,
        heartbeat: &Beat,
        now: Instant,
    ) -> HeartbeatOutcome {
        let (incarnation, pace) = (heartbeat.incarnation, heartbeat.pace.as_ref());
        let sends_round = pace.filter(|pace| pace.alert > self.alert.number).is_some_and(|pace| {
            self.begin_alert(pace.alert, Duration::from_millis(pace.alert_silence_ms), now)
        });
        // A closed timestamp needs the confirmations of a majority, which only this node collects.
        if pace.is_some_and(|pace| pace.serves_stale_reads) {
            self.all_needed_until = self.all_needed_until.max(now + ACTIVITY_WINDOW);
        }
        let pair = self.pairs.entry(from).or_insert_with(|| Pair::new(now));
        let was_assumed = pair.is_resting() && pair.incarnation == incarnation;
        (pair.last_heard, pair.incarnation) = (now, incarnation);
        pair.theirs = pace.filter(|_| heartbeat.wants_reply).map(Pace::stage);
        pair.has_rested = pair.is_resting();
        let mut shared = self.shared.lock();
        if pair.is_resting() {
            shared.assumed.insert(from, Assumed::Resting);
        } else if let Some(assumed) = shared.assumed.get_mut(&from) {
            // Keep the entry: a worker may tick before it is told of this heartbeat.
            *assumed = Assumed::Until(now);
        }
        HeartbeatOutcome { informs_workers: !(was_assumed && pair.is_resting()), sends_round }
    }
}

/// Returns the successor and the predecessor of `me` among `nodes` on the ring. Positions are
/// hashes, because stores with adjacent ids are often in one zone and share no group.
fn watchers(me: NodeId, nodes: &BTreeSet<NodeId>) -> [Option<NodeId>; 2] {
    let position = |node: NodeId| node.0.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    let distance = |node: &NodeId| position(*node).wrapping_sub(position(me));
    [nodes.iter().copied().min_by_key(distance), nodes.iter().copied().max_by_key(distance)]
}

fn before(now: Instant, age: Duration) -> Instant {
    Instant(now.0.saturating_sub(age.as_nanos() as u64))
}
