//! Tests of the work that the span cache saves, in records and seeks, and of its memory.

use std::cell::Cell;
use std::sync::Arc;

use bytes::Bytes;
use quorate_engine::{Cf, Direction, Engine, EngineError, Op, Reader, Visit, WriteBatch};
use quorate_proto::wire::kvrpcpb::ScanPage;
use quorate_proto::{Epoch, KeyRange, Region, RegionId, Tso};
use quorate_store::core::mvcc::wire::read_page;
use quorate_store::core::mvcc::*;

use crate::world::{Txn, World, key, ts};

/// A replica with a span cache, and a clock in milliseconds.
pub(crate) struct Replica {
    pub(crate) world: World,
    pub(crate) cache: Arc<SpanCache>,
    region: Arc<Region>,
    budget: Arc<SpanBudget>,
    pub(crate) now: u64,
}

impl Replica {
    pub(crate) fn new(budget: &Arc<SpanBudget>) -> Self {
        let (id, range, epoch) = (RegionId(1), KeyRange::default(), Epoch::default());
        let region = Arc::new(Region { id, range, epoch, peers: Vec::new() });
        let (world, cache) = Default::default();
        Self { world, cache, region, budget: Arc::clone(budget), now: 10 }
    }

    pub(crate) fn open(&self) -> ScanSpans {
        self.cache.open(&self.region, &self.budget)
    }

    /// Returns a transaction that puts or deletes these keys.
    pub(crate) fn txn(&mut self, keys: impl Iterator<Item = usize>, is_put: bool) -> Txn {
        self.now += 2;
        let kind = if is_put { MutationKind::Put(key("v")) } else { MutationKind::Delete };
        keys.fold(Txn::new(self.now - 1), |txn, number| txn.and(&name(number), kind.clone()))
    }

    /// Returns the writes of a prewrite, which are empty if it fails.
    pub(crate) fn prewrite(&self, txn: &Txn) -> WriteBatch {
        match prewrite(&self.world.view(), txn.0.clone()) {
            Ok(PrewriteStep::Ready(effect)) => effect.writes,
            Ok(PrewriteStep::NeedsTimestamp(pending)) => pending.finish_at(ts(self.now)).writes,
            Err(_) => WriteBatch::new(),
        }
    }

    /// Announces a batch as the applier does.
    pub(crate) fn announce(&self, batch: &WriteBatch) {
        let changed = Vec::from_iter(batch.ops().iter().filter_map(|op| match op {
            Op::Put { cf: cf @ (Cf::Write | Cf::Lock), key, .. }
            | Op::Delete { cf: cf @ Cf::Lock, key } => Some((*cf, &key[..])),
            Op::Put { .. } | Op::Delete { .. } | Op::DeleteRange { .. } => None,
        }));
        if !changed.is_empty() {
            self.cache.begin_write(changed);
        }
    }

    pub(crate) fn write(&mut self, keys: impl Iterator<Item = usize>, is_put: bool) {
        let txn = self.txn(keys, is_put).one_phase();
        let batch = self.prewrite(&txn);
        assert!(!batch.is_empty());
        self.announce(&batch);
        self.world.engine.write(batch).unwrap();
        self.cache.end_write();
    }

    /// Returns the rows that a read of all keys finds, and its records and seeks.
    fn read_at(&self, ms: u64, how: How) -> (u64, usize, usize) {
        let spans = self.open();
        let reader = Metered::new(&self.world.engine, 0);
        let view = MvccReader { spans: Some(&spans), ..MvccReader::new(&reader, Tso::ZERO) };
        let scan = TxnScan {
            range: KeyRange::default(),
            reverse: how == How::Reverse,
            limit: usize::MAX,
            max_bytes: usize::MAX,
            key_only: false,
            sample_step: 0,
        };
        let count_only = how == How::Count;
        let page = ScanPage { max_bytes: u32::MAX, value_prefix: None, count_only };
        let response = read_page(&view, &ReadAt::new(ts(ms)), scan, page).unwrap();
        (response.page.unwrap().count, reader.records.get(), reader.seeks.get())
    }

    fn read(&self, how: How) -> (u64, usize, usize) {
        self.read_at(self.now, how)
    }
}

pub(crate) fn name(number: usize) -> String {
    format!("k{number:05}")
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum How {
    Forward,
    Reverse,
    Count,
}

/// Counts the records and the seeks of scans.
pub(crate) struct Metered<'a> {
    reader: &'a dyn Reader,
    /// The tombstones to report for each seek, because the memory engine has none.
    tombstones: u64,
    records: Cell<usize>,
    seeks: Cell<usize>,
}

impl<'a> Metered<'a> {
    pub(crate) fn new(reader: &'a dyn Reader, tombstones: u64) -> Self {
        Self { reader, tombstones, records: 0.into(), seeks: 0.into() }
    }
}

