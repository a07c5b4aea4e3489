//! Tests of the span cache between the applier and the read path, on RocksDB.

use std::ops::Range;
use std::sync::Arc;

use quorate_engine::{Reader, RocksEngine, WriteBatch};
use quorate_proto::wire::kvrpcpb::{self, ScanPage, ScanRequest, ScanResponse};
use quorate_proto::wire::tikvpb::batch_commands_response::response::Cmd as ResponseCmd;
use quorate_proto::{KeyRange, Term, Tso};
use quorate_store::core::execution::read::TxnRead;
use quorate_store::core::format::command::{delete_versions, txn_writes};
use quorate_store::core::mvcc::{
    self, CommitMode, GcCursor, GcLimits, MutationKind, MvccReader, PrewriteStep, ReadAt,
};
use quorate_store::core::{ApplyResponse, ReadMode, ReadPath};

use super::transactions::puts;
use super::world::{World, context, region, stamp};

struct Store {
    world: World<RocksEngine>,
    reads: ReadPath,
    now: u64,
}

impl Store {
    /// Returns a store with 1,000 live keys, and 2,000 deleted ones after them.
    fn churned() -> Self {
        let world = World::<RocksEngine>::on_disk(vec![region(1, "", "")]);
        world.lead(1);
        let reads = ReadPath::new(world.directory(), Arc::new(world.engine.clone()));
        let mut store = Self { world, reads, now: 10 };
        store.write(0..3_000, true);
        store.write(1_000..3_000, false);
        store
    }

    fn apply(&mut self, writes: &WriteBatch, safe_point: Tso) {
        let command = txn_writes(stamp(&self.world.region(1), 0), Term(0), writes, safe_point);
        assert_eq!(self.world.apply(1, command.unwrap()).1, ApplyResponse::Done);
    }

    /// Locks keys for a put or a delete, and returns the writes of the commit.
    fn prewrite(&mut self, keys: Range<usize>, is_put: bool) -> WriteBatch {
        self.now += 2;
        let names = Vec::from_iter(keys.map(|number| format!("k{number:04}")));
        let mut request = puts(self.now - 1, &Vec::from_iter(names.iter().map(|it| (&**it, "v"))));
        request.mode = CommitMode::TwoPhase;
        request
            .mutations
            .iter_mut()
            .filter(|_| !is_put)
            .for_each(|it| it.kind = MutationKind::Delete);
        let engine = self.world.engine.clone();
        let view = MvccReader::new(&engine, Tso::ZERO);
        let Ok(PrewriteStep::Ready(locks)) = mvcc::prewrite(&view, request) else { panic!() };
        self.apply(&locks.writes, Tso::ZERO);
        let keys = Vec::from_iter(names.into_iter().map(Into::into));
        mvcc::commit(&view, Tso(self.now - 1), &keys, Tso(self.now)).unwrap().writes
    }

    fn write(&mut self, keys: Range<usize>, is_put: bool) {
        let commit = self.prewrite(keys, is_put);
        self.apply(&commit, Tso::ZERO);
    }

    fn collect_garbage(&mut self) {
        let (engine, safe_point) = (self.world.engine.clone(), Tso(self.now));
        let (view, all) = (MvccReader::new(&engine, safe_point), KeyRange::default());
        let mut next = Some(GcCursor::default());
        while let Some(cursor) = next {
            let page = mvcc::collect(&view, &all, safe_point, cursor, GcLimits::default()).unwrap();
            self.apply(&page.0, safe_point);
            next = page.1;
        }
    }

    fn scan(&self, request: ScanRequest) -> ScanResponse {
        let permit = self.reads.admit_at_index(&context(&self.world.region(1))).unwrap();
        let read = TxnRead::Scan(ReadAt::new(Tso(self.now)), Box::new(request));
        let response = self.reads.txn_read(&permit, &read, ReadMode::Blocking).unwrap();
        let ResponseCmd::Scan(response) = response else { panic!("{response:?}") };
        *response
    }

    /// Returns the rows of a page, the locked ones among them, and the tombstones that it skipped.
    fn read(&self, request: ScanRequest) -> (u64, usize, u64) {
        let before = self.world.engine.skipped_tombstones();
        let response = self.scan(request);
        let locked = response.pairs.iter().filter(|pair| pair.error.is_some()).count();
        (response.page.unwrap().count, locked, self.world.engine.skipped_tombstones() - before)
    }

