//! Per-region latch tables.
//!
//! Each locally led region has a table for its current term and version, with the latches of its
//! keys and their waiters. A table is opened by proposing an empty command as a barrier. Once that
//! is applied, every earlier proposal has been applied or never will be, because commands are valid
//! only in the term and version that they carry. If either changes, the table is closed and its
//! waiters start over.
//!
//! After a proposal with an unknown outcome, the table grants no more latches. It is closed once
//! the last holder releases, and the next table's barrier follows whatever may still be in the log.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use quorate_proto::{KeyRange, RegionId, Term, Tso};

use super::published::Published;
use crate::core::txn::{Key, Latches, Publication, Ticket, Undated};

/// Number of tables at which idle ones are closed.
const TABLES: usize = 1_024;

/// The term and region version under which a command is evaluated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Leadership {
    /// The leader's term.
    pub term: Term,
    /// Version of the region's epoch.
    pub version: u64,
}

/// The keys or range that a request latches.
#[derive(Clone, Debug)]
pub(super) enum LatchScope {
    Keys(Vec<Key>),
    Range(KeyRange),
}

/// Identifies a request's entry in a latch table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct LatchPlace {
    region: RegionId,
    table: u64,
    ticket: Ticket,
}

/// The result of requesting latches.
#[derive(Debug)]
pub(super) enum Entered {
    /// The request holds its latches.
    Turn(LatchPlace),
    /// The request is queued, and is woken when it holds them.
    Waits(LatchPlace),
    /// The request must open the table: propose an empty command, call [`TxnScheduler::opened`],
    /// retry.
    Opens(LatchPlace),
    /// The table is closing. The request is woken when it may retry.
    Closed,
    /// The request's term or region version is stale.
    Outdated,
}

/// Whether a queued request holds its latches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LatchTurn {
    Now,
    Later,
    /// The table is closed or closing, so the request must start over.
    Never,
}

/// The latch tables of a store. `W` wakes a waiting request.
#[derive(Debug)]
pub(super) struct TxnScheduler<W> {
    next: u64,
    tables: BTreeMap<RegionId, LatchTable<W>>,
    published: Arc<Published>,
}

#[derive(Debug)]
struct LatchTable<W> {
    number: u64,
    leadership: Leadership,
    latches: Latches,
    waiting: BTreeMap<Ticket, W>,
    /// The requests that hold their latches.
    turns: BTreeSet<Ticket>,
    /// A proposal's outcome is unknown, so no more latches are granted.
    lost: bool,
    /// Requests that wait for any change in the region.
    watchers: Vec<W>,
    /// Requests that wait for a key to change, in FIFO order per key.
    waiters: BTreeMap<(Key, u64), W>,
}

/// A request's entry in the wait queue of a locked key.
#[derive(Clone, Debug)]
pub(super) struct LockWaiter {
    place: LatchPlace,
    key: Key,
    number: u64,
}

impl<W> LatchTable<W> {
    /// Wakes the lock waiters on the keys that `by` has just changed.
    fn wake(&mut self, by: Ticket, woken: &mut Vec<W>) {
        if self.waiters.is_empty() {
            return;
        }
        let (keys, range) = self.latches.scope(by);
        let of = |key: &Key| (key.clone(), 0)..=(key.clone(), u64::MAX);
        let mut changed: Vec<(Key, u64)> = keys
            .iter()
            .flat_map(|key| self.waiters.range(of(key)))
            .map(|it| it.0.clone())
            .collect();
        if let Some(range) = range {
            let inside = self.waiters.keys().filter(|(key, _)| range.contains(key.encoded()));
            changed.extend(inside.cloned());
        }
        woken.extend(changed.iter().filter_map(|waiter| self.waiters.remove(waiter)));
    }
}

impl<W: Clone> TxnScheduler<W> {
    pub(super) fn new(published: Arc<Published>) -> Self {
        Self { next: 0, tables: BTreeMap::new(), published }
    }

    /// Requests the latches of `scope`. Keeps `called` if the request must wait. The caller must
    /// wake everything that is appended to `woken`.
    pub(super) fn enter(
        &mut self,
        region: RegionId,
        leadership: Leadership,
        scope: LatchScope,
        called: &W,
        woken: &mut Vec<W>,
    ) -> Entered {
        if let Some(table) = self.tables.get_mut(&region) {
            let known = table.leadership;
            if leadership.term < known.term || leadership.version < known.version {
                return Entered::Outdated;
            }
            if leadership != known || (table.lost && table.turns.is_empty()) {
                self.close(region, woken);
            } else if table.lost {
                table.watchers.push(called.clone());
                return Entered::Closed;
            }
        }
        let Some(table) = self.tables.get_mut(&region) else {
            return Entered::Opens(self.open(region, leadership, woken));
        };
        let (ticket, has_turn) = match scope {
            LatchScope::Keys(keys) => table.latches.enter(keys),
            LatchScope::Range(range) => table.latches.enter_range(range),
        };
        let place = LatchPlace { region, table: table.number, ticket };
        if has_turn {
            table.turns.insert(ticket);
            return Entered::Turn(place);
        }
        table.waiting.insert(ticket, called.clone());
        Entered::Waits(place)
    }