impl Reader for Metered<'_> {
    fn skipped_tombstones(&self) -> u64 {
        self.tombstones * self.seeks.get() as u64
    }

    fn get(&self, cf: Cf, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        self.reader.get(cf, key)
    }

    fn multi_get(&self, cf: Cf, keys: &[&[u8]]) -> Result<Vec<Option<Bytes>>, EngineError> {
        self.reader.multi_get(cf, keys)
    }

    fn scan(
        &self,
        cf: Cf,
        start: &[u8],
        end: &[u8],
        direction: Direction,
        visit: Visit<'_>,
    ) -> Result<(), EngineError> {
        self.seeks.update(|seeks| seeks + 1);
        self.reader.scan(cf, start, end, direction, &mut |key, value| {
            self.records.update(|records| records + 1);
            visit(key, value)
        })
    }
}

const KEYS: usize = 5_000;

fn unlimited() -> Arc<SpanBudget> {
    Arc::new(SpanBudget::new(usize::MAX))
}

/// Returns a replica in which every 500th key is live, and the others are deleted.
fn churned(budget: &Arc<SpanBudget>) -> Replica {
    let mut replica = Replica::new(budget);
    replica.write(0..KEYS, true);
    replica.write((0..KEYS).filter(|number| number % 500 != 0), false);
    replica
}

#[test]
fn any_scan_spares_all_later_ones_the_deleted_keys() {
    let all = [How::Forward, How::Reverse, How::Count];
    for first in all {
        let replica = churned(&unlimited());
        assert_eq!(replica.read(first), (10, 2 * KEYS - 10, 2));
        for how in all {
            assert_eq!(replica.read(how), (10, 10, 11), "{first:?}, then {how:?}");
        }
    }
}

#[test]
fn a_write_costs_the_next_scan_only_its_own_key() {
    let mut replica = churned(&unlimited());
    replica.read(How::Forward);
    replica.write((0..20).map(|number| 7 + 100 * number), true);
    assert_eq!(replica.read(How::Forward), (30, 10 + 20 * 3, 31));
    replica.write((0..20).map(|number| 7 + 100 * number), false);
    assert_eq!(replica.read(How::Reverse).1, 10 + 20 * 4);
    assert_eq!(replica.read(How::Forward).1, 10, "the deleted keys have joined the spans");
}

#[test]
fn a_queue_costs_the_same_however_long_it_has_run() {
    let mut replica = Replica::new(&unlimited());
    replica.write(0..1, true);
    for head in 0..2_000 {
        replica.write(head + 1..head + 2, true);
        replica.write(head..head + 1, false);
        let (rows, records, seeks) = replica.read(How::Forward);
        assert!(rows == 1 && records <= 34 && seeks <= 3, "{head}: {records}, {seeks}");
    }
}

#[test]
fn an_older_read_pays_only_for_the_spans_with_newer_deletions() {
    let mut replica = Replica::new(&unlimited());
    replica.write(0..KEYS, true);
    replica.write(1..KEYS, false);
    let before = replica.now;
    replica.write(0..1, false);
    replica.read(How::Forward);
    assert_eq!(replica.read_at(before, How::Forward), (1, 1_024, 2));
    assert_eq!(replica.read(How::Forward), (0, 0, 1));
}

#[test]
fn many_inserts_do_not_turn_a_span_into_as_many_seeks() {
    let mut replica = Replica::new(&unlimited());
    replica.write(0..100, false);
    replica.write(0..100, false);
    replica.read(How::Count);
    replica.write(100..KEYS, true);
    let (rows, _, seeks) = replica.read(How::Count);
    assert!(rows == 4_900 && seeks <= 20, "{seeks}");
}

#[test]
fn a_count_reads_only_the_spans_that_were_written() {
    let mut replica = Replica::new(&unlimited());
    replica.write(0..KEYS, true);
    assert_eq!(replica.read(How::Count).0, KEYS as u64);
    assert_eq!(replica.read(How::Count), (KEYS as u64, 0, 1));
    replica.write(700..701, false);
    assert_eq!(replica.read(How::Count), (KEYS as u64 - 1, 513, 2));
    assert_eq!(replica.read(How::Count), (KEYS as u64 - 1, 0, 1));
}

#[test]
fn a_full_budget_evicts_the_replica_that_was_scanned_least_recently() {
    let measure = unlimited();
    let measured = churned(&measure);
    measured.read(How::Forward);
    let bytes = measure.bytes();
    drop(measured);
    assert!(bytes > 0 && measure.bytes() == 0, "a removed replica returns its memory");

    let budget = Arc::new(SpanBudget::new(bytes * 3));
    let replicas = [(); 3].map(|()| churned(&budget));
    for index in [0, 1, 0, 2] {
        replicas[index].read(How::Forward);
    }
    assert_eq!(budget.bytes(), bytes * 3);
    let records = [0, 2, 1].map(|index| replicas[index].read(How::Forward).1);
    assert_eq!(records, [10, 10, 2 * KEYS - 10]);
}