    fn count(&self) -> (u64, usize, u64) {
        self.read(request(true, false))
    }
}

fn request(count_only: bool, reverse: bool) -> ScanRequest {
    let page = Some(ScanPage { max_bytes: u32::MAX, value_prefix: None, count_only });
    ScanRequest { limit: u32::MAX, reverse, page, ..ScanRequest::default() }
}

#[test]
fn only_the_first_scan_skips_the_tombstones_of_locks_and_of_gc() {
    for (count_only, reverse) in [(true, false), (false, false), (false, true)] {
        let mut store = Store::churned();
        store.collect_garbage();
        let read = |store: &Store| store.read(request(count_only, reverse));
        let (rows, _, tombstones) = read(&store);
        assert!(rows == 1_000 && tombstones >= 3_000 + 2 * 2_000, "{rows}, {tombstones}");
        assert_eq!(read(&store), (1_000, 0, 0));
        store.write(2_000..2_010, true);
        let (rows, _, tombstones) = read(&store);
        assert!(rows == 1_010 && tombstones <= 10 * 5, "{rows}, {tombstones}");
    }
}

#[test]
fn a_full_page_remembers_the_tombstones_behind_its_last_key() {
    let mut store = Store::churned();
    store.collect_garbage();
    let last_key = || ScanRequest { start_key: "k0999".into(), limit: 1, ..request(false, false) };
    assert!(store.read(last_key()).2 >= 4_000);
    assert!(store.read(last_key()).2 <= 1);
}

#[test]
fn counts_see_every_kind_of_change() {
    let mut store = Store::churned();
    let count = |store: &Store| {
        let (rows, locked, _) = store.count();
        assert_eq!(store.count(), (rows, locked, 0));
        (rows, locked)
    };
    assert_eq!(count(&store), (1_000, 0));

    let commit = store.prewrite(2_000..2_001, true);
    assert_eq!(count(&store), (1_001, 1));
    store.apply(&commit, Tso::ZERO);
    assert_eq!(count(&store), (1_001, 0));
    store.write(10..11, false);
    assert_eq!(count(&store), (1_000, 0));

    let (stamp, range) = (stamp(&store.world.region(1), 0), mvcc::encoded_range(b"k01", b"k02"));
    store.world.apply(1, delete_versions(stamp, Term(0), range).unwrap());
    assert_eq!(store.count().0, 900);

    let files = super::ingest::stage(&store.world, 1, true, &[("k0150", "v"), ("l", "v")]);
    assert_eq!(store.world.apply(1, files.unwrap()).1, ApplyResponse::Done);
    assert_eq!(store.count().0, 902);
}

#[test]
fn a_batch_of_ranges_holds_only_complete_ones_and_sees_later_writes() {
    let mut store = Store::churned();
    let bounds = [("k0000", "k0003"), ("k0998", "k2500"), ("k1500", "k1600"), ("k0001", "k0002")];
    let pairs_per_range = |store: &Store, limit, max_bytes| {
        let ranges = bounds
            .map(|(start, end)| kvrpcpb::KeyRange { start_key: start.into(), end_key: end.into() });
        let page = Some(ScanPage { max_bytes, ..ScanPage::default() });
        let mut request = ScanRequest { limit, page, ranges: ranges.into(), ..Default::default() };
        mvcc::wire::span_ranges(&mut request).unwrap();
        assert_eq!([&request.start_key, &request.end_key], ["k0000", "k2500"]);
        let response = store.scan(request);
        let counts = response.page.unwrap().range_pairs;
        assert_eq!(counts.iter().sum::<u32>() as usize, response.pairs.len());
        counts
    };
    assert_eq!(pairs_per_range(&store, 100, u32::MAX), [3, 2, 0, 1]);
    assert_eq!(pairs_per_range(&store, 4, u32::MAX), [3]);
    assert_eq!(pairs_per_range(&store, 0, u32::MAX), [0; 0]);
    assert_eq!(pairs_per_range(&store, 100, 1), [0; 0]);
    store.write(1_550..1_551, true);
    assert_eq!(pairs_per_range(&store, 100, u32::MAX), [3, 3, 1, 1]);
}
