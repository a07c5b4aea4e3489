//! Tests that requests with extreme numbers get a response, and leave no data that cannot be read
//! or garbage-collected.

use bytes::Bytes;
use proptest::prelude::*;
use prost::Message;
use prost::encoding::{WireType, encode_key, encode_varint};
use quorate_engine::Engine;
use quorate_proto::wire::kvrpcpb::*;
use quorate_proto::wire::raw::{
    Cursor, IncrementRequest, OperationId, OperationRequest, WatchRequest,
};
use quorate_proto::wire::tikvpb::batch_commands_request::request::Cmd as RequestCmd;
use quorate_proto::wire::tikvpb::{OnceRequest, batch_commands_request};
use quorate_proto::{KeyRange, Tso};
use quorate_store::core::ReadMode;
use quorate_store::core::execution::result::{RequestFailure, RequestOutput};
use quorate_store::core::execution::txn_scheduler::{TxnStep, TxnTask};
use quorate_store::core::mvcc::{
    CommitMode, Lock, MAX_LOCK_TTL_MS, MvccReader, Prewrite, PrewriteStep, ReadAt, get, prewrite,
    scan_locks,
};
use quorate_store::core::request::{ClientRequest, FirstStep, PendingOp, ReadStep};
use quorate_store::core::state::placement_time::PlacementTime;

use super::txn_scheduler::{NOW, Store, parse};
use super::world::context;

const PRESENT_MS: u64 = 1_800_000_000_000;
const START: u64 = Tso::of_ms(PRESENT_MS - 1_000).0;
const PRESENT: u64 = Tso::of_ms(PRESENT_MS).0;
const TOMORROW: u64 = Tso::of_ms(PRESENT_MS + 86_400_000).0;
const EXTREMES: [u64; 13] = [
    0,
    1,
    u32::MAX as u64,
    1 << 46,
    PRESENT_MS,
    START - 1,
    START,
    PRESENT,
    TOMORROW,
    i64::MAX as u64,
    1 << 63,
    u64::MAX - 1,
    u64::MAX,
];

/// The number of request kinds that [`Store::request`] makes.
const KINDS: usize = 24;

/// Sets those numeric fields of a message whose tags are listed; other tags are ignored.
fn with_numbers<M: Message + Clone>(mut message: M, numbers: &[(u32, u64)]) -> M {
    for (tag, number) in numbers {
        let (mut bytes, mut changed) = (Vec::new(), message.clone());
        encode_key(*tag, WireType::Varint, &mut bytes);
        encode_varint(*number, &mut bytes);
        if changed.merge(&bytes[..]).is_ok() {
            message = changed;
        }
    }
    message
}

impl Store {
    /// Makes a plausible request about the key `a`, then overwrites some of its numbers.
    /// `kind` selects an arm of the `match` below, and `numbers` holds (protobuf tag, value) pairs.
    fn request(&self, kind: usize, numbers: &[(u32, u64)]) -> RequestCmd {
        let (txn, raw) = (Some(self.context()), Some(context(&self.world.region(1))));
        let (key, keys) = (Bytes::from("a"), vec![Bytes::from("a")]);
        let mutations = vec![Mutation { key: key.clone(), value: "1".into(), ..<_>::default() }];
        macro_rules! request {
            ($kind:ident $message:ident $context:ident $($field:ident: $value:expr),*) => {{
                let mut request = $message::default();
                request.context = $context;
                $(request.$field = $value;)*
                RequestCmd::$kind(with_numbers(request, numbers).into())
            }};
        }
        match kind {
            0..=2 => request!(Prewrite PrewriteRequest txn mutations: mutations, primary_lock: key,
                start_version: START, try_one_pc: kind == 1, use_async_commit: kind == 2),
            3 => request!(PessimisticLock PessimisticLockRequest txn mutations: mutations,
                primary_lock: key, start_version: START, for_update_ts: START),
            4 => request!(Commit CommitRequest txn keys: keys, start_version: START,
                commit_version: PRESENT),
            5 => request!(ResolveLock ResolveLockRequest txn start_version: START),
            6 => {
                request!(TxnHeartBeat TxnHeartBeatRequest txn primary_lock: key, start_version: START)
            }
            7 => {
                request!(CheckTxnStatus CheckTxnStatusRequest txn primary_key: key, lock_ts: START)
            }
            8 => request!(CheckSecondaryLocks CheckSecondaryLocksRequest txn keys: keys,
                start_version: START),
            9 => request!(BatchRollback BatchRollbackRequest txn keys: keys, start_version: START),
            10 => request!(Cleanup CleanupRequest txn key: key, start_version: START),
            11 => request!(PessimisticRollback PessimisticRollbackRequest txn start_version: START),
            12 => request!(ScanLock ScanLockRequest txn max_version: PRESENT),
            13 => request!(Get GetRequest txn key: key, version: PRESENT),
            14 => request!(BatchGet BatchGetRequest txn keys: keys, version: PRESENT),
            15 => request!(Scan ScanRequest txn limit: 1, version: PRESENT),
            16 => request!(RawPut RawPutRequest raw key: key, value: "1".into()),
            17 => request!(RawCas RawCasRequest raw key: key, value: "1".into()),
            18 => request!(RawScan RawScanRequest raw limit: 1),
            19 => request!(RawBatchScan RawBatchScanRequest raw ranges: vec![<_>::default()]),
            20 => request!(RawGetKeyTtl RawGetKeyTtlRequest raw key: key),
            21 => request!(Operation OperationRequest raw client: key),
            22 => {
                request!(Watch WatchRequest raw cursor: Some(with_numbers(Cursor::default(), numbers)))
            }
            _ => {
                let id =
                    OperationId { client: "c".into(), issued_ms: PRESENT_MS, ..<_>::default() };
                let cmd = Some(request!(Increment IncrementRequest raw key: key));
                let write = batch_commands_request::Request { cmd };
                let (id, write) = (Some(with_numbers(id, numbers)), Some(write.into()));
                RequestCmd::Once(Box::new(OnceRequest { id, write }))
            }
        }
    }

