//! Per-region latch tables.
//!
//! Each locally led region has a table for its current term and epoch version, with the latches of
//! its keys and their waiters. A new table is *opened* (made usable) by proposing an empty command
//! as a barrier. Once that is applied, every earlier proposal has been applied or never will be,
//! because commands are valid only in the term and version that they carry. If either changes, the
//! table is *closed* (discarded) and its waiters start over.
//!
//! After a proposal with an unknown outcome, the table grants no more latches. It is closed once
//! the last holder releases. The next table's barrier is ordered after that proposal, if it reached
//! the log.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use quorate_proto::{KeyRange, RegionId, Tso};

use crate::core::execution::result::RequestResult;
use crate::core::mvcc::{
    BlindCommit, ConcurrencyManager, Key, Latches, Leadership, MemoryLockId, PendingCommit, Ticket,
};

/// Number of tables at which idle ones are discarded.
const MAX_TABLES: usize = 1_024;

/// The keys or range that a request latches.
#[derive(Clone, Debug)]
pub(super) enum LatchScope {
    Keys(Vec<Key>),
    Range(KeyRange),
    /// The keys of a commit that may join the batch of their latches' holder.
    Joinable(Vec<Key>, Arc<BlindCommit>),
}

/// Identifies a request's entry in a latch table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct LatchHandle {
    region: RegionId,
    table: u64,
    ticket: Ticket,
}

/// The result of requesting latches.
#[derive(Debug)]
pub(super) enum AcquireResult {
    /// The request holds its latches.
    Acquired(LatchHandle),
    /// The request is queued, and is woken when it holds them.
    Queued(LatchHandle),
    /// The request must open the table: propose an empty command, call [`TxnScheduler::on_opened`],
    /// and then retry.
    MustOpen(LatchHandle),
    /// The table grants no latches, because a proposal's outcome is unknown. The request is woken
    /// when it may retry.
    Closed,
    /// The request's term or region version is stale.
    Outdated,
}

/// Whether a queued request holds its latches.
#[derive(Debug)]
pub(super) enum LatchStatus {
    Held,
    Waiting,
    /// The table was discarded or grants no more latches, so the request must start over.
    TableClosed,
    /// The request joined a batch, which has ended with this result for it.
    Completed(RequestResult),
}

/// The latch tables of a store. `W` wakes a waiting request.
#[derive(Debug)]
pub(super) struct TxnScheduler<W> {
    /// The last number given to a table or a lock waiter.
    last_number: u64,
    tables: BTreeMap<RegionId, LatchTable<W>>,
    /// The requests that have joined a running batch. They outlive their table, because only the
    /// batch knows whether their writes were proposed.
    joined: BTreeMap<LatchHandle, W>,
    /// The results of joined requests, until those collect them.
    results: BTreeMap<LatchHandle, RequestResult>,
    concurrency: Arc<ConcurrencyManager>,
}

#[derive(Debug)]
struct LatchTable<W> {
    /// Distinguishes this table from earlier and later ones of the same region.
    number: u64,
    leadership: Leadership,
    latches: Latches,
    /// The requests that wait for their latches.
    latch_waiters: BTreeMap<Ticket, W>,
    /// The commits of those that may join a batch.
    joinable: BTreeMap<Ticket, Arc<BlindCommit>>,
    /// The requests that hold their latches.
    holders: BTreeSet<Ticket>,
    /// A proposal's outcome is unknown, so no more latches are granted.
    poisoned: bool,
    /// Requests that wait for any change in the region.
    watchers: Vec<W>,
    /// Requests that wait for a key to change, in FIFO order per key.
    lock_waiters: BTreeMap<(Key, u64), W>,
}

/// A request's entry in the wait queue of a locked key.
#[derive(Clone, Debug)]
pub(super) struct LockWaiter {
    handle: LatchHandle,
    key: Key,
    number: u64,
}

