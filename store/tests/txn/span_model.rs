//! Checks that the span cache changes no result, with the steps of writes, GC and several scans in
//! a random order.

use std::sync::Arc;

use quorate_engine::{Cf, Engine, Reader, WriteBatch};
use quorate_proto::wire::kvrpcpb::ScanPage;
use quorate_proto::{KeyRange, Tso};
use quorate_store::core::mvcc::wire::read_page;
use quorate_store::core::mvcc::*;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::span_costs::{Metered, Replica, name};
use crate::world::{Txn, ts};

/// The applier's progress with one batch.
enum Applying {
    Idle,
    Announced(WriteBatch),
    Written,
}

/// A scan in progress. It gets its snapshot and its safe point in a later step.
struct Scanner {
    spans: ScanSpans,
    snapshot: Option<(Box<dyn Reader + Send>, Tso)>,
}

struct Model {
    rng: SmallRng,
    keys: usize,
    replica: Replica,
    applying: Applying,
    prewritten: Vec<Txn>,
    scanners: Vec<Scanner>,
}

impl Model {
    fn step(&mut self) {
        let scanner = self.rng.random_range(0..3);
        match self.scanners.get(scanner) {
            _ if self.rng.random_bool(0.4) => self.apply(),
            None => self.scanners.push(Scanner { spans: self.replica.open(), snapshot: None }),
            Some(Scanner { snapshot: None, .. }) => {
                let world = &self.replica.world;
                self.scanners[scanner].snapshot = Some((world.engine.snapshot(), world.safe_point));
            }
            Some(_) => {
                self.compare(scanner);
                if self.rng.random_bool(0.7) {
                    self.scanners.remove(scanner);
                }
            }
        }
    }

    fn apply(&mut self) {
        self.applying = match std::mem::replace(&mut self.applying, Applying::Idle) {
            Applying::Idle => {
                let batch = self.next_batch();
                self.replica.announce(&batch);
                Applying::Announced(batch)
            }
            Applying::Announced(batch) => {
                self.replica.world.engine.write(batch).unwrap();
                Applying::Written
            }
            Applying::Written => {
                self.replica.cache.end_write();
                Applying::Idle
            }
        };
        // Scans that begin during a write learn nothing, so most writes are quick.
        if !matches!(self.applying, Applying::Idle) && self.rng.random_bool(0.6) {
            self.apply();
        }
    }

    fn next_batch(&mut self) -> WriteBatch {
        let (rng, replica) = (&mut self.rng, &mut self.replica);
        let first = rng.random_range(0..self.keys);
        let length = [1, 1, 5, self.keys / 4][rng.random_range(0..4)];
        let keys = (first..self.keys).step_by(rng.random_range(1..3)).take(length);
        let txn = replica.txn(keys, rng.random_bool(0.4));
        match rng.random_range(0..40) {
            0 => {
                let (mut batch, range) = (WriteBatch::new(), range(first, first + length));
                for cf in [Cf::Write, Cf::Lock] {
                    batch.delete_range(cf, range.start.clone(), range.end.clone());
                }
                replica.cache.begin_range_deletion();
                batch
            }
            1..4 if self.prewritten.is_empty() => {
                let safe_point = ts(replica.now - rng.random_range(0..10));
                replica.world.safe_point = replica.world.safe_point.max(safe_point);
                let (view, limits) = (replica.world.view(), GcLimits::default());
                let (all, start) = (KeyRange::default(), GcCursor::default());
                collect(&view, &all, view.safe_point, start, limits).unwrap().0
            }
            4..10 => {
                let batch = replica.prewrite(&txn);
                self.prewritten.push(txn);
                batch
            }
            10..22 if !self.prewritten.is_empty() => {
                let Txn(txn) = self.prewritten.remove(0);
                let keys = Vec::from_iter(txn.mutations.into_iter().map(|it| it.key));
                let view = replica.world.view();
                // The commit may be older than reads that have seen its locks.
                let commit_ts = Tso(txn.start_ts.0 + 1);
                let writes = match rng.random_bool(0.8) {
                    true => commit(&view, txn.start_ts, &keys, commit_ts).map(|it| it.writes),
                    false => batch_rollback(&view, txn.start_ts, &keys).map(|it| it.writes),
                };
                writes.unwrap_or_default()
            }
            _ => replica.prewrite(&txn.one_phase()),
        }
    }