    /// Serves a request as the store's I/O layer does, with placement's clock at `PRESENT_MS`.
    fn serve(&mut self, cmd: RequestCmd) -> Result<(), RequestFailure> {
        let time = PlacementTime::default();
        time.on_request_sent(1, NOW);
        time.on_response(1, PRESENT_MS, NOW);
        let (_, request) = ClientRequest::parse(cmd).unwrap();
        let read = match request?.begin(&self.world.directory(), &[], &time, NOW)? {
            FirstStep::Wait(_, PendingOp::Transaction(task)) => {
                return self.finish(*task, Some(Tso(PRESENT))).map(drop);
            }
            FirstStep::Wait(region, PendingOp::Propose(command, _)) => {
                self.world.apply(region.0, command);
                return Ok(());
            }
            FirstStep::Wait(_, PendingOp::Watch(poll)) => {
                let mut polls = quorate_store::core::execution::read::WatchPolls::default();
                polls.push(poll, (), NOW);
                polls.run_round(&self.reads, NOW, |(), _| {});
                return Ok(());
            }
            FirstStep::Wait(_, PendingOp::TimestampCheck(read)) => {
                read.check_time(Some(Tso(PRESENT))).map(|()| *read)?
            }
            FirstStep::Read(read) => read,
            FirstStep::Wait(_, op) => panic!("unexpected first step: {op:?}"),
        };
        if let ReadStep::Execute(permit) = read.next(&self.reads, NOW) {
            read.execute(&self.reads, &permit, ReadMode::Blocking)?;
        }
        Ok(())
    }

    /// Runs a task to its response. `fresh` is the result of any timestamp fetch from placement.
    fn finish(
        &mut self,
        mut task: TxnTask,
        fresh: Option<Tso>,
    ) -> Result<RequestOutput, RequestFailure> {
        let mut step = TxnStep::Continue;
        loop {
            step = match step {
                TxnStep::Continue | TxnStep::ResolveTxn(_) => self.advance(&mut task, "task"),
                TxnStep::FetchTimestamp => {
                    task.on_timestamp(&self.scheduler, fresh, 0, &mut self.woken)
                }
                TxnStep::ConfirmLease(_) => {
                    task.on_lease_checked(&self.scheduler, (NOW, 0), &mut self.woken)
                }
                TxnStep::Propose(..) => self.replicate(&mut task, step),
                TxnStep::WaitUntil(until, _) => task.advance(
                    &self.scheduler,
                    (until, 0),
                    ReadMode::Blocking,
                    &"task",
                    &mut self.woken,
                ),
                TxnStep::Respond(result) => return result,
                TxnStep::Wait | TxnStep::ContinueBlocking => {
                    panic!("the only running request must not wait: {step:?}")
                }
            };
        }
    }

    fn lock_of_a(&self) -> Option<Lock> {
        let view = MvccReader::new(&self.world.engine, Tso::ZERO);
        let found = scan_locks(&view, &KeyRange::default(), 1, |_| true).unwrap();
        found.locks.into_iter().map(|(_, lock)| lock).next()
    }

    /// Resolves a transaction's lock with `CheckTxnStatus`, as garbage collection does.
    fn collect_lock(&mut self, start: Tso) {
        // Set `lock_ts` and `current_ts` of a `CheckTxnStatus`.
        let numbers = [(3, start.0), (5, u64::MAX)];
        let RequestCmd::CheckTxnStatus(mut request) = self.request(7, &numbers) else {
            unreachable!()
        };
        request.force_sync_commit = true;
        self.serve(RequestCmd::CheckTxnStatus(request)).unwrap();
    }

