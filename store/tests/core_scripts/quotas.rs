//! Tests of the live size that quotas limit, of the scans behind it, and of the exemption of
//! restores.

use std::sync::Arc;

use bytes::Bytes;
use quorate_engine::{Cf, WriteBatch};
use quorate_proto::access::{AccessRules, Permissions, Principal, RoleGrant};
use quorate_proto::quota::Measure;
use quorate_proto::reason::{self, Cause};
use quorate_proto::version::KNOWN_VERSION;
use quorate_proto::wire::access::RoleBindings;
use quorate_proto::wire::kvrpcpb::{Context, Mutation, PrewriteRequest, RawPutRequest, TxnContext};
use quorate_proto::wire::placement::{Quota, QuotaKeys, QuotaList, StoreOrders};
use quorate_proto::wire::tikvpb::batch_commands_request::request::Cmd as RequestCmd;
use quorate_proto::{Term, Tso, memcomparable};
use quorate_store::core::SplitOptions;
use quorate_store::core::background::measure;
use quorate_store::core::execution::result::RequestFailure;
use quorate_store::core::format::command::{delete_range, delete_versions, txn_writes};
use quorate_store::core::mvcc::{
    self, CommitMode, GcCursor, GcLimits, MutationKind, MvccReader, PrewriteStep, encoded_range,
};
use quorate_store::core::request::ClientRequest;
use quorate_store::core::state::cluster_cache::ClusterCache;
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};

use super::sizes::{Store, key};
use super::transactions::puts;
use super::world::{child, context, dump, stamp};
use super::{ingest, merge};

/// Returns a quota on the live size of all the keys that these tests write.
fn quota() -> Quota {
    let keys = Some(QuotaKeys { prefix: "c".into(), ..QuotaKeys::default() });
    Quota { keys, limit_bytes: 1, limits_live_data: true, ..Quota::default() }
}

/// Returns a store whose only region is measured for `quota`.
fn store_with(quota: Quota) -> Store {
    let mut store = Store::one_region(SplitOptions::default());
    store.set_quota(quota);
    store
}

/// Returns the stored size of a transactional key with a value of this length.
fn version_bytes(key: &str, value_bytes: usize) -> u64 {
    let stored_key = memcomparable::encode(key.as_bytes()).len() + 8;
    let copies = if value_bytes > mvcc::SHORT_VALUE_BYTES { 2 } else { 1 };
    (copies * stored_key + 9 + value_bytes) as u64
}

impl Store {
    fn set_quota(&mut self, quota: Quota) {
        let directory = self.world().directory();
        let list = QuotaList { revision: directory.quotas().revision() + 1, quotas: vec![quota] };
        let mut orders = StoreOrders {
            quotas: Some(list),
            cluster_version: Some(KNOWN_VERSION),
            ..StoreOrders::default()
        };
        let cache = ClusterCache::open(Arc::new(self.world().engine.clone())).unwrap();
        let update = cache.pending_update(&mut orders, Vec::new(), 0).unwrap();
        cache.persist(update, &directory).unwrap();
        self.run(4);
    }

    /// Returns the reported live size, unless it is a guess.
    fn live(&self, id: u64) -> Option<u64> {
        let report = &self.reported[&id];
        report.unconfirmed_live_bytes.map(|_| report.live_bytes)
    }