    fn open(&mut self, region: RegionId, leadership: Leadership, woken: &mut Vec<W>) -> LatchPlace {
        if self.tables.len() >= TABLES {
            let idle = |table: &LatchTable<W>| table.latches.is_empty() && !table.lost;
            let idle = self.tables.iter().filter(|(_, table)| idle(table)).map(|(id, _)| *id);
            for region in idle.collect::<Vec<_>>() {
                self.close(region, woken);
                self.published.forget(region);
            }
        }
        self.next += 1;
        let number = self.next;
        let mut latches = Latches::default();
        // Latch the whole range until the table is open.
        let (ticket, _) = latches.enter_range(KeyRange::default());
        let table = LatchTable {
            number,
            leadership,
            latches,
            waiting: BTreeMap::new(),
            turns: BTreeSet::from([ticket]),
            lost: false,
            watchers: Vec::new(),
            waiters: BTreeMap::new(),
        };
        self.tables.insert(region, table);
        LatchPlace { region, table: number, ticket }
    }

    fn close(&mut self, region: RegionId, woken: &mut Vec<W>) {
        if let Some(table) = self.tables.remove(&region) {
            woken.extend(table.waiting.into_values());
            woken.extend(table.watchers);
            woken.extend(table.waiters.into_values());
        }
    }

    fn table(&mut self, place: LatchPlace) -> Option<&mut LatchTable<W>> {
        self.tables.get_mut(&place.region).filter(|table| table.number == place.table)
    }

    /// Returns the table in which `place` holds its latches, unless it is closed.
    fn held(&mut self, place: LatchPlace) -> Option<&mut LatchTable<W>> {
        let table = self.table(place)?;
        assert!(table.turns.contains(&place.ticket), "{place:?} acts without its latches");
        Some(table)
    }

    /// Opens the table once its empty command is applied, and clears the earlier memory locks.
    pub(super) fn opened(&mut self, place: LatchPlace, woken: &mut Vec<W>) {
        if let Some(table) = self.held(place) {
            // Internal tasks without latches do not wait for the table to open.
            let mut others = table.turns.iter().filter(|ticket| **ticket != place.ticket);
            let are_keyless = others.all(|it| matches!(table.latches.scope(*it), ([], None)));
            assert!(are_keyless, "keys are latched before their table is open");
            let leadership = table.leadership;
            self.published.open(place.region, leadership);
            self.leave(place, true, woken);
        }
    }

    pub(super) fn turn(&mut self, place: LatchPlace) -> LatchTurn {
        match self.table(place) {
            Some(table) if table.turns.contains(&place.ticket) => LatchTurn::Now,
            Some(table) if table.waiting.contains_key(&place.ticket) => LatchTurn::Later,
            Some(_) | None => LatchTurn::Never,
        }
    }

    /// Releases the latches. If `changed` is set, also wakes the requests that wait for a change.
    pub(super) fn leave(&mut self, place: LatchPlace, changed: bool, woken: &mut Vec<W>) {
        let Some(table) = self.held(place) else { return };
        table.turns.remove(&place.ticket);
        if table.lost {
            if table.turns.is_empty() {
                self.close(place.region, woken);
            }
            return;
        }
        if changed {
            woken.append(&mut table.watchers);
            table.wake(place.ticket, woken);
        }
        for ticket in table.latches.leave(place.ticket) {
            let called = table.waiting.remove(&ticket);
            table.turns.insert(ticket);
            woken.push(called.expect("a queued request has a waker"));
        }
    }

    /// Releases the latches after a proposal whose outcome is unknown, and starts closing the
    /// table.
    pub(super) fn lose(&mut self, place: LatchPlace, woken: &mut Vec<W>) {
        let Some(table) = self.table(place) else { return };
        table.lost = true;
        woken.extend(std::mem::take(&mut table.waiting).into_values());
        self.leave(place, true, woken);
    }

    /// Registers `called` to be woken by the next change in the region. Returns false if there is
    /// no table, in which case no change is coming.
    pub(super) fn watch(&mut self, region: RegionId, called: W) -> bool {
        let table = self.tables.get_mut(&region);
        table.map(|table| table.watchers.push(called)).is_some()
    }

    /// Registers `called` to be woken when `key` changes. The caller holds the key's latch, so no
    /// change is missed. `before` is its earlier wait, whose queue position it keeps for the same
    /// key.
    pub(super) fn wait(
        &mut self,
        place: LatchPlace,
        key: Key,
        before: Option<LockWaiter>,
        called: W,
    ) -> Option<LockWaiter> {
        self.next += 1;
        let number = before.filter(|it| it.key == key).map_or(self.next, |it| it.number);
        let table = self.held(place)?;
        table.waiters.insert((key.clone(), number), called);
        Some(LockWaiter { place, key, number })
    }

    /// Removes a request from a key's wait queue.
    pub(super) fn stop_waiting(&mut self, waiter: &LockWaiter) {
        if let Some(table) = self.table(waiter.place) {
            table.waiters.remove(&(waiter.key.clone(), waiter.number));
        }
    }

    /// Publishes memory locks for a prewrite that has no timestamp yet, and returns the client's
    /// offered timestamp if it is usable. Returns `None` if the table is closed.
    pub(super) fn publish(
        &mut self,
        place: LatchPlace,
        undated: &Undated,
    ) -> Option<(Publication, Option<Tso>)> {
        let leadership = self.held(place)?.leadership;
        self.published.publish(place.region, leadership, undated)
    }

    pub(super) fn date(&mut self, place: LatchPlace, publication: Publication, at: Tso) {
        if let Some(leadership) = self.held(place).map(|table| table.leadership) {
            self.published.change(place.region, leadership, |locks| locks.date(publication, at));
        }
    }

    /// Removes a prewrite's memory locks and wakes blocked readers, whether or not it wrote
    /// anything.
    pub(super) fn withdraw(
        &mut self,
        place: LatchPlace,
        publication: Publication,
        woken: &mut Vec<W>,
    ) {
        if let Some(table) = self.held(place) {
            woken.append(&mut table.watchers);
            let leadership = table.leadership;
            self.published.change(place.region, leadership, |locks| locks.withdraw(publication));
        }
    }
}
