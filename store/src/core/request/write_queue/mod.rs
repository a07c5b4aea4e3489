//! The queue in front of Raft, which decides when each write starts (`docs/design/overload.md`).
//!
//! A logged write can be neither reordered nor dropped. A store therefore lets only a `window` of
//! raw writes and prewrites into Raft, at the pace that the compaction `throttle` allows. The
//! others wait in `lines`, without latches and in fair order.
//!
//! * Commits, rollbacks and renewals of leases are *urgent*. They have a second window of the same
//!   size, and wait for nothing else.
//! * A waiting write is refused if it would miss its deadline, if its client has left, or if its
//!   region has changed. It then had no effect.
//! * A resent copy takes the place of a waiting write, and shares the result of a running one. If a
//!   slow write has just been applied, its copy succeeds at once.
//! * A caller with few small writes does not wait: they use a reserve beyond the window.
//! * A write that takes much longer than others is *overdue*, and from then on counts only against
//!   its own region. A region without a quorum therefore does not hold up the others.
//! * A write that exceeds the window on a slow disk keeps it closed until the disk has caught up.
//!   Every leader may start one such write, and applying them takes as long again as logging them.
//! * Beyond the [`QueueLimits`], the heaviest caller's newest writes are refused.
//!
//! Pessimistic locks, the resolution of locks and internal commands never enter the queue.

mod info;
mod lines;
mod saturation;
#[cfg(test)]
mod tests;
mod throttle;
mod window;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use quorate_consensus::time::Instant;
use quorate_consensus::worker::{BEHIND, DiskLoad};
use quorate_proto::RegionId;
pub use quorate_proto::wire::placement::Saturation;
use slotmap::SlotMap;

pub(super) use self::info::{SMALL_WRITE_BYTES, WriteIdentity};
pub use self::info::{Waiter, WriteInfo};
use self::lines::{Line, Lines, Waiting};
use self::saturation::SaturationMeter;
pub use self::throttle::Pacing;
use self::throttle::Throttle;
use self::window::Window;
use crate::core::execution::result::RequestFailure;
use crate::core::format::region_error::RegionError;

/// Interval at which all waiting and running writes are checked.
pub const SWEEP_INTERVAL: Duration = Duration::from_millis(50);
/// The backoff of a write that is refused before it is late. A quick retry would only send its value
/// again.
const BACKOFF_MS: u64 = 1_000;
/// The refusal of such a write.
pub const OVERLOADED: RegionError = RegionError::Overloaded { backoff_ms: BACKOFF_MS };
/// The bytes of small writes that may run beyond the window.
const RESERVE_BYTES: usize = 4 << 10;
/// The reserve is at least the bytes in the window divided by this, which hardly delays those.
const RESERVE_DIVISOR: usize = 32;
/// The window stays closed for at most this many times the latency of the write that exceeded it,
/// because other leaders can keep the disk behind.
const DRAIN_FACTOR: u32 = 2;
/// A write is overdue after this many times the latency of the fastest recent write.
const OVERDUE_FACTOR: u32 = 4;
/// The least time after which a write is overdue.
const MIN_OVERDUE: Duration = Duration::from_millis(150);
/// A large write gets further time in which its followers can write it, but at most this.
const MAX_FOLLOWER_TIME: Duration = Duration::from_secs(2);
/// The queue may exceed its limits until a write has waited this long. Up to then, the caller's
/// backpressure costs less than sending writes again.
const SHORT_WAIT: Duration = Duration::from_secs(1);
/// The queue counts as moving for this long after a write was applied.
const MOVING_TIME: Duration = Duration::from_secs(1);
/// A client may be resending a write that is applied this long after its arrival.
pub(crate) const RESEND_AGE: Duration = Duration::from_secs(1);
/// Number of such writes that are remembered. A later copy is logged, and ignored when applied.
const REMEMBERED_WRITES: usize = 4_096;

slotmap::new_key_type! {
    /// Identifies a write that has started, until [`WriteQueue::finish`].
    pub struct Ticket;
}

