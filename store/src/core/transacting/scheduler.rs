//! Whose turn it is, region by region.
//!
//! Each region that is led here has a table for the present term and version: the latches of its keys,
//! and who waits for them. A table opens with an empty command. Once that is applied, so is everything
//! that anybody decided before, and nothing of it can come later: commands count only in the term and
//! version that they name. With another term or version the table is closed, and whoever waits begins
//! anew.
//!
//! Where nobody can say what became of a command, no further turn is given. Once the last one is over the
//! table is closed, too, and the next one opens behind whatever may still be in the log.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use quorate_proto::{KeyRange, RegionId, Term, Tso};

use super::published::Published;
use crate::core::txn::{Key, Latches, Publication, Ticket, Undated};

/// Tables beyond which those that nobody uses are closed.
const TABLES: usize = 1_024;

/// Under which leader and borders something was decided.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Leadership {
    /// The leader's term.
    pub term: Term,
    /// Version of the region's epoch.
    pub version: u64,
}

/// What a request keeps others from changing.
#[derive(Clone, Debug)]
pub(super) enum LatchScope {
    Keys(Vec<Key>),
    Range(KeyRange),
}

/// A place at a table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct LatchPlace {
    region: RegionId,
    table: u64,
    ticket: Ticket,
}

/// How somebody was received.
#[derive(Debug)]
pub(super) enum Entered {
    /// It is its turn.
    Turn(LatchPlace),
    /// It is called when it is.
    Waits(LatchPlace),
    /// It opens the table: it proposes an empty command, then [`TxnScheduler::opened`], and enters again.
    Opens(LatchPlace),
    /// It is called when it may enter again.
    Closed,
    /// What it knows of the region is old.
    Outdated,
}

/// Whether a place has its turn.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LatchTurn {
    Now,
    Later,
    /// Its table takes nobody any more.
    Never,
}

/// All tables of a store. `W` is how somebody who waits is called.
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
    /// Those whose turn it is.
    turns: BTreeSet<Ticket>,
    /// Nobody can say what became of a command.
    lost: bool,
    /// They wait for anything to change.
    watchers: Vec<W>,
    /// They wait for a key to change, in the order in which they came.
    waiters: BTreeMap<(Key, u64), W>,
}

/// Somebody who waits for a key to change.
#[derive(Clone, Debug)]
pub(super) struct LockWaiter {
    place: LatchPlace,
    key: Key,
    number: u64,
}

impl<W> LatchTable<W> {
    /// Calls those who wait for what has just been changed.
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

    /// Somebody wants to change something. `called` is kept where he has to wait. Whoever is in `woken`
    /// afterwards is to be called.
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
        // Nobody else has a turn before it is open.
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

    /// The table of somebody who has his turn, unless it is closed.
    fn held(&mut self, place: LatchPlace) -> Option<&mut LatchTable<W>> {
        let table = self.table(place)?;
        assert!(table.turns.contains(&place.ticket), "{place:?} acts without its latches");
        Some(table)
    }

    /// The empty command is applied: what was published before is settled.
    pub(super) fn opened(&mut self, place: LatchPlace, woken: &mut Vec<W>) {
        if let Some(table) = self.held(place) {
            // Chores that latch nothing do not wait for this.
            let mut others = table.turns.iter().filter(|ticket| **ticket != place.ticket);
            let are_keyless = others.all(|it| matches!(table.latches.scope(*it), ([], None)));
            assert!(are_keyless, "somebody decides about keys before their table is open");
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

    /// His turn is over. Says whether he has `changed` anything.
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
            woken.push(called.expect("who stands in line waits to be called"));
        }
    }

    /// His turn is over, and nobody can say what became of his command.
    pub(super) fn lose(&mut self, place: LatchPlace, woken: &mut Vec<W>) {
        let Some(table) = self.table(place) else { return };
        table.lost = true;
        woken.extend(std::mem::take(&mut table.waiting).into_values());
        self.leave(place, true, woken);
    }

    /// `called` hears of the next change in the region, unless there is no table: then nobody changes
    /// anything.
    pub(super) fn watch(&mut self, region: RegionId, called: W) -> bool {
        let table = self.tables.get_mut(&region);
        table.map(|table| table.watchers.push(called)).is_some()
    }

    /// `called` hears of the next change of a key, from somebody who has his turn: nothing of it can change
    /// meanwhile. `before`: he has waited for it already, and keeps his place.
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

    /// He waits no longer.
    pub(super) fn stop_waiting(&mut self, waiter: &LockWaiter) {
        if let Some(table) = self.table(waiter.place) {
            table.waiters.remove(&(waiter.key.clone(), waiter.number));
        }
    }

    /// Shows readers the keys of a transaction that lacks its timestamp, and returns that if it need not
    /// ask. `None` where its table is closed.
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

    /// Its keys are in nobody's way any more: readers that have met them are called, whether or not anything
    /// was written.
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
