//! The queue in front of Raft (`docs/design/overload.md`).
//!
//! A logged write can be neither reordered nor dropped. A store therefore lets only a `window` of
//! raw writes and prewrites into Raft. The others wait here, without latches, in `fair` order.
//!
//! * A waiting write is refused if it would miss its deadline, if its client has left, or if its
//!   region has changed. It then had no effect.
//! * A resent copy takes the place of a waiting write, and shares the result of a running one. If a
//!   slow write has just been applied, its copy succeeds at once.
//! * A client with few small writes does not wait: they use a reserve beyond the window.
//! * A write that takes much longer than others is *overdue*, and from then on counts only against
//!   its own region. A region without a quorum therefore does not hold up the others.
//! * A write that exceeds the window on a slow disk keeps it closed until the disk has caught up.
//!   Every leader may start one such write, and applying them takes as long again as logging them.
//! * Beyond the [`QueueLimits`], the heaviest client's newest writes are refused.
//!
//! Reads, commits, rollbacks, pessimistic locks and internal commands never enter the queue.

mod fair;
mod fsync_cost;
mod info;
mod saturation;
#[cfg(test)]
mod tests;
mod window;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use quorate_consensus::time::Instant;
use quorate_consensus::worker::{BEHIND, DiskLoad};
use quorate_proto::RegionId;
pub use quorate_wire::placement::Saturation;
use slotmap::SlotMap;

use self::fair::{FairOrder, FlowId};
pub(super) use self::info::WriteIdentity;
pub use self::info::WriteInfo;
use self::saturation::SaturationMeter;
use self::window::Window;
use super::admission::SMALL_WRITE_BYTES;
use crate::core::execution::result::RequestFailure;
use crate::core::format::region_error::RegionError;

/// Interval at which all waiting and running writes are checked.
pub const SWEEP_INTERVAL: Duration = Duration::from_millis(50);
/// The refusal of a write that is not late. A quick retry would only send its value again.
pub const OVERLOADED: RegionError = RegionError::Overloaded { backoff_ms: 1_000 };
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
/// Number of a flow's newest writes among which one is chosen to be refused.
const SHED_CANDIDATES: usize = 256;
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
    running: SlotMap<Ticket, Running<W>>,
    /// The bytes of running writes that count against the window.
    counted_bytes: usize,
    /// Those of them that belong to finished writes, and the latest time at which they are released.
    draining: Option<(usize, Instant)>,
    /// The bytes of running writes that are overdue.
    overdue_bytes: BTreeMap<RegionId, usize>,
    /// Those that use the reserve, by client.
    reserve_bytes: BTreeMap<Arc<str>, usize>,
    /// Number of copies that wait for the result of a running write.
    copies: usize,
    /// The writes that no poll has seen yet.
    arrivals: Vec<Waiting<W>>,
    /// The waiting writes, numbered by arrival. Each is either in `order` or in `parked`.
    waiting: BTreeMap<u64, Waiting<W>>,
    waiting_bytes: usize,
    last_number: u64,
    order: FairOrder,
    /// The writes whose turn came while their region had a window of overdue writes.
    parked: BTreeMap<RegionId, Vec<u64>>,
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

/// The client that waits for a write.
#[derive(Debug, Clone)]
pub struct Waiter {
    /// The name of its connection. Writes with the same name have one share.
    pub client: Arc<str>,
    /// When the write arrived.
    pub arrival: Instant,
    /// How long after `arrival` a response is still of use.
    pub timeout: Duration,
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
struct Waiting<W> {
    info: WriteInfo,
    waiter: Waiter,
    write: W,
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
    decisions: Vec<(W, Decision)>,
}

type Check<'a, W> = dyn Fn(&WriteInfo, &W) -> Result<(), RequestFailure> + 'a;

impl<W> WriteQueue<W> {
    /// Creates an empty queue.
    pub fn new(limits: QueueLimits) -> Self {
        Self {
            limits,
            window: Window::new(),
            running: SlotMap::with_key(),
            counted_bytes: 0,
            draining: None,
            overdue_bytes: BTreeMap::new(),
            reserve_bytes: BTreeMap::new(),
            copies: 0,
            arrivals: Vec::new(),
            waiting: BTreeMap::new(),
            waiting_bytes: 0,
            last_number: 0,
            order: FairOrder::default(),
            parked: BTreeMap::new(),
            places: BTreeMap::new(),
            done: VecDeque::new(),
            next_sweep: Instant::default(),
            disk_busy_at: Instant::default(),
            applied_at: None,
            meter: SaturationMeter::default(),
        }
    }

    /// Starts a write that need not wait. Otherwise the caller must [enqueue](Self::enqueue) it.
    pub fn try_start(&mut self, info: &WriteInfo, now: Instant) -> Option<Ticket> {
        let may_start = self.has_room()
            && self.arrivals.is_empty()
            && self.order.first().is_none()
            && !self.is_blocked(info.region())
            && self.place_of(info).is_none();
        may_start.then(|| self.start(info, Account::Window, now, now))
    }