/// Decides when the writes of one store start. `W` is whatever the caller needs to start or refuse
/// a write.
#[derive(Debug)]
pub struct WriteQueue<W> {
    limits: QueueLimits,
    window: Window,
    throttle: Throttle,
    running: SlotMap<Ticket, Running<W>>,
    /// The bytes of running writes that count against the window.
    counted_bytes: usize,
    /// Those of them that belong to finished writes, and the latest time at which they are released.
    draining: Option<(usize, Instant)>,
    /// The bytes of running writes that are overdue.
    overdue_bytes: BTreeMap<RegionId, usize>,
    /// Those that are urgent.
    urgent_bytes: usize,
    /// Those that use the reserve, by caller.
    reserve_bytes: BTreeMap<Arc<str>, usize>,
    /// Number of copies that wait for the result of a running write.
    copies: usize,
    /// The writes that no poll has seen yet.
    arrivals: Vec<Waiting<W>>,
    lines: Lines<W>,
    last_number: u64,
    /// The connections whose writes waited only for their turn at the last sweep.
    moving_senders: BTreeSet<Arc<str>>,
    places: BTreeMap<WriteIdentity, Place>,
    /// The writes whose place is [`Place::Done`], oldest first.
    done: VecDeque<WriteIdentity>,
    next_sweep: Instant,
    /// When a long write of the local log was last seen. It delays all regions alike.
    disk_busy_at: Instant,
    applied_at: Option<Instant>,
    meter: SaturationMeter,
}

/// Bounds on the waiting writes.
#[derive(Debug, Clone, Copy)]
pub struct QueueLimits {
    /// Their total size.
    pub bytes: usize,
    /// Their number.
    pub writes: usize,
}

/// What the local disk is doing.
#[derive(Debug, Clone, Copy, Default)]
pub struct DiskState {
    /// The start of the oldest running write of the Raft log.
    pub writing_since: Option<Instant>,
    /// See [`DiskLoad::has_backlog`].
    pub has_backlog: bool,
    /// The time that it takes to write a MiB, or zero if that has not been measured.
    pub time_per_mib: Duration,
}

impl DiskState {
    /// Describes a disk with this load, whose oldest running log write began at `writing_since`.
    pub fn new(load: &DiskLoad, writing_since: Option<Instant>) -> Self {
        let time_per_mib = load.measured_time_for(1 << 20).unwrap_or_default();
        Self { writing_since, has_backlog: load.has_backlog(), time_per_mib }
    }

    fn time_for(&self, bytes: usize) -> Duration {
        self.time_per_mib.mul_f64(bytes as f64 / f64::from(1 << 20))
    }
}

/// How a write that was started has ended.
#[derive(Debug, Clone, Copy, Default)]
pub struct Ending {
    /// If it was applied, the time from its proposal until the local log was durable.
    pub disk_wait: Option<Duration>,
    /// True if it succeeded, and its response has no data.
    pub is_done: bool,
}

/// What the caller must do with a write that leaves the queue.
#[derive(Debug)]
pub enum Decision {
    /// Start it.
    Start(Ticket),
    /// Respond with this failure.
    Refuse(RequestFailure),
    /// Respond with success, because an earlier copy has been applied.
    Done,
}

#[derive(Debug)]
struct Running<W> {
    region: RegionId,
    bytes: usize,
    identity: Option<WriteIdentity>,
    arrival: Instant,
    start: Instant,
    account: Account,
    copies: Vec<Waiting<W>>,
}

/// What the bytes of a running write count against.
#[derive(Debug, PartialEq, Eq)]
enum Account {
    Window,
    Urgent,
    Reserve(Arc<str>),
    Overdue,
}

#[derive(Debug, Clone, Copy)]
enum Place {
    Waiting(u64),
    Running(Ticket),
    Done,
}

/// The arguments and the results of one [`WriteQueue::poll`].
struct PollContext<'a, W> {
    now: Instant,
    disk: DiskState,
    check: &'a Check<'a, W>,
    pacing: &'a dyn Fn(RegionId) -> Pacing,
    decisions: Vec<(W, Decision)>,
}

type Check<'a, W> = dyn Fn(&WriteInfo, &W) -> Result<(), RequestFailure> + 'a;

impl<W> WriteQueue<W> {
    /// Creates an empty queue.
    pub fn new(limits: QueueLimits) -> Self {
        Self {
            limits,
            window: Window::new(),
            throttle: Throttle::default(),
            running: SlotMap::with_key(),
            counted_bytes: 0,
            draining: None,
            overdue_bytes: BTreeMap::new(),
            urgent_bytes: 0,
            reserve_bytes: BTreeMap::new(),
            copies: 0,
            arrivals: Vec::new(),
            lines: Lines::new(),
            last_number: 0,
            moving_senders: BTreeSet::new(),
            places: BTreeMap::new(),
            done: VecDeque::new(),
            next_sweep: Instant::default(),
            disk_busy_at: Instant::default(),
            applied_at: None,
            meter: SaturationMeter::default(),
        }
    }