impl<W> LatchTable<W> {
    /// Wakes the lock waiters on the keys that the request with `ticket` has just changed.
    fn wake(&mut self, ticket: Ticket, to_wake: &mut Vec<W>) {
        if self.lock_waiters.is_empty() {
            return;
        }
        let (keys, range) = self.latches.scope(ticket);
        let waiter_range = |key: &Key| (key.clone(), 0)..=(key.clone(), u64::MAX);
        let mut changed: Vec<(Key, u64)> = keys
            .iter()
            .flat_map(|key| self.lock_waiters.range(waiter_range(key)))
            .map(|it| it.0.clone())
            .collect();
        if let Some(range) = range {
            let inside = self.lock_waiters.keys().filter(|(key, _)| range.contains(key.encoded()));
            changed.extend(inside.cloned());
        }
        to_wake.extend(changed.iter().filter_map(|waiter| self.lock_waiters.remove(waiter)));
    }
}

impl<W: Clone> TxnScheduler<W> {
    pub(super) fn new(concurrency: Arc<ConcurrencyManager>) -> Self {
        let (tables, joined, results) = Default::default();
        Self { last_number: 0, tables, joined, results, concurrency }
    }

    /// Requests the latches of `scope`. Keeps `waker` if the request must wait. The caller must
    /// wake everything that is appended to `to_wake`.
    pub(super) fn acquire(
        &mut self,
        region: RegionId,
        leadership: Leadership,
        scope: LatchScope,
        waker: &W,
        to_wake: &mut Vec<W>,
    ) -> AcquireResult {
        if let Some(table) = self.tables.get_mut(&region) {
            let known = table.leadership;
            if leadership.term < known.term || leadership.version < known.version {
                return AcquireResult::Outdated;
            }
            if leadership != known || (table.poisoned && table.holders.is_empty()) {
                self.close(region, to_wake);
            } else if table.poisoned {
                table.watchers.push(waker.clone());
                return AcquireResult::Closed;
            }
        }
        let Some(table) = self.tables.get_mut(&region) else {
            return AcquireResult::MustOpen(self.open(region, leadership, to_wake));
        };
        let (ticket, is_acquired) = match scope {
            LatchScope::Keys(keys) => table.latches.acquire(keys),
            LatchScope::Range(range) => table.latches.acquire_range(range),
            LatchScope::Joinable(keys, commit) => {
                let (ticket, is_acquired) = table.latches.acquire(keys);
                table.joinable.extend((!is_acquired).then_some((ticket, commit)));
                (ticket, is_acquired)
            }
        };
        let handle = LatchHandle { region, table: table.number, ticket };
        if is_acquired {
            table.holders.insert(ticket);
            return AcquireResult::Acquired(handle);
        }
        table.latch_waiters.insert(ticket, waker.clone());
        AcquireResult::Queued(handle)
    }

    fn open(
        &mut self,
        region: RegionId,
        leadership: Leadership,
        to_wake: &mut Vec<W>,
    ) -> LatchHandle {
        if self.tables.len() >= MAX_TABLES {
            let idle = |table: &LatchTable<W>| table.latches.is_empty() && !table.poisoned;
            let idle = self.tables.iter().filter(|(_, table)| idle(table)).map(|(id, _)| *id);
            for region in idle.collect::<Vec<_>>() {
                self.close(region, to_wake);
                self.concurrency.forget(region);
            }
        }
        self.last_number += 1;
        let number = self.last_number;
        let mut latches = Latches::default();
        // Latch the whole range until the barrier command is applied.
        let (ticket, _) = latches.acquire_range(KeyRange::default());
        let table = LatchTable {
            number,
            leadership,
            latches,
            latch_waiters: BTreeMap::new(),
            joinable: BTreeMap::new(),
            holders: BTreeSet::from([ticket]),
            poisoned: false,
            watchers: Vec::new(),
            lock_waiters: BTreeMap::new(),
        };
        self.tables.insert(region, table);
        LatchHandle { region, table: number, ticket }
    }

    fn close(&mut self, region: RegionId, to_wake: &mut Vec<W>) {
        if let Some(table) = self.tables.remove(&region) {
            to_wake.extend(table.latch_waiters.into_values());
            to_wake.extend(table.watchers);
            to_wake.extend(table.lock_waiters.into_values());
        }
    }