    /// Evaluates a transactional command, and applies its writes to `r1`.
    fn write(&mut self, evaluate: impl FnOnce(&MvccReader<'_>) -> WriteBatch) {
        let writes = evaluate(&MvccReader::new(&self.world().engine, Tso::ZERO));
        self.apply(1, |region| txn_writes(stamp(region, 0), Term(0), &writes, Tso::ZERO).unwrap());
    }

    fn prewrite(&mut self, start: u64, keys: &[String], kind: &MutationKind, mode: CommitMode) {
        let pairs = Vec::from_iter(keys.iter().map(|key| (key.as_str(), "")));
        let mut request = puts(start, &pairs);
        request.mode = mode;
        request.mutations.iter_mut().for_each(|mutation| mutation.kind = kind.clone());
        self.write(|view| match mvcc::prewrite(view, request).unwrap() {
            PrewriteStep::NeedsTimestamp(pending) => pending.finish_at(Tso(start + 1)).writes,
            PrewriteStep::Ready(effect) => effect.writes,
        });
    }

    fn commit_at_once(&mut self, start: u64, keys: &[String], kind: &MutationKind) {
        self.prewrite(start, keys, kind, CommitMode::OnePhase { max_commit_ts: Tso::ZERO });
    }

    fn commit(&mut self, start: u64, keys: &[String]) {
        let keys = Vec::from_iter(keys.iter().cloned().map(Bytes::from));
        self.write(|view| mvcc::commit(view, Tso(start), &keys, Tso(start + 1)).unwrap().writes);
    }

    fn roll_back(&mut self, start: u64, keys: &[String]) {
        let keys = Vec::from_iter(keys.iter().cloned().map(Bytes::from));
        self.write(|view| mvcc::batch_rollback(view, Tso(start), &keys).unwrap().writes);
    }

    fn collect(&mut self, safe_point: u64) {
        let (range, cursor) = (encoded_range(b"", b""), GcCursor::default());
        let limits = GcLimits::default();
        self.write(|view| mvcc::collect(view, &range, Tso(safe_point), cursor, limits).unwrap().0);
    }

    fn scan(&mut self) {
        let world = self.world();
        let (local, directory) = (world.local(1), world.directory());
        measure::scan(&world.engine, &local, &SplitOptions::default(), directory.quotas()).unwrap();
    }
}

fn put(bytes: usize) -> MutationKind {
    MutationKind::Put(vec![7; bytes].into())
}

#[test]
fn the_live_size_is_that_of_the_newest_committed_values() {
    for seed in 0..4 {
        let mut rng = SmallRng::seed_from_u64(seed);
        let mut store = store_with(quota());
        let mut sizes = [0; 12];
        for start in (10..2_000).step_by(10) {
            let number = rng.random_range(0..sizes.len());
            let keys = [key(number)];
            let value_bytes = [1, 1_024, 1_025, 5_000][rng.random_range(0..4)];
            let (kind, bytes) = match rng.random_range(0..5) {
                0 => (MutationKind::Delete, 0),
                1 => (MutationKind::Lock, sizes[number]),
                _ => (put(value_bytes), version_bytes(&keys[0], value_bytes)),
            };
            match rng.random_range(0..8) {
                0 => store.collect(start),
                1 => {
                    let range = encoded_range(keys[0].as_bytes(), key(number + 1).as_bytes());
                    store.apply(1, |region| {
                        delete_versions(stamp(region, 0), Term(0), range).unwrap()
                    });
                    sizes[number] = 0;
                }
                2 | 3 => {
                    store.commit_at_once(start, &keys, &kind);
                    sizes[number] = bytes;
                }
                step => {
                    store.prewrite(start, &keys, &kind, CommitMode::TwoPhase);
                    if rng.random() {
                        store.scan();
                    }
                    store.run(1);
                    assert_eq!(store.live(1), Some(sizes.iter().sum()), "a lock, seed {seed}");
                    if step == 4 {
                        store.roll_back(start, &keys);
                    } else {
                        store.commit(start, &keys);
                        sizes[number] = bytes;
                    }
                }
            }
            store.run(1);
            assert_eq!(store.live(1), Some(sizes.iter().sum()), "at {start}, seed {seed}");
        }
    }
}

#[test]
fn a_lock_that_commits_below_the_deletion_of_its_range_adds_nothing() {
    for is_scanned_between in [false, true] {
        let mut store = store_with(quota());
        let keys = [key(1)];
        store.prewrite(10, &keys, &put(2_000), CommitMode::TwoPhase);
        // The record of a deletion that started at 20 and committed at 21.
        let stored_key =
            [memcomparable::encode(keys[0].as_bytes()), (!21_u64).to_be_bytes().into()];
        let mut deletion = WriteBatch::new();
        deletion.put(Cf::Write, stored_key.concat(), [&b"D"[..], &20_u64.to_be_bytes()].concat());
        store.write(|_| deletion);
        if is_scanned_between {
            store.scan();
        }
        store.commit(10, &keys);
        store.run(1);
        assert_eq!(store.live(1), Some(0));
    }
}

#[test]
fn rewrites_change_nothing_and_cause_no_scan_even_while_placement_wants_one() {
    let mut store = store_with(Quota { needs_scan: true, ..quota() });
    let keys = Vec::from_iter((0..1_500).map(key));
    let rewrite = |store: &mut Store, start| {
        store.put(1, keys.iter().map(|key| (key.clone(), 100)));
        store.commit_at_once(start, &keys[..1_400], &put(100));
        store.prewrite(start, &keys[1_400..], &put(2_000), CommitMode::TwoPhase);
        store.commit(start, &keys[1_400..]);
        store.run(4);
    };
    rewrite(&mut store, 10);
    let exact =
        1_500 * 116 + 1_400 * version_bytes(&key(0), 100) + 100 * version_bytes(&key(0), 2_000);
    store.take_scanned();
    for start in [20, 30, 40] {
        rewrite(&mut store, start);
        store.run(40);
        assert_eq!((store.live(1), store.take_scanned()), (Some(exact), 0));
    }
    assert!(store.reported[&1].approximate_bytes > 2 * exact);
}

#[test]
fn deletions_that_the_sample_misses_are_recounted_at_a_bounded_rate() {
    let mut store = store_with(quota());
    store.put(1, (0..20_000).map(|number| (key(number), 84)));
    store.set_quota(Quota { is_exceeded: true, ..quota() });
    assert_eq!(store.live(1), Some(2_000_000));
    let scans = |store: &mut Store| store.world().local(1).size().read().scans;
    let before = scans(&mut store);
    for number in 0..60 {
        store.delete(1, [key(number)]);
        store.run(1);
    }
    store.run(35);
    assert_eq!(store.live(1), Some(2_000_000 - 60 * 100));
    assert_eq!(scans(&mut store) - before, 3);

    // A refused transaction may leave rollback records.
    store.roll_back(10, &[key(0)]);
    store.run(100);
    assert_eq!((store.live(1), scans(&mut store) - before), (Some(2_000_000 - 60 * 100), 3));
}

#[test]
fn scans_confirm_the_size_of_a_queue_that_range_deletions_keep_trimming() {
    const BATCH: usize = 1_100;
    let mut store = store_with(Quota { needs_scan: true, ..quota() });
    store.put(1, (0..20 * BATCH).map(|number| (key(number), 84)));
    for trimmed in 1..=12 {
        let [start, end] = [trimmed - 1, trimmed].map(|batches| key(batches * BATCH));
        store.scan();
        store.apply(1, |region| {
            delete_range(stamp(region, 0), start.as_bytes(), end.as_bytes()).unwrap()
        });
        let reading = store.world().local(1).size().read();
        assert!(reading.is_stale, "a range tombstone needs another scan");
        let scanned = (21 - trimmed as u64) * BATCH as u64 * 100;
        for measure in [Measure::Live, Measure::Stored] {
            let size = reading.estimate(measure).unwrap();
            assert_eq!((size.bytes, size.unconfirmed_bytes), (scanned, 0), "{measure:?}");
        }
    }
    store.run(6);
    assert_eq!(store.live(1), Some(8 * BATCH as u64 * 100));
}

#[test]
fn the_live_size_is_measured_for_a_new_quota_and_after_every_change_of_the_region() {
    let mut store = Store::one_region(SplitOptions::default());
    store.put(1, (0..3_000).map(|number| (key(number), 84)));
    store.run(10);
    assert_eq!(store.live(1), None);
    store.set_quota(quota());
    assert_eq!(store.live(1), Some(300_000));

    store.world().split(1, vec![child(2, "customer/002000")]);
    store.world().lead(2);
    store.run(4);
    assert_eq!([store.live(2), store.live(1)], [Some(200_000), Some(100_000)]);

    let (source, frozen) = merge::prepare(store.world(), 2, 1);
    store.apply(1, |target| merge::commit_command(target, &source, frozen));
    assert_eq!(store.world().local(1).size().read().live, None);
    store.run(4);
    assert_eq!(store.live(1), Some(300_000));

    let files = ingest::stage(store.world(), 1, false, &[(&key(0), "restored")]);
    store.apply(1, |_| files.unwrap());
    store.run(4);
    let pairs = dump(&store.world().engine, Cf::Data);
    let exact = pairs.iter().map(|(key, value)| (key.len() + value.len()) as u64).sum();
    assert!(exact < 300_000 && store.live(1) == Some(exact), "{:?}", store.live(1));
}

#[test]
fn only_the_marked_writes_of_an_admin_pass_an_exceeded_quota() {
    let mut store = store_with(Quota { is_exceeded: true, ..quota() });
    let grants = ["root=admin", "all=write", "app=write:c"];
    let bindings = grants.map(|text| (&text.parse::<RoleGrant>().unwrap()).into()).to_vec();
    let rules = AccessRules::try_from(RoleBindings { revision: 1, bindings }).unwrap();
    let directory = store.world().directory();
    let routing = context(&store.world().region(1));
    for (name, ignores_quotas, is_refused) in
        [("root", true, false), ("root", false, true), ("all", true, true), ("app", true, true)]
    {
        let raw = RawPutRequest {
            context: Some(Context { ignores_quotas, ..routing }),
            key: "c".into(),
            value: "v".into(),
            ..RawPutRequest::default()
        };
        let Context { region_id, region_epoch, peer, .. } = routing;
        let context =
            TxnContext { region_id, region_epoch, peer, ignores_quotas, ..Default::default() };
        let prewrite = PrewriteRequest {
            context: Some(context),
            mutations: vec![Mutation { key: "c".into(), value: "v".into(), ..Mutation::default() }],
            primary_lock: "c".into(),
            start_version: 10,
            ..PrewriteRequest::default()
        };
        let caller = Permissions::new(Principal::Client(vec![name.to_owned()]), Some(&rules));
        for command in [RequestCmd::RawPut(raw), RequestCmd::Prewrite(prewrite.into())] {
            let request = ClientRequest::parse_for(command, &caller, drop).unwrap().1.unwrap();
            match request.begin(&directory, &[], &Default::default(), Default::default()) {
                Ok(_) => assert!(!is_refused, "{name} {ignores_quotas}"),
                Err(RequestFailure::Invalid(why)) if is_refused => {
                    assert_eq!(reason::classify(&why), Some(Cause::QuotaExceeded));
                }
                Err(failure) => panic!("{name} {ignores_quotas}: {failure:?}"),
            }
        }
    }
}