    /// Starts a write that need not wait. Otherwise the caller must [enqueue](Self::enqueue) it.
    pub fn try_start(&mut self, info: &WriteInfo, pacing: &Pacing, now: Instant) -> Option<Ticket> {
        let line = self.line_of(info, info.is_urgent, pacing);
        let is_next = (info.is_urgent || self.arrivals.is_empty())
            && self.lines.first(&line).is_none()
            && self.place_of(info).is_none();
        let account = self.room_in(&line, info, pacing, now).filter(|_| is_next)?;
        Some(self.start(info, account, pacing, now, now))
    }

    /// Adds a write. [`Self::poll`] or [`Self::finish`] returns it exactly once.
    pub fn enqueue(&mut self, info: WriteInfo, waiter: Waiter, write: W) {
        self.arrivals.push(Waiting { info, waiter, write });
    }

    /// Returns true while [`Self::poll`] must be called: after each [`Self::enqueue`] and
    /// [`Self::finish`], and every [`SWEEP_INTERVAL`].
    pub fn needs_poll(&self) -> bool {
        !self.arrivals.is_empty() || self.lines.size().0 > 0 || self.copies > 0
    }

    /// Returns the writes that start or are refused now. `check` fails for a write that must not
    /// wait any more.
    pub fn poll(
        &mut self,
        now: Instant,
        disk: DiskState,
        pacing: impl Fn(RegionId) -> Pacing,
        check: impl Fn(&WriteInfo, &W) -> Result<(), RequestFailure>,
    ) -> Vec<(W, Decision)> {
        let mut cx =
            PollContext { now, disk, check: &check, pacing: &pacing, decisions: Vec::new() };
        if let Some((bytes, _)) = self.draining.take_if(|it| !disk.has_backlog || now >= it.1) {
            self.counted_bytes -= bytes;
        }
        if disk.writing_since.is_some_and(|since| now.since(since) >= self.overdue_after() / 3) {
            self.disk_busy_at = now;
        }
        for arrival in std::mem::take(&mut self.arrivals) {
            self.accept(arrival, &mut cx);
        }
        let is_sweep_due = now >= self.next_sweep;
        if is_sweep_due {
            self.next_sweep = now + SWEEP_INTERVAL;
            self.sweep(&mut cx);
        }
        self.serve_lines(&mut cx);
        // This visits every flow, and relies on the sweep's check of each write.
        if is_sweep_due {
            self.serve_reserve(&mut cx);
        }
        self.shed(&mut cx);
        cx.decisions
    }

    /// Ends a write, because it has a result or begins to wait for another transaction. Returns
    /// its resent copies, which get the same result.
    ///
    /// # Panics
    /// Panics if the ticket has already been returned.
    pub fn finish(&mut self, ticket: Ticket, ending: Ending, now: Instant) -> Vec<W> {
        let write = self.running.remove(ticket).expect("a write finishes only once");
        self.release(&write.account, write.region, write.bytes);
        if let Some(identity) = write.identity {
            self.places.remove(&identity);
            // A user may repeat a named operation, whose id expires.
            if ending.is_done && identity.sequence > 0 && now.since(write.arrival) >= RESEND_AGE {
                self.remember(identity);
            }
        }
        if let Some(disk_wait) = ending.disk_wait {
            let latency = now.since(write.start);
            if latency >= BEHIND && write.bytes > self.window.bytes().max(window::INITIAL_BYTES) {
                let bytes = self.draining.map_or(0, |it| it.0) + write.bytes;
                self.draining = Some((bytes, now + latency * DRAIN_FACTOR));
                self.counted_bytes += write.bytes;
            }
            self.window.record_write(write.bytes, write.start, disk_wait, now);
            self.applied_at = Some(now);
        }
        self.copies -= write.copies.len();
        write.copies.into_iter().map(|copy| copy.write).collect()
    }

    /// Sets the [fixed cost](DiskLoad::fixed_cost) of the local disk's fsyncs.
    pub fn set_fixed_cost(&mut self, cost: Duration) {
        self.window.fixed_cost = cost;
    }