    /// Compares a page or a count with the rows of a scan that has no spans.
    fn compare(&mut self, scanner: usize) {
        let (rng, Scanner { spans, snapshot }) = (&mut self.rng, &self.scanners[scanner]);
        let (reader, safe_point) = snapshot.as_ref().unwrap();
        let plain = MvccReader::new(reader.as_ref(), *safe_point);
        let age = if rng.random_bool(0.3) { rng.random_range(0..30) } else { 0 };
        let mut at = ReadAt::new(ts(self.replica.now.saturating_sub(age)).max(*safe_point));
        at.ignores_locks = rng.random_bool(0.1);
        let known = self.prewritten.iter().filter(|_| rng.random_bool(0.3));
        at.committed_locks = known.map(|txn| txn.0.start_ts).collect();
        let (first, count_only) = (rng.random_range(0..self.keys), rng.random_bool(0.5));
        let request = TxnScan {
            range: match rng.random_range(0..4) {
                0 => KeyRange::default(),
                1 => range(0, self.keys),
                2 => range(first, self.keys),
                _ => range(first, rng.random_range(first..=self.keys)),
            },
            reverse: !count_only && rng.random_bool(0.5),
            limit: [1, 40, 512, 10_000, 10_000, 10_000][rng.random_range(0..6)],
            max_bytes: usize::MAX,
            key_only: false,
            sample_step: 0,
        };
        let mut rows = scan(&plain, &at, &request).unwrap().unwrap();
        let reader = Metered::new(reader.as_ref(), [0, 20, 1_000][rng.random_range(0..3)]);
        let cached = MvccReader { reader: &reader, spans: Some(spans), ..plain };
        if !count_only {
            assert!(scan(&cached, &at, &request).unwrap() == Some(rows), "{request:?} at {at:?}");
            return;
        }
        let page = ScanPage { count_only, ..ScanPage::default() };
        let response = read_page(&cached, &at, request.clone(), page).unwrap();
        let last_key = rows.get(request.limit - 1).map(|(key, _)| key.clone());
        let end = response.page.unwrap();
        assert_eq!((end.count, end.last_key), (rows.len() as u64, last_key), "{request:?}");
        rows.retain(|(_, row)| row.is_err());
        assert!(response.pairs.iter().map(|pair| &pair.key).eq(rows.iter().map(|(key, _)| key)));
    }
}

fn range(first: usize, end: usize) -> KeyRange {
    encoded_range(name(first).as_bytes(), name(end).as_bytes())
}

#[test]
fn spans_change_no_result() {
    for seed in 0..24 {
        println!("seed {seed}");
        let budget = Arc::new(SpanBudget::new(if seed % 5 == 4 { 2_000 } else { usize::MAX }));
        let keys = if seed % 8 == 0 { 1_600 } else { 160 };
        let mut replica = Replica::new(&budget);
        replica.write(0..keys, true);
        replica.write(keys / 2..keys, false);
        for round in 0..20 {
            replica.write([keys / 4, keys * 3 / 4].into_iter(), round % 2 == 0);
        }
        let (rng, (prewritten, scanners)) = (SmallRng::seed_from_u64(seed), Default::default());
        let mut model =
            Model { rng, keys, replica, applying: Applying::Idle, prewritten, scanners };
        let mut most_bytes = 0;
        for _ in 0..600 {
            model.step();
            most_bytes = most_bytes.max(budget.bytes());
        }
        assert!(most_bytes > 0, "no scan has added a span");
    }
}

#[test]
fn a_snapshot_from_before_gc_ignores_the_spans_that_gc_has_emptied() {
    let mut replica = Replica::new(&Arc::new(SpanBudget::new(usize::MAX)));
    replica.write(0..100, true);
    let before = ts(replica.now);
    replica.write(0..100, false);
    let (engine, safe_point) = (&replica.world.engine, ts(replica.now));
    let count = |reader: &dyn Reader, spans: ScanSpans, safe_point, at| {
        let reader = Metered::new(reader, 200);
        let view = MvccReader { spans: Some(&spans), ..MvccReader::new(&reader, safe_point) };
        let (range, limit, max_bytes) = (KeyRange::default(), usize::MAX, usize::MAX);
        let all =
            TxnScan { range, reverse: false, limit, max_bytes, key_only: true, sample_step: 0 };
        scan(&view, &ReadAt::new(at), &all).unwrap().unwrap().len()
    };
    let (spans, snapshot) = (replica.open(), engine.snapshot());
    let (all, start, limits) = Default::default();
    engine
        .write(collect(&replica.world.view(), &all, safe_point, start, limits).unwrap().0)
        .unwrap();
    assert_eq!(count(engine, replica.open(), safe_point, safe_point), 0);
    assert_eq!(count(snapshot.as_ref(), spans, Tso::ZERO, before), 100);
}