    fn table(&mut self, handle: LatchHandle) -> Option<&mut LatchTable<W>> {
        self.tables.get_mut(&handle.region).filter(|table| table.number == handle.table)
    }

    /// Returns the table in which `handle` holds its latches, unless it was discarded.
    fn holder_table(&mut self, handle: LatchHandle) -> Option<&mut LatchTable<W>> {
        let table = self.table(handle)?;
        assert!(table.holders.contains(&handle.ticket), "{handle:?} does not hold its latches");
        Some(table)
    }

    /// Makes the table usable once its barrier command is applied, and clears the region's earlier
    /// in-memory locks.
    pub(super) fn on_opened(&mut self, handle: LatchHandle, to_wake: &mut Vec<W>) {
        if let Some(table) = self.holder_table(handle) {
            // Tasks that latch no keys, such as GC, do not wait for the barrier command.
            let mut others = table.holders.iter().filter(|ticket| **ticket != handle.ticket);
            let hold_no_keys = others.all(|it| matches!(table.latches.scope(*it), ([], None)));
            assert!(hold_no_keys, "keys were latched before the barrier command was applied");
            let leadership = table.leadership;
            self.concurrency.open(handle.region, leadership);
            self.release(handle, true, to_wake);
        }
    }

    pub(super) fn status(&mut self, handle: LatchHandle) -> LatchStatus {
        if let Some(result) = self.results.remove(&handle) {
            return LatchStatus::Completed(result);
        }
        if self.joined.contains_key(&handle) {
            return LatchStatus::Waiting;
        }
        match self.table(handle) {
            Some(table) if table.holders.contains(&handle.ticket) => LatchStatus::Held,
            Some(table) if table.latch_waiters.contains_key(&handle.ticket) => LatchStatus::Waiting,
            Some(_) | None => LatchStatus::TableClosed,
        }
    }

    /// Offers `accept` the commits that wait only for `holder`. Those that it accepts pass their
    /// latches to `holder`, and wait for [`Self::complete_joined`].
    pub(super) fn join_waiters(
        &mut self,
        holder: LatchHandle,
        mut accept: impl FnMut(LatchHandle, &Arc<BlindCommit>) -> bool,
    ) {
        let Some(table) = self.holder_table(holder).filter(|it| !it.poisoned) else { return };
        let mut joined = Vec::new();
        table.latches.merge_waiters(holder.ticket, |ticket| {
            let waiter = LatchHandle { ticket, ..holder };
            let joins = table.joinable.get(&ticket).is_some_and(|commit| accept(waiter, commit));
            if joins {
                table.joinable.remove(&ticket);
                let waker = table.latch_waiters.remove(&ticket);
                joined.push((waiter, waker.expect("a queued request has a waker")));
            }
            joins
        });
        self.joined.extend(joined);
    }

    /// Wakes a request that has joined a batch, with its result.
    pub(super) fn complete_joined(
        &mut self,
        waiter: LatchHandle,
        result: RequestResult,
        to_wake: &mut Vec<W>,
    ) {
        to_wake.push(self.joined.remove(&waiter).expect("the request has not joined a batch"));
        self.results.insert(waiter, result);
    }

    /// Moves `holder` to the end of its keys' queues if a request that cannot join it is next in
    /// line. Returns its new handle in that case.
    pub(super) fn yield_latches(
        &mut self,
        holder: LatchHandle,
        waker: &W,
        to_wake: &mut Vec<W>,
    ) -> Option<LatchHandle> {
        let table = self.holder_table(holder).filter(|it| !it.poisoned)?;
        table.latches.next_in_line(holder.ticket).find(|it| !table.joinable.contains_key(it))?;
        let keys = table.latches.scope(holder.ticket).0.to_vec();
        let (ticket, _) = table.latches.acquire(keys);
        table.latch_waiters.insert(ticket, waker.clone());
        self.release(holder, false, to_wake);
        Some(LatchHandle { ticket, ..holder })
    }

