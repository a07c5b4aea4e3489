//! The state of a group that its worker publishes to other threads: leader, lease and progress.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use parking_lot::{Mutex, RwLock};
use quorate_proto::{LogIndex, NodeId, PeerId, RegionId, Term};

use crate::changed::{ChangeMark, ChangedGroups};
use crate::liveness::quiescence::QuiescentPeriod;
use crate::liveness::support::SupportQuorum;
use crate::time::Instant;

/// The shared state of one local peer. The worker that owns the group writes it; any thread reads.
/// Only that worker may call the methods marked "Owner only".
///
/// A lease read first takes a [`Lease`], then reads the engine, and then calls
/// [`GroupView::still_holds`] with the current time. In between, the peer may have lost leadership,
/// the process may have been paused, or the region may have been split.
#[derive(Debug)]
pub struct GroupView {
    group: RegionId,
    peer: PeerId,
    term: AtomicU64,
    leader: AtomicU64,
    lease_until: AtomicU64,
    renew_at: AtomicU64,
    /// Extends the lease beyond `lease_until` through *store support*: the followers' promises,
    /// renewed by node-level heartbeats, not to elect another leader.
    support: RwLock<Option<SupportQuorum>>,
    /// Incremented by each revocation. A [`Lease`] of an earlier generation is invalid.
    generation: AtomicU64,
    committed: AtomicU64,
    applied: AtomicU64,
    quiescent: AtomicU64,
    lowest_match: AtomicU64,
    kept_awake: AtomicBool,
    quarantined: AtomicBool,
    lost_entries: AtomicBool,
    diverged: AtomicBool,
    growing: AtomicBool,
    irreplaceable: AtomicBool,
    disputed: AtomicBool,
    /// `u64::MAX` if unknown.
    data_bytes: AtomicU64,
    /// Locked when the closed timestamp advances (about ten times a second) and for stale reads.
    staleness: Mutex<(ClosedTimestamp, QuiescentPeriod)>,
    /// Since when the leader has been unresponsive; 0 if it is responsive.
    unresponsive_since: AtomicU64,
    /// Set while the quorum is lost. Read only when a request is being rejected anyway.
    lost_quorum: Mutex<Option<Arc<LostQuorum>>>,
    /// The other members' progress. Locked about once per tick by the worker, and occasionally by
    /// readers.
    replication: Mutex<Option<Box<ReplicationStatus>>>,
    mark: OnceLock<ChangeMark>,
}

/// The replication progress of a group's other members, as known to its leader.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReplicationStatus {
    /// The leader's last log index.
    pub last_index: LogIndex,
    /// The leader's commit index.
    pub committed: LogIndex,
    /// All members but the leader.
    pub peers: Vec<PeerProgress>,
}

/// The replication progress of one member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PeerProgress {
    /// The member.
    pub peer: PeerId,
    /// The member's match index: the last entry known to be durable there.
    pub matched: LogIndex,
    /// The applied index that the member last reported. `None` if it has not reported since the
    /// election or since the group woke up.
    pub applied: Option<LogIndex>,
    /// True while the member is being sent a snapshot, or needs one to replace damaged or lost
    /// data.
    pub needs_snapshot: bool,
    /// True if its node is alive, but it lacks entries and has accepted none for three seconds, or
    /// follows the majority by ten seconds.
    pub stalled: bool,
    /// True if broken links or a full disk make it a worse leader than this one, so that it would
    /// hand back.
    pub poorly_connected: bool,
    /// Since when the member or its node has been unresponsive, to within about a second.
    pub unresponsive_since: Option<Instant>,
}

/// Returns the number of committed entries that a member has not applied; 0 if it is not known.
pub fn unapplied(committed: LogIndex, applied: Option<LogIndex>) -> u64 {
    applied.map_or(0, |applied| committed.0.saturating_sub(applied.0))
}