    /// Returns true if a connection has writes that wait only for their turn, so that it would gain
    /// nothing by sending them again.
    pub fn is_moving_for(&self, connection: &str, now: Instant) -> bool {
        self.applied_at.is_some_and(|at| now.since(at) < MOVING_TIME)
            && self.needs_poll()
            && self.moving_senders.contains(connection)
    }

    /// Describes the queue, if writes have recently kept waiting.
    pub fn saturation(&self, now: Instant) -> Option<Saturation> {
        self.meter.get(now)
    }

    /// Returns the number and the bytes of the waiting writes.
    pub fn waiting(&self) -> (usize, usize) {
        self.lines.size()
    }

    /// Returns the bytes in Raft at which further writes wait.
    pub fn window_bytes(&self) -> usize {
        self.window.bytes()
    }

    /// Finds the place of a write that has just arrived.
    fn accept(&mut self, new: Waiting<W>, cx: &mut PollContext<'_, W>) {
        if let Err(failure) = (cx.check)(&new.info, &new.write) {
            return cx.decisions.push((new.write, Decision::Refuse(failure)));
        }
        let pacing = (cx.pacing)(new.info.region());
        let line = self.line_of(&new.info, new.is_urgent(), &pacing);
        let number = match self.place_of(&new.info) {
            Some(Place::Done) => return cx.decisions.push((new.write, Decision::Done)),
            Some(Place::Running(ticket)) => {
                self.copies += 1;
                return self.running[ticket].copies.push(new);
            }
            Some(Place::Waiting(number)) => {
                self.refuse(number, OVERLOADED.into(), cx);
                number
            }
            None if self.fits_reserve(&new)
                && !self.lines.has_flow(&line, &new.flow())
                && self.throttle.allows(&new.info, &pacing, cx.now)
                && self.check(&new, &line, cx).is_ok() =>
            {
                let account = Account::Reserve(new.waiter.client.caller);
                let ticket = self.start(&new.info, account, &pacing, new.waiter.arrival, cx.now);
                return cx.decisions.push((new.write, Decision::Start(ticket)));
            }
            None => {
                self.last_number += 1;
                self.last_number
            }
        };
        self.places.extend(new.info.identity.map(|identity| (identity, Place::Waiting(number))));
        self.lines.insert(line, number, new);
    }

    /// Returns true if the write leaves as much of the reserve free as its caller then uses, so that
    /// there is always room for a lighter caller.
    fn fits_reserve(&self, new: &Waiting<W>) -> bool {
        let own = self.reserve_bytes.get(&new.waiter.client.caller).unwrap_or(&0) + new.info.bytes;
        let reserve = RESERVE_BYTES.max(self.counted_bytes / RESERVE_DIVISOR);
        // Callers that took their share of a larger reserve must not shut the others out of this one.
        let shares = self.reserve_bytes.values().filter(|bytes| **bytes <= reserve / 2);
        !new.is_urgent()
            && own <= reserve / 2
            && shares.sum::<usize>() + new.info.bytes + own <= reserve
    }

    /// Starts the writes of light connections that now fit into the reserve.
    ///
    /// A light connection can exceed its share of the reserve for a moment, when its running writes
    /// are slow. Its next write then waits in a line, and all later ones join it to keep their order.
    /// Without this step they would wait for the window, which slow writes of others may keep closed
    /// for seconds, although the reserve has long been free.
    fn serve_reserve(&mut self, cx: &mut PollContext<'_, W>) {
        for flow in self.lines.short_flows(RESERVE_BYTES) {
            for number in flow {
                let (line, next) = self.lines.get(number);
                let pacing = (cx.pacing)(next.info.region());
                if matches!(line, Line::Stuck(_))
                    || !self.fits_reserve(next)
                    || !self.throttle.allows(&next.info, &pacing, cx.now)
                {
                    break;
                }
                let Waiting { info, waiter, write } = self.lines.withdraw(number);
                let account = Account::Reserve(waiter.client.caller);
                let ticket = self.start(&info, account, &pacing, waiter.arrival, cx.now);
                cx.decisions.push((write, Decision::Start(ticket)));
            }
        }
    }