    /// Adds a write. [`Self::poll`] or [`Self::finish`] returns it exactly once.
    pub fn enqueue(&mut self, info: WriteInfo, waiter: Waiter, write: W) {
        self.arrivals.push(Waiting { info, waiter, write });
    }

    /// Returns true while [`Self::poll`] must be called: after each [`Self::enqueue`] and
    /// [`Self::finish`], and every [`SWEEP_INTERVAL`].
    pub fn needs_poll(&self) -> bool {
        !self.arrivals.is_empty() || !self.waiting.is_empty() || self.copies > 0
    }

    /// Returns the writes that start or are refused now. `check` fails for a write that must not
    /// wait any more.
    pub fn poll(
        &mut self,
        now: Instant,
        disk: DiskState,
        check: impl Fn(&WriteInfo, &W) -> Result<(), RequestFailure>,
    ) -> Vec<(W, Decision)> {
        let mut cx = PollContext { now, disk, check: &check, decisions: Vec::new() };
        if let Some((bytes, _)) = self.draining.take_if(|it| !disk.has_backlog || now >= it.1) {
            self.counted_bytes -= bytes;
        }
        if disk.writing_since.is_some_and(|since| now.since(since) >= self.overdue_after() / 3) {
            self.disk_busy_at = now;
        }
        for arrival in std::mem::take(&mut self.arrivals) {
            self.accept(arrival, &mut cx);
        }
        if now >= self.next_sweep {
            self.next_sweep = now + SWEEP_INTERVAL;
            self.sweep(&mut cx);
        }
        self.unpark();
        self.fill_window(&mut cx);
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

    /// Records how long the local disk took for a tiny fsync.
    pub fn record_probe(&mut self, latency: Duration) {
        let running_bytes = self.counted_bytes + self.overdue_bytes.values().sum::<usize>();
        self.window.record_probe(latency, running_bytes);
    }

    /// Returns true if `client` has writes that wait only for their turn, so that it would gain
    /// nothing by sending them again.
    pub fn is_moving_for(&self, client: &Arc<str>, now: Instant) -> bool {
        let waits = |is_small| self.order.contains(&FlowId { client: client.clone(), is_small });
        self.applied_at.is_some_and(|at| now.since(at) < MOVING_TIME)
            && (waits(true) || waits(false))
    }

    /// Describes the queue, if writes have recently kept waiting.
    pub fn saturation(&self, now: Instant) -> Option<Saturation> {
        self.meter.get(now)
    }

    /// Returns the number and the bytes of the waiting writes.
    pub fn waiting(&self) -> (usize, usize) {
        (self.waiting.len(), self.waiting_bytes)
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
        let number = match self.place_of(&new.info) {
            Some(Place::Done) => return cx.decisions.push((new.write, Decision::Done)),
            Some(Place::Running(ticket)) => {
                self.copies += 1;
                return self.running[ticket].copies.push(new);
            }
            Some(Place::Waiting(number)) => {
                self.refuse(number, OVERLOADED.into(), cx);
                self.parked.entry(new.info.region()).and_modify(|it| it.retain(|n| *n != number));
                number
            }
            None if self.fits_reserve(&new) && self.check(&new, cx).is_ok() => {
                let account = Account::Reserve(new.waiter.client);
                let ticket = self.start(&new.info, account, new.waiter.arrival, cx.now);
                return cx.decisions.push((new.write, Decision::Start(ticket)));
            }
            None => {
                self.last_number += 1;
                self.last_number
            }
        };
        self.places.extend(new.info.identity.map(|identity| (identity, Place::Waiting(number))));
        self.order.insert(&new.flow(), number, new.info.bytes);
        self.waiting_bytes += new.info.bytes;
        self.waiting.insert(number, new);
    }

    /// Returns true if the write leaves as much of the reserve free as its client then uses, so that
    /// there is always room for a lighter client.
    fn fits_reserve(&self, new: &Waiting<W>) -> bool {
        let own = self.reserve_bytes.get(&new.waiter.client).unwrap_or(&0) + new.info.bytes;
        let reserve = RESERVE_BYTES.max(self.counted_bytes / RESERVE_DIVISOR);
        // Clients that took their share of a larger reserve must not shut the others out of this one.
        let shares = self.reserve_bytes.values().filter(|bytes| **bytes <= reserve / 2);
        own <= reserve / 2
            && shares.sum::<usize>() + new.info.bytes + own <= reserve
            && !self.order.contains(&new.flow())
    }

    /// Refuses the writes that must not wait any more, and finds the overdue ones.
    fn sweep(&mut self, cx: &mut PollContext<'_, W>) {
        let failed = |(number, write): (&u64, _)| Some((*number, self.check(write, cx).err()?));
        for (number, failure) in Vec::from_iter(self.waiting.iter().filter_map(failed)) {
            self.refuse(number, failure, cx);
        }
        for numbers in self.parked.values_mut() {
            numbers.retain(|number| self.waiting.contains_key(number));
        }
        self.meter.sample(self.waiting.values().map(|it| (&it.waiter, it.info.bytes)), cx.now);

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
    fn check(&self, write: &Waiting<W>, cx: &PollContext<'_, W>) -> Result<(), RequestFailure> {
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
        let backoff_ms = (remaining + SWEEP_INTERVAL).as_millis() as u64;
        Err(RegionError::Overloaded { backoff_ms }.into())
    }

    /// Returns the writes of regions that are no longer blocked to their flows.
    fn unpark(&mut self) {
        for region in Vec::from_iter(self.parked.keys().copied().filter(|it| !self.is_blocked(*it)))
        {
            for number in self.parked.remove(&region).unwrap_or_default() {
                let write = &self.waiting[&number];
                self.order.insert(&write.flow(), number, write.info.bytes);
            }
        }
    }

    fn fill_window(&mut self, cx: &mut PollContext<'_, W>) {
        while self.has_room()
            && let Some(number) = self.order.first()
        {
            let next = &self.waiting[&number];
            let (flow, region) = (next.flow(), next.info.region());
            if let Err(failure) = self.check(next, cx) {
                self.refuse(number, failure, cx);
            } else if self.is_blocked(region) {
                self.order.remove(&flow, number);
                self.parked.entry(region).or_default().push(number);
            } else {
                self.order.charge(&flow);
                let Waiting { info, waiter, write } = self.remove(number);
                let ticket = self.start(&info, Account::Window, waiter.arrival, cx.now);
                cx.decisions.push((write, Decision::Start(ticket)));
            }
        }
    }

    /// Refuses the writes beyond the limits, first those of blocked regions.
    fn shed(&mut self, cx: &mut PollContext<'_, W>) {
        let oldest = self.waiting.values().next().map_or(cx.now, |it| it.waiter.arrival);
        while cx.now.since(oldest) >= SHORT_WAIT
            && (self.waiting_bytes > self.limits.bytes || self.waiting.len() > self.limits.writes)
        {
            let parked = self.parked.values_mut().find_map(Vec::pop);
            // A write that was refused before has less time left, and so is not refused again.
            let deadline = |number: &u64| {
                let waiter = &self.waiting[number].waiter;
                (waiter.arrival + waiter.timeout, *number)
            };
            let latest = || self.order.heaviest().take(SHED_CANDIDATES).max_by_key(deadline);
            let Some(number) = parked.or_else(latest) else { return };
            self.refuse(number, OVERLOADED.into(), cx);
        }
    }

    fn refuse(&mut self, number: u64, failure: RequestFailure, cx: &mut PollContext<'_, W>) {
        self.order.keep_place(&self.waiting[&number].flow());
        cx.decisions.push((self.remove(number).write, Decision::Refuse(failure)));
    }

    fn remove(&mut self, number: u64) -> Waiting<W> {
        let write = self.waiting.remove(&number).expect("a write leaves the queue only once");
        self.waiting_bytes -= write.info.bytes;
        self.order.remove(&write.flow(), number);
        if let Some(identity) = &write.info.identity {
            self.places.remove(identity);
        }
        write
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
        arrival: Instant,
        now: Instant,
    ) -> Ticket {
        let (region, bytes, identity) = (info.region(), info.bytes, info.identity);
        self.charge(&account, region, bytes);
        self.window.record_start(self.counted_bytes, now);
        let write =
            Running { region, bytes, identity, arrival, start: now, account, copies: Vec::new() };
        let ticket = self.running.insert(write);
        self.places.extend(identity.map(|identity| (identity, Place::Running(ticket))));
        ticket
    }

    fn charge(&mut self, account: &Account, region: RegionId, bytes: usize) {
        *match account {
            Account::Window => &mut self.counted_bytes,
            Account::Reserve(client) => self.reserve_bytes.entry(client.clone()).or_default(),
            Account::Overdue => self.overdue_bytes.entry(region).or_default(),
        } += bytes;
    }

    fn release(&mut self, account: &Account, region: RegionId, bytes: usize) {
        match account {
            Account::Window => self.counted_bytes -= bytes,
            Account::Reserve(client) => subtract(&mut self.reserve_bytes, client, bytes),
            Account::Overdue => subtract(&mut self.overdue_bytes, &region, bytes),
        }
    }

    /// Returns true if another write of any size may start.
    fn has_room(&self) -> bool {
        self.counted_bytes < self.window.bytes()
    }

    fn is_blocked(&self, region: RegionId) -> bool {
        self.overdue_bytes.get(&region).is_some_and(|bytes| *bytes >= self.window.bytes())
    }

    fn overdue_after(&self) -> Duration {
        (self.window.min_latency() * OVERDUE_FACTOR).max(MIN_OVERDUE)
    }

    fn place_of(&self, info: &WriteInfo) -> Option<Place> {
        self.places.get(&info.identity?).copied()
    }
}

impl<W> Waiting<W> {
    fn flow(&self) -> FlowId {
        FlowId {
            client: self.waiter.client.clone(),
            is_small: self.info.bytes <= SMALL_WRITE_BYTES,
        }
    }
}

/// Subtracts from a total, and removes it at zero.
fn subtract<K: Ord>(totals: &mut BTreeMap<K, usize>, key: &K, bytes: usize) {
    match totals.get_mut(key) {
        Some(total) if *total > bytes => *total -= bytes,
        Some(_) | None => _ = totals.remove(key),
    }
}