    /// Releases the latches. If `changed` is set, also wakes the requests that wait for a change.
    pub(super) fn release(&mut self, handle: LatchHandle, changed: bool, to_wake: &mut Vec<W>) {
        let Some(table) = self.holder_table(handle) else { return };
        table.holders.remove(&handle.ticket);
        if table.poisoned {
            if table.holders.is_empty() {
                self.close(handle.region, to_wake);
            }
            return;
        }
        if changed {
            to_wake.append(&mut table.watchers);
            table.wake(handle.ticket, to_wake);
        }
        for ticket in table.latches.release(handle.ticket) {
            let waker = table.latch_waiters.remove(&ticket);
            table.joinable.remove(&ticket);
            table.holders.insert(ticket);
            to_wake.push(waker.expect("a queued request has a waker"));
        }
    }

    /// Releases the latches after a proposal whose outcome is unknown. The table grants no more
    /// latches, and is discarded once its last holder releases.
    pub(super) fn release_undetermined(&mut self, handle: LatchHandle, to_wake: &mut Vec<W>) {
        let Some(table) = self.table(handle) else { return };
        table.poisoned = true;
        to_wake.extend(std::mem::take(&mut table.latch_waiters).into_values());
        self.release(handle, true, to_wake);
    }

    /// Registers `waker` to be woken by the next change in the region. Returns false if the region
    /// has no latch table, because nothing would then wake the request.
    pub(super) fn watch(&mut self, region: RegionId, waker: W) -> bool {
        let table = self.tables.get_mut(&region);
        table.map(|table| table.watchers.push(waker)).is_some()
    }

    pub(super) fn has_table(&self, region: RegionId) -> bool {
        self.tables.contains_key(&region)
    }

    /// Registers `waker` to be woken when `key` changes. The caller holds the key's latch, so no
    /// change is missed. `previous` is the request's previous wait; if that was for the same key,
    /// the request keeps its queue position.
    pub(super) fn wait(
        &mut self,
        handle: LatchHandle,
        key: Key,
        previous: Option<LockWaiter>,
        waker: W,
    ) -> Option<LockWaiter> {
        self.last_number += 1;
        let number = previous.filter(|it| it.key == key).map_or(self.last_number, |it| it.number);
        let table = self.holder_table(handle)?;
        table.lock_waiters.insert((key.clone(), number), waker);
        Some(LockWaiter { handle, key, number })
    }

    /// Removes a request from a key's wait queue.
    pub(super) fn stop_waiting(&mut self, waiter: &LockWaiter) {
        if let Some(table) = self.table(waiter.handle) {
            table.lock_waiters.remove(&(waiter.key.clone(), waiter.number));
        }
    }

    /// Adds memory locks for a prewrite that has no commit timestamp yet, and returns the commit
    /// timestamp that the client proposed, if it is usable. Returns `None` if the table was
    /// discarded.
    pub(super) fn add_memory_lock(
        &mut self,
        handle: LatchHandle,
        prewrite: &impl PendingCommit,
    ) -> Option<(MemoryLockId, Option<Tso>)> {
        let leadership = self.holder_table(handle)?.leadership;
        self.concurrency.add_memory_lock(handle.region, leadership, prewrite)
    }

    pub(super) fn set_commit_ts(
        &mut self,
        handle: LatchHandle,
        memory_lock: MemoryLockId,
        at: Tso,
    ) {
        if let Some(leadership) = self.holder_table(handle).map(|table| table.leadership) {
            self.concurrency
                .change(handle.region, leadership, |locks| locks.set_commit_ts(memory_lock, at));
        }
    }

    /// Removes a prewrite's memory locks and wakes blocked readers, whether or not it wrote
    /// anything.
    pub(super) fn remove_memory_lock(
        &mut self,
        handle: LatchHandle,
        memory_lock: MemoryLockId,
        to_wake: &mut Vec<W>,
    ) {
        if let Some(table) = self.holder_table(handle) {
            to_wake.append(&mut table.watchers);
            let leadership = table.leadership;
            self.concurrency.change(handle.region, leadership, |locks| locks.remove(memory_lock));
        }
    }
}
