//! The waiting writes, each in the line of whatever holds it up.
//!
//! Each line has a fair order of its own, and the lines take turns. A write that cannot start
//! therefore delays only those that could not start either.

use std::collections::{BTreeMap, VecDeque};

use quorate_budgets::{FairOrder, Flow};
use quorate_proto::{RegionId, StoreId};

use super::info::{Waiter, WriteInfo};

/// Number of a flow's newest writes among which one is chosen to be refused.
const SHED_CANDIDATES: usize = 256;

/// What a write waits for.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Line {
    /// Room in the share of urgent writes.
    Urgent,
    /// Room in the window.
    #[default]
    Window,
    /// That, and tokens for its size class from each of these stores.
    Throttled { stores: Vec<StoreId>, is_small: bool },
    /// The overdue writes of its region.
    Stuck(RegionId),
}

#[derive(Debug)]
pub(super) struct Waiting<W> {
    pub(super) info: WriteInfo,
    pub(super) waiter: Waiter,
    pub(super) write: W,
}

/// Writes, numbered by arrival.
#[derive(Debug)]
pub(super) struct Lines<W> {
    writes: BTreeMap<u64, (Line, Waiting<W>)>,
    bytes: usize,
    /// The ranks and numbers of each line's writes.
    orders: BTreeMap<Line, FairOrder<(u64, u64)>>,
    last_served: Line,
}

impl<W> Lines<W> {
    pub(super) fn new() -> Self {
        let (writes, bytes, orders, last_served) = Default::default();
        Self { writes, bytes, orders, last_served }
    }

    /// Returns the number and the bytes of the writes.
    pub(super) fn size(&self) -> (usize, usize) {
        (self.writes.len(), self.bytes)
    }

    /// Returns the writes with their numbers and lines, oldest first.
    pub(super) fn iter(&self) -> impl Iterator<Item = (u64, &Line, &Waiting<W>)> {
        self.writes.iter().map(|(number, (line, write))| (*number, line, write))
    }

    /// Returns the lines in the order of their turns.
    pub(super) fn turns(&self) -> VecDeque<Line> {
        let mut lines = VecDeque::from_iter(self.orders.keys().cloned());
        lines.rotate_left(lines.partition_point(|line| *line <= self.last_served));
        lines
    }

    /// Returns the write whose turn it is in a line.
    pub(super) fn first(&self, line: &Line) -> Option<(u64, &Waiting<W>)> {
        let (_, number) = self.orders.get(line)?.first()?;
        Some((number, &self.writes[&number].1))
    }

    /// Returns a write and its line.
    pub(super) fn get(&self, number: u64) -> (&Line, &Waiting<W>) {
        let (line, write) = &self.writes[&number];
        (line, write)
    }

    /// Returns the numbers of the writes of each flow that has at most `max_bytes` in a line.
    pub(super) fn short_flows(&self, max_bytes: usize) -> Vec<Vec<u64>> {
        let flows = self.orders.values().flat_map(|order| order.short_flows(max_bytes));
        flows.map(|flow| flow.into_iter().map(|(_, number)| number).collect()).collect()
    }

    pub(super) fn has_flow(&self, line: &Line, flow: &Flow) -> bool {
        self.orders.get(line).is_some_and(|order| order.contains(flow))
    }

    pub(super) fn insert(&mut self, line: Line, number: u64, write: Waiting<W>) {
        let order = self.orders.entry(line.clone()).or_default();
        order.insert(&write.flow(), (write.waiter.rank, number), write.info.bytes);
        self.bytes += write.info.bytes;
        self.writes.insert(number, (line, write));
    }

    /// Removes a write that does not start.
    pub(super) fn withdraw(&mut self, number: u64) -> Waiting<W> {
        let (_, write) = self.remove(number, |order, write| {
            order.withdraw(&write.flow(), (write.waiter.rank, number));
        });
        write
    }

    /// Removes the [first](Self::first) write of a line, and charges its client.
    pub(super) fn serve(&mut self, number: u64) -> Waiting<W> {
        let (line, write) = self.remove(number, |order, write| order.serve(&write.flow()));
        self.last_served = line;
        write
    }

    /// Returns the write to refuse if too many wait: one of a stuck region, or else of the heaviest
    /// caller, and an urgent one last.
    pub(super) fn next_to_shed(&self) -> Option<(u64, &Line)> {
        let candidates = self.orders.iter().filter_map(|(line, order)| {
            let (bytes, newest) = order.heaviest()?;
            Some(((matches!(line, Line::Stuck(_)), *line != Line::Urgent, bytes), newest))
        });
        let (_, newest) = candidates.max_by_key(|(weight, _)| *weight)?;
        // A write that was refused before has less time left, and so is not refused again.
        let number =
            newest.take(SHED_CANDIDATES).map(|(_, number)| number).max_by_key(|number| {
                let waiter = &self.writes[number].1.waiter;
                (waiter.arrival + waiter.timeout, *number)
            })?;
        Some((number, &self.writes[&number].0))
    }

    fn remove(
        &mut self,
        number: u64,
        leave: impl FnOnce(&mut FairOrder<(u64, u64)>, &Waiting<W>),
    ) -> (Line, Waiting<W>) {
        let (line, write) = self.writes.remove(&number).expect("a write leaves only once");
        self.bytes -= write.info.bytes;
        let order = self.orders.get_mut(&line).expect("a line with a write has an order");
        leave(order, &write);
        if order.first().is_none() {
            self.orders.remove(&line);
        }
        (line, write)
    }
}

impl<W> Waiting<W> {
    pub(super) fn flow(&self) -> Flow {
        Flow { client: self.waiter.client.clone(), is_small: self.info.is_small() }
    }

    pub(super) fn is_urgent(&self) -> bool {
        self.info.is_urgent || self.waiter.is_urgent
    }
}