impl ReplicationStatus {
    /// Returns the number of committed entries that `peer` has not applied; 0 if it is not known.
    pub fn unapplied(&self, peer: &PeerProgress) -> u64 {
        unapplied(self.committed, peer.applied)
    }
}

/// Describes a lost quorum: too many voters' nodes have been unreachable for longer than any
/// election takes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LostQuorum {
    /// Number of voters. In a joint configuration, the size of the voter set that lacks a majority.
    pub voters: usize,
    /// The nodes of the unreachable voters.
    pub unreachable: Vec<NodeId>,
}

/// The time up to which a replica has applied every acknowledged write.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ClosedTimestamp {
    /// The time by placement's clock, in milliseconds since the Unix epoch; 0 if unknown.
    pub time_ms: u64,
    /// When it was received, by the local clock. The timestamp is at least that old.
    pub received_at: Instant,
}

/// Proof that at some moment the local peer could serve linearizable reads.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Lease {
    generation: u64,
    /// True if the lease expires soon, so the caller should send
    /// [`crate::api::RaftEvent::RenewLease`]. Only one caller per expiry gets true.
    pub should_renew: bool,
}

impl GroupView {
    /// Creates the view of a peer without a term, leader or lease.
    pub fn new(group: RegionId, peer: PeerId) -> Arc<Self> {
        Arc::new(Self {
            group,
            peer,
            term: AtomicU64::new(0),
            leader: AtomicU64::new(0),
            lease_until: AtomicU64::new(0),
            renew_at: AtomicU64::new(0),
            support: RwLock::new(None),
            generation: AtomicU64::new(0),
            committed: AtomicU64::new(0),
            applied: AtomicU64::new(0),
            quiescent: AtomicU64::new(0),
            lowest_match: AtomicU64::new(0),
            kept_awake: AtomicBool::new(false),
            quarantined: AtomicBool::new(false),
            lost_entries: AtomicBool::new(false),
            diverged: AtomicBool::new(false),
            growing: AtomicBool::new(false),
            irreplaceable: AtomicBool::new(false),
            disputed: AtomicBool::new(false),
            data_bytes: AtomicU64::new(u64::MAX),
            staleness: Mutex::default(),
            unresponsive_since: AtomicU64::new(0),
            lost_quorum: Mutex::new(None),
            replication: Mutex::new(None),
            mark: OnceLock::new(),
        })
    }
    /// Adds the group to `list` now, when it wakes, and when it is damaged or its members' progress
    /// changes while it is quiescent. While it is awake, anything may change without a mark.
    pub fn list_changes_in(&self, list: Arc<ChangedGroups>) {
        self.mark.get_or_init(|| ChangeMark::new(list)).set(self.group);
    }
    /// Adds the group to its list of changed groups. Call it after the change.
    pub fn mark_changed(&self) {
        if let Some(mark) = self.mark.get() {
            mark.set(self.group);
        }
    }
    /// Returns the id of the Raft group.
    pub fn group(&self) -> RegionId {
        self.group
    }
    /// Returns the local peer.
    pub fn peer(&self) -> PeerId {
        self.peer
    }
    /// Returns the peer's term.
    pub fn term(&self) -> Term {
        Term(self.term.load(Ordering::Acquire))
    }
    /// Returns the group's leader, if known.
    pub fn leader(&self) -> Option<PeerId> {
        match self.leader.load(Ordering::Acquire) {
            0 => None,
            leader => Some(PeerId(leader)),
        }
    }
    /// Returns true if the local peer is the leader.
    pub fn is_leader(&self) -> bool {
        self.leader() == Some(self.peer)
    }
    /// Returns the term that the local peer leads, if it is the leader. Separate calls of
    /// [`GroupView::is_leader`] and [`GroupView::term`] may observe different terms.
    pub fn led_term(&self) -> Option<Term> {
        loop {
            let (term, is_leader) = (self.term(), self.is_leader());
            if self.term() == term {
                return is_leader.then_some(term);
            }
        }
    }
    /// Returns the commit index.
    pub fn committed(&self) -> LogIndex {
        LogIndex(self.committed.load(Ordering::Acquire))
    }
    /// Returns the applied index.
    pub fn applied(&self) -> LogIndex {
        LogIndex(self.applied.load(Ordering::Acquire))
    }
    /// Returns true if the group is quiescent: it neither ticks nor sends Raft heartbeats.
    pub fn is_quiescent(&self) -> bool {
        self.quiescent.load(Ordering::Relaxed) != 0
    }
    /// Returns the minimum match index of all members, including learners, as of the last tick. It
    /// is 0 unless this peer is a leader that has applied an entry of its own term. To test whether
    /// all members have an entry, first check that the entry is applied here, and only then call
    /// this. A value read earlier may refer to another entry at that index, which was since
    /// overwritten.
    pub fn lowest_match(&self) -> LogIndex {
        LogIndex(self.lowest_match.load(Ordering::Acquire))
    }
    /// Returns true if the group must not become quiescent.
    pub fn is_kept_awake(&self) -> bool {
        self.kept_awake.load(Ordering::Acquire) || self.is_quarantined()
    }
    /// Returns true if the replica's data must not be served or sent until a snapshot replaces it.
    pub fn is_quarantined(&self) -> bool {
        self.quarantined.load(Ordering::Acquire)
    }
    /// Starts or ends a quarantine. Only the state machine calls this. The caller must wake the
    /// group if it is quiescent.
    pub fn set_quarantined(&self, quarantined: bool) {
        self.quarantined.store(quarantined, Ordering::SeqCst);
        self.mark_changed();
    }
    /// Returns true if the replica is quarantined or its log has lost acknowledged entries.
    pub fn needs_rebuild(&self) -> bool {
        self.is_quarantined() || self.lost_entries.load(Ordering::Relaxed)
    }
    /// Owner only: sets whether the log has lost acknowledged entries.
    pub fn set_lost_entries(&self, lost: bool) {
        if self.lost_entries.swap(lost, Ordering::Relaxed) != lost {
            self.mark_changed();
        }
    }
    /// Returns true if the replica has applied entries that contradict its leader's log. The state
    /// machine must then quarantine it, so that it is rebuilt.
    pub fn is_diverged(&self) -> bool {
        self.diverged.load(Ordering::Acquire)
    }
    /// Owner only: sets whether the applied log contradicts the leader's.
    pub fn set_diverged(&self, diverged: bool) {
        if self.diverged.swap(diverged, Ordering::AcqRel) != diverged {
            self.mark_changed();
        }
    }
    /// Returns true if the leader has accepted new data while a member's disk was full.
    pub fn is_growing(&self) -> bool {
        self.growing.load(Ordering::Acquire)
    }
    /// Set by the state machine before it proposes new data while a member's disk is full. That
    /// member then gets no more entries. The owner clears it once no member's disk is full.
    pub fn set_growing(&self, growing: bool) {
        self.growing.store(growing, Ordering::Release);
    }
    /// Returns true if a snapshot might overwrite the only right replica.
    pub fn is_irreplaceable(&self) -> bool {
        self.irreplaceable.load(Ordering::Relaxed)
    }
    /// Sets whether the replicas are known to differ, so that any of them may be irreplaceable. If
    /// so, a longer log is retained, and a member on a full disk is offered no snapshot.
    pub fn set_irreplaceable(&self, is_irreplaceable: bool) {
        self.irreplaceable.store(is_irreplaceable, Ordering::Relaxed);
        self.disputed.store(is_irreplaceable, Ordering::Relaxed);
    }
    /// Retains the longer log although the replicas are not known to differ.
    pub fn presume_irreplaceable(&self) {
        self.irreplaceable.store(true, Ordering::Relaxed);
    }
    /// Returns true if the replicas are known to differ.
    pub fn is_disputed(&self) -> bool {
        self.disputed.load(Ordering::Relaxed)
    }
    /// Returns the size of the group's data, if the state machine has reported it.
    pub fn data_bytes(&self) -> Option<u64> {
        Some(self.data_bytes.load(Ordering::Relaxed)).filter(|bytes| *bytes != u64::MAX)
    }
    /// Sets the estimated size of the group's data, which limits the log that is retained for an
    /// absent member. Only the state machine calls this.
    pub fn set_data_bytes(&self, bytes: Option<u64>) {
        self.data_bytes.store(bytes.unwrap_or(u64::MAX), Ordering::Relaxed);
    }
    /// Prevents or allows quiescence. The state machine prevents it while it needs to exchange
    /// messages with the other replicas. Does not wake a group that is already quiescent.
    pub fn keep_awake(&self, awake: bool) {
        self.kept_awake.store(awake, Ordering::Release);
    }
    /// Returns the closed timestamp derived from the leader's appends and heartbeats.
    pub fn closed_timestamp(&self) -> ClosedTimestamp {
        self.staleness.lock().0
    }
    /// Returns the closed timestamp and the latest period of quiescence.
    pub fn staleness(&self) -> (ClosedTimestamp, QuiescentPeriod) {
        *self.staleness.lock()
    }
    /// Returns since when the leader has been unresponsive, on an awake follower. Returns `None`
    /// for the first two seconds.
    pub fn unresponsive_since(&self) -> Option<Instant> {
        match self.unresponsive_since.load(Ordering::Relaxed) {
            0 => None,
            since => Some(Instant(since)),
        }
    }
    /// Returns the details if the quorum is lost: the local peer has had no leader contact for
    /// about two seconds, and the reachable nodes are not a majority. Returns `None` during an
    /// ordinary election.
    pub fn lost_quorum(&self) -> Option<Arc<LostQuorum>> {
        self.lost_quorum.lock().clone()
    }
    /// Returns the other members' progress as of the last tick. Returns `None` unless this peer is
    /// the leader and the group has a learner, a joint configuration, or a lagging, unresponsive or
    /// poorly connected member.
    pub fn replication(&self) -> Option<ReplicationStatus> {
        self.replication.lock().as_deref().cloned()
    }
    /// Returns the lease if it is valid at `now` and all known committed entries are applied here.
    /// The second condition is needed because a follower may already have applied a committed entry
    /// and served it to a client.
    pub fn lease(&self, now: Instant) -> Option<Lease> {
        let generation = self.generation.load(Ordering::Acquire);
        if !self.holds_lease(now) {
            return None;
        }
        let at = self.renew_at.load(Ordering::Relaxed);
        let renew = now.0 >= at
            && !self.use_support(now)
            && self
                .renew_at
                .compare_exchange(at, u64::MAX, Ordering::Relaxed, Ordering::Relaxed)
                .is_ok();
        Some(Lease { generation, should_renew: renew })
    }
    /// Returns the lease if it is valid at `now`, for an answer that does not depend on the applied
    /// state. It proves only that no other leader exists. Does not request a renewal.
    pub fn leadership_lease(&self, now: Instant) -> Option<Lease> {
        let generation = self.generation.load(Ordering::Acquire);
        self.is_unexpired(now).then_some(Lease { generation, should_renew: false })
    }
    /// Returns true if [`GroupView::lease`] would return a lease. Does not request a renewal.
    pub fn holds_lease(&self, now: Instant) -> bool {
        self.is_unexpired(now) && self.applied() >= self.committed()
    }