    fn newest_commit(&self) -> Tso {
        let view = MvccReader::new(&self.world.engine, Tso::ZERO);
        let at = ReadAt { ts: Tso::MAX, ..<_>::default() };
        let found = get(&view, &at, &"a".into()).unwrap();
        found.map_or(Tso::ZERO, |found| found.commit_ts)
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(512))]

    #[test]
    fn extreme_numbers_cause_no_panic_hidden_value_or_uncollectable_lock(
        first_kind in 0..4_usize,
        requests in prop::collection::vec(
            (0..KINDS, prop::collection::vec((2..15_u32, prop::sample::select(&EXTREMES[..])), 0..8)),
            1..12,
        ),
    ) {
        let mut store = Store::new();
        for (index, (kind, numbers)) in requests.iter().enumerate() {
            let kind = if index == 0 { first_kind } else { *kind };
            // Both success and rejection are acceptable.
            let _ = store.serve(store.request(kind, numbers));
        }
        if let Some(lock) = store.lock_of_a() {
            prop_assert!(lock.start_ts.max(lock.min_commit_ts) < Tso(TOMORROW), "{lock:?}");
            store.collect_lock(lock.start_ts);
            prop_assert_eq!(store.lock_of_a(), None);
        }
        prop_assert!(store.newest_commit() < Tso(TOMORROW));
    }
}

#[test]
fn future_timestamps_and_endless_ttls_are_refused() {
    let mut store = Store::new();
    // A prewrite with the longest valid `lock_ttl`, and a `min_commit_ts`.
    store.serve(store.request(0, &[(5, MAX_LOCK_TTL_MS), (10, START + 1)])).unwrap();
    let before = store.lock_of_a();
    // The (request kind, protobuf tag) of timestamp fields, and then of lock TTL fields.
    let future = [(0, 4), (0, 9), (1, 10), (3, 4), (3, 6), (3, 11), (4, 4), (5, 3), (7, 4)];
    let future = future.map(|(kind, tag)| (kind, tag, TOMORROW, "in the future"));
    let ttls =
        [(0, 5), (3, 5), (6, 4)].map(|(kind, tag)| (kind, tag, MAX_LOCK_TTL_MS + 1, "400 days"));
    for (kind, tag, number, reason) in future.into_iter().chain(ttls) {
        let result = store.serve(store.request(kind, &[(tag, number)]));
        let is_refused = matches!(&result, Err(RequestFailure::Invalid(it)) if it.contains(reason));
        assert!(is_refused, "kind {kind}, tag {tag}: {result:?}");
    }
    assert_eq!(store.lock_of_a(), before);
}

#[test]
fn a_commit_after_a_jump_of_the_clock_is_accepted() {
    let mut store = Store::new();
    store.serve(store.request(0, &[])).unwrap();
    let commit = |store: &Store| {
        let (_, request) = ClientRequest::parse(store.request(4, &[(4, TOMORROW)])).unwrap();
        let time = PlacementTime::default();
        match request.unwrap().begin(&store.world.directory(), &[], &time, NOW) {
            Ok(FirstStep::Wait(_, PendingOp::Transaction(task))) => *task,
            other => panic!("{other:?}"),
        }
    };
    let unknown = store.finish(commit(&store), None);
    assert!(
        matches!(unknown, Err(RequestFailure::Region(_))),
        "expected a retryable region error, got {unknown:?}"
    );
    store.finish(commit(&store), Some(Tso(TOMORROW))).unwrap();
    assert_eq!(store.newest_commit(), Tso(TOMORROW));
}

#[test]
fn locks_with_endless_ttls_or_future_timestamps_from_earlier_releases_can_be_resolved() {
    let mut store = Store::new();
    for start in [START, u64::MAX - 1] {
        let puts = super::transactions::puts(start, &[("a", "1")]);
        let request = Prewrite { ttl_ms: u64::MAX, mode: CommitMode::TwoPhase, ..puts };
        let view = MvccReader::new(&store.world.engine, Tso::ZERO);
        let PrewriteStep::Ready(locked) = prewrite(&view, request).unwrap() else { panic!() };
        store.world.engine.write(locked.writes).unwrap();
        assert_eq!(store.lock_of_a().unwrap().ttl_ms, MAX_LOCK_TTL_MS);
        store.collect_lock(Tso(start));
        assert_eq!(store.lock_of_a(), None);
    }

    // A secondary lock can be committed at a future timestamp if its primary already was.
    let mut store = Store::new();
    store.finish(*parse(store.request(0, &[])), None).unwrap();
    let RequestCmd::ResolveLock(mut req) = store.request(5, &[(3, TOMORROW)]) else {
        unreachable!()
    };
    req.context.as_mut().unwrap().committed_locks.push(START);
    store.serve(RequestCmd::ResolveLock(req)).unwrap();
    assert_eq!(store.newest_commit(), Tso(TOMORROW));
}