    /// Refuses the writes that must not wait any more, and finds the overdue ones.
    fn sweep(&mut self, cx: &mut PollContext<'_, W>) {
        let failed = |(number, line, write)| Some((number, self.check(write, line, cx).err()?));
        for (number, failure) in Vec::from_iter(self.lines.iter().filter_map(failed)) {
            self.refuse(number, failure, cx);
        }
        self.moving_senders.clear();
        for (_, _, write) in self.lines.iter().filter(|it| !matches!(it.1, Line::Stuck(_))) {
            self.moving_senders.insert(Arc::clone(&write.waiter.sender));
        }
        self.meter.sample(self.lines.iter().map(|(.., it)| (&it.waiter, it.info.bytes)), cx.now);

        let (overdue_after, mut overdue) = (self.overdue_after(), Vec::new());
        for write in self.running.values_mut() {
            let has_ended = |copy: &mut Waiting<W>| {
                cx.now.since(copy.waiter.arrival) >= copy.waiter.timeout
                    || (cx.check)(&copy.info, &copy.write).is_err()
            };
            for copy in write.copies.extract_if(.., has_ended) {
                self.copies -= 1;
                let failure = RequestFailure::Undetermined(write.region);
                cx.decisions.push((copy.write, Decision::Refuse(failure)));
            }
            let age = cx.now.since(write.start.max(self.disk_busy_at));
            let limit = overdue_after + cx.disk.time_for(write.bytes).min(MAX_FOLLOWER_TIME);
            if age >= limit && write.account != Account::Overdue {
                let account = std::mem::replace(&mut write.account, Account::Overdue);
                overdue.push((account, write.region, write.bytes));
            }
        }
        for (account, region, bytes) in overdue {
            self.release(&account, region, bytes);
            self.charge(&Account::Overdue, region, bytes);
        }
    }

    /// Checks that a waiting write is still worth starting.
    fn check(
        &self,
        write: &Waiting<W>,
        line: &Line,
        cx: &PollContext<'_, W>,
    ) -> Result<(), RequestFailure> {
        (cx.check)(&write.info, &write.write)?;
        let Waiter { arrival, timeout, .. } = write.waiter;
        // The estimate is capped, so that one slow round does not empty the queue. The fifth covers
        // the time that the request and its response spend outside the store.
        let needed = (self.window.latency() * 2).min(timeout / 2) + timeout / 5;
        let remaining = timeout.saturating_sub(cx.now.since(arrival));
        if needed < remaining {
            return Ok(());
        }
        // Another attempt within this timeout would fare no better.
        Err(refusal(line, (remaining + SWEEP_INTERVAL).as_millis() as u64))
    }

    /// Returns the line in which a write must wait now.
    fn line_of(&self, info: &WriteInfo, is_urgent: bool, pacing: &Pacing) -> Line {
        let overdue_bytes = self.overdue_bytes.get(&info.region());
        if is_urgent {
            Line::Urgent
        } else if overdue_bytes.is_some_and(|bytes| *bytes >= self.window.bytes()) {
            Line::Stuck(info.region())
        } else if pacing.0.is_empty() {
            Line::Window
        } else {
            let stores = pacing.0.iter().map(|(store, _)| *store).collect();
            Line::Throttled { stores, is_small: info.is_small() }
        }
    }

    /// Returns what the next write of a line would count against, if it may start. Its size does
    /// not matter.
    fn room_in(
        &self,
        line: &Line,
        info: &WriteInfo,
        pacing: &Pacing,
        now: Instant,
    ) -> Option<Account> {
        match line {
            Line::Urgent => (self.urgent_bytes < self.window.bytes()).then_some(Account::Urgent),
            Line::Window | Line::Throttled { .. } => (self.counted_bytes < self.window.bytes()
                && self.throttle.allows(info, pacing, now))
            .then_some(Account::Window),
            Line::Stuck(_) => None,
        }
    }

    /// Starts one write of each line in turn, until none may start. A write whose obstacle has
    /// changed moves to its new line once it is first.
    fn serve_lines(&mut self, cx: &mut PollContext<'_, W>) {
        let mut turns = self.lines.turns();
        while let Some(line) = turns.pop_front() {
            let Some((number, next)) = self.lines.first(&line) else { continue };
            let pacing = (cx.pacing)(next.info.region());
            let due = self.line_of(&next.info, next.is_urgent(), &pacing);
            if let Err(failure) = self.check(next, &due, cx) {
                self.refuse(number, failure, cx);
                turns.push_front(line);
            } else if due != line {
                let write = self.lines.withdraw(number);
                self.lines.insert(due.clone(), number, write);
                if !turns.contains(&due) {
                    turns.push_back(due);
                }
                turns.push_front(line);
            } else if let Some(account) = self.room_in(&line, &next.info, &pacing, cx.now) {
                let Waiting { info, waiter, write } = self.lines.serve(number);
                let ticket = self.start(&info, account, &pacing, waiter.arrival, cx.now);
                cx.decisions.push((write, Decision::Start(ticket)));
                turns.push_back(line);
            }
        }
    }