    fn is_unexpired(&self, now: Instant) -> bool {
        now.0 < self.lease_until.load(Ordering::Acquire) || now < self.supported_until()
    }

    /// Returns the end of the lease that store support gives; zero if there is none.
    pub(crate) fn supported_until(&self) -> Instant {
        self.support.read().as_ref().map(SupportQuorum::until).unwrap_or_default()
    }

    /// Returns true if store support lasts long enough that the lease needs no renewal.
    pub(crate) fn has_ample_support(&self, now: Instant) -> bool {
        self.support.read().as_ref().is_some_and(|quorum| quorum.is_ample(now))
    }

    /// Records that a read relies on store support. Returns true if that support is ample.
    fn use_support(&self, now: Instant) -> bool {
        let support = self.support.read();
        support.as_ref().inspect(|quorum| quorum.record_use()).is_some_and(|it| it.is_ample(now))
    }

    /// Returns true if `lease` is still valid at `now`. The caller must read the data first and the
    /// clock afterwards.
    pub fn still_holds(&self, lease: Lease, now: Instant) -> bool {
        std::sync::atomic::fence(Ordering::SeqCst);
        self.is_unexpired(now) && self.generation.load(Ordering::Acquire) == lease.generation
    }

    /// Owner only: grants a lease until `until`. Readers request a renewal from `renew_at` on.
    pub fn grant(&self, until: Instant, renew_at: Instant) {
        self.renew_at.store(renew_at.0, Ordering::Relaxed);
        self.lease_until.store(until.0, Ordering::Release);
    }
    /// Owner only: sets the store support that extends the lease.
    pub(crate) fn set_support(&self, quorum: Option<SupportQuorum>) {
        *self.support.write() = quorum;
    }
    /// Owner only: revokes the lease and invalidates every [`Lease`] already handed out.
    pub fn revoke(&self) {
        self.set_support(None);
        self.lease_until.store(0, Ordering::Release);
        self.generation.fetch_add(1, Ordering::AcqRel);
        std::sync::atomic::fence(Ordering::SeqCst);
    }
    /// Owner only: sets the term and the leader.
    pub fn set_leader(&self, term: Term, leader: Option<PeerId>) {
        if term != self.term() {
            // The previous term's leader must never be visible together with the new term.
            self.leader.store(0, Ordering::Release);
            self.term.store(term.0, Ordering::Release);
        }
        self.leader.store(leader.map_or(0, PeerId::get), Ordering::Release);
    }
    /// Owner only: sets the commit index.
    pub fn set_committed(&self, index: LogIndex) {
        self.committed.store(index.0, Ordering::Release);
    }
    /// Owner only: sets the applied index.
    pub fn set_applied(&self, index: LogIndex) {
        self.applied.store(index.0, Ordering::Release);
    }
    /// Owner only: sets the minimum match index of all members.
    pub fn set_lowest_match(&self, index: LogIndex) {
        self.lowest_match.store(index.0, Ordering::Release);
    }
    /// Owner only: sets since when the leader has been unresponsive.
    pub fn set_unresponsive_since(&self, since: Option<Instant>) {
        self.unresponsive_since.store(since.map_or(0, |since| since.0.max(1)), Ordering::Relaxed);
    }
    /// Owner only: sets whether the quorum is lost.
    pub fn set_lost_quorum(&self, lost: Option<LostQuorum>) {
        *self.lost_quorum.lock() = lost.map(Arc::new);
    }
    /// Owner only: sets the other members' progress.
    pub fn set_replication(&self, replication: Option<ReplicationStatus>) {
        *self.replication.lock() = replication.map(Box::new);
        if self.is_quiescent() {
            self.mark_changed();
        }
    }
    /// Owner only: records that the peer became quiescent or woke up.
    pub fn set_quiesced(&self, quiesced: QuiescentPeriod) {
        self.quiescent.store(u64::from(quiesced.until == u64::MAX), Ordering::Relaxed);
        self.staleness.lock().1 = quiesced;
        self.mark_changed();
    }
    /// Owner only: advances the closed timestamp to `time_ms`, which was received at `received_at`.
    pub fn set_closed_timestamp(&self, time_ms: u64, received_at: Instant) {
        let mut staleness = self.staleness.lock();
        if time_ms > staleness.0.time_ms {
            staleness.0 = ClosedTimestamp { time_ms, received_at };
        }
    }
}