    /// Refuses the writes beyond the limits.
    fn shed(&mut self, cx: &mut PollContext<'_, W>) {
        let oldest = self.lines.iter().next().map_or(cx.now, |(.., it)| it.waiter.arrival);
        while cx.now.since(oldest) >= SHORT_WAIT
            && let (writes, bytes) = self.lines.size()
            && (bytes > self.limits.bytes || writes > self.limits.writes)
            && let Some((number, line)) = self.lines.next_to_shed()
        {
            let failure = refusal(line, BACKOFF_MS);
            self.refuse(number, failure, cx);
        }
    }

    fn refuse(&mut self, number: u64, failure: RequestFailure, cx: &mut PollContext<'_, W>) {
        let Waiting { info, write, .. } = self.lines.withdraw(number);
        if let Some(identity) = &info.identity {
            self.places.remove(identity);
        }
        cx.decisions.push((write, Decision::Refuse(failure)));
    }

    fn remember(&mut self, identity: WriteIdentity) {
        self.places.insert(identity, Place::Done);
        self.done.push_back(identity);
        if self.done.len() > REMEMBERED_WRITES
            && let Some(oldest) = self.done.pop_front()
        {
            self.places.remove(&oldest);
        }
    }

    fn start(
        &mut self,
        info: &WriteInfo,
        account: Account,
        pacing: &Pacing,
        arrival: Instant,
        now: Instant,
    ) -> Ticket {
        let (region, bytes, identity) = (info.region(), info.bytes, info.identity);
        self.charge(&account, region, bytes);
        if account != Account::Urgent {
            self.throttle.charge(info, pacing, now);
        }
        self.window.record_start(self.counted_bytes.max(self.urgent_bytes), now);
        let write =
            Running { region, bytes, identity, arrival, start: now, account, copies: Vec::new() };
        let ticket = self.running.insert(write);
        self.places.extend(identity.map(|identity| (identity, Place::Running(ticket))));
        ticket
    }

    fn charge(&mut self, account: &Account, region: RegionId, bytes: usize) {
        *match account {
            Account::Window => &mut self.counted_bytes,
            Account::Urgent => &mut self.urgent_bytes,
            Account::Reserve(caller) => self.reserve_bytes.entry(caller.clone()).or_default(),
            Account::Overdue => self.overdue_bytes.entry(region).or_default(),
        } += bytes;
    }

    fn release(&mut self, account: &Account, region: RegionId, bytes: usize) {
        match account {
            Account::Window => self.counted_bytes -= bytes,
            Account::Urgent => self.urgent_bytes -= bytes,
            Account::Reserve(caller) => subtract(&mut self.reserve_bytes, caller, bytes),
            Account::Overdue => subtract(&mut self.overdue_bytes, &region, bytes),
        }
    }

    fn overdue_after(&self) -> Duration {
        (self.window.min_latency() * OVERDUE_FACTOR).max(MIN_OVERDUE)
    }

    fn place_of(&self, info: &WriteInfo) -> Option<Place> {
        self.places.get(&info.identity?).copied()
    }
}

/// Returns the refusal of a write that has waited in `line`.
fn refusal(line: &Line, backoff_ms: u64) -> RequestFailure {
    RequestFailure::Region(match line {
        Line::Throttled { .. } => RegionError::Throttled { backoff_ms },
        Line::Urgent | Line::Window | Line::Stuck(_) => RegionError::Overloaded { backoff_ms },
    })
}

/// Subtracts from a total, and removes it at zero.
fn subtract<K: Ord>(totals: &mut BTreeMap<K, usize>, key: &K, bytes: usize) {
    match totals.get_mut(key) {
        Some(total) if *total > bytes => *total -= bytes,
        Some(_) | None => _ = totals.remove(key),
    }
}
