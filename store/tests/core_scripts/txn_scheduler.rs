//! Tests of the transaction scheduler, step by step, with concurrent events between the steps.

use std::sync::Arc;
use std::time::Duration;

use quorate_consensus::time::Instant;
use quorate_proto::wire::kvrpcpb::{
    CheckTxnStatusRequest, GetRequest, Mutation, Op, PessimisticLockRequest,
    PessimisticLockResponse, PessimisticRollbackRequest, PrewriteRequest, PrewriteResponse,
    ResolveLockRequest, TxnContext,
};
use quorate_proto::wire::tikvpb::batch_commands_request::request::Cmd as RequestCmd;
use quorate_proto::wire::tikvpb::batch_commands_response::response::Cmd as ResponseCmd;
use quorate_proto::{Term, Tso};
use quorate_store::core::execution::result::{RequestFailure, RequestOutput};
use quorate_store::core::execution::txn_scheduler::{TxnRuntime, TxnStep, TxnTask};
use quorate_store::core::mvcc::WaitFor;
use quorate_store::core::request::{ClientRequest, MemoryLockStep, ReadStep};
use quorate_store::core::{ApplyResponse, ReadError, ReadMode, ReadPath, RegionError};

use super::world::{World, child, context, region};

pub(super) const NOW: Instant = Instant::from_millis(1_000);

/// A store that leads `r1`, which covers all keys. Records the names of the tasks that were woken.
pub(super) struct Store {
    pub(super) world: World,
    pub(super) reads: ReadPath,
    pub(super) scheduler: TxnRuntime<&'static str>,
    pub(super) woken: Vec<&'static str>,
    pub(super) now: Instant,
}

impl Store {
    pub(super) fn new() -> Self {
        let world = World::new(vec![region(1, "", "")]);
        world.lead(1);
        world.local(1).view().grant(Instant::from_millis(1_400), Instant::from_millis(1_300));
        let engine = Arc::new(world.engine.clone());
        let reads = ReadPath::new(world.directory(), engine.clone());
        let scheduler = TxnRuntime::new(world.directory(), engine, Arc::clone(reads.concurrency()));
        Self { world, reads, scheduler, woken: Vec::new(), now: NOW }
    }

    pub(super) fn context(&self) -> TxnContext {
        let raw_context = context(&self.world.region(1));
        let (region_id, region_epoch, peer) =
            (raw_context.region_id, raw_context.region_epoch, raw_context.peer);
        TxnContext { region_id, region_epoch, peer, ..TxnContext::default() }
    }

    fn prewrite(&self, start_version: u64, use_async_commit: bool) -> Box<TxnTask> {
        self.prewrite_key("a", start_version, use_async_commit)
    }

    pub(super) fn prewrite_key(
        &self,
        key: &'static str,
        start_version: u64,
        use_async_commit: bool,
    ) -> Box<TxnTask> {
        let mutation = Mutation { key: key.into(), value: "1".into(), ..Mutation::default() };
        let request = PrewriteRequest {
            context: Some(self.context()),
            mutations: vec![mutation],
            primary_lock: key.into(),
            start_version,
            lock_ttl: 3_000,
            use_async_commit,
            ..PrewriteRequest::default()
        };
        parse(RequestCmd::Prewrite(Box::new(request)))
    }

    /// Returns a task that acquires a pessimistic lock on `a`.
    pub(super) fn lock(&self, start_version: u64) -> Box<TxnTask> {
        let op = Op::PessimisticLock.into();
        parse(RequestCmd::PessimisticLock(Box::new(PessimisticLockRequest {
            context: Some(self.context()),
            mutations: vec![Mutation { op, key: "a".into(), ..Mutation::default() }],
            primary_lock: "a".into(),
            start_version,
            lock_ttl: 3_000,
            for_update_ts: start_version,
            ..PessimisticLockRequest::default()
        })))
    }

    pub(super) fn advance(&mut self, transaction: &mut TxnTask, name: &'static str) -> TxnStep {
        transaction.advance(
            &self.scheduler,
            (self.now, 0),
            ReadMode::Blocking,
            &name,
            &mut self.woken,
        )
    }

    /// Applies the command that `step` proposes.
    pub(super) fn replicate(&mut self, transaction: &mut TxnTask, step: TxnStep) -> TxnStep {
        let TxnStep::Propose(_, command) = step else { panic!("{step:?}") };
        let result = match self.world.apply(1, command).1 {
            ApplyResponse::Done | ApplyResponse::Output(_) => Ok(()),
            ApplyResponse::Refused(error) => Err(error.into()),
            ApplyResponse::Undetermined => Err(RequestFailure::Undetermined(transaction.region())),
        };
        transaction.on_proposal_done(&self.scheduler, result, &mut self.woken)
    }

    /// Applies the no-op Raft command (a barrier) that the scheduler waits for before it grants
    /// latches in a region, and advances the task.
    pub(super) fn open(&mut self, transaction: &mut TxnTask, name: &'static str) -> TxnStep {
        let step = self.advance(transaction, name);
        let step = self.replicate(transaction, step);
        assert!(matches!(step, TxnStep::Continue), "{step:?}");
        self.advance(transaction, name)
    }
}

pub(super) fn parse(request: RequestCmd) -> Box<TxnTask> {
    match ClientRequest::parse(request) {
        Some((_, Ok(ClientRequest::Transaction(transaction)))) => transaction,
        other => panic!("{other:?}"),
    }
}

pub(super) fn result(step: TxnStep) -> ResponseCmd {
    match step {
        TxnStep::Respond(Ok(RequestOutput::Wire(response))) => *response,
        other => panic!("{other:?}"),
    }
}

pub(super) fn prewrite_response(step: TxnStep) -> PrewriteResponse {
    match result(step) {
        ResponseCmd::Prewrite(response) => *response,
        other => panic!("{other:?}"),
    }
}

fn lock_response(step: TxnStep) -> PessimisticLockResponse {
    match result(step) {
        ResponseCmd::PessimisticLock(response) => *response,
        other => panic!("{other:?}"),
    }
}

#[test]
fn request_for_a_latched_key_waits_for_the_holder() {
    let mut store = Store::new();
    let (mut first, mut second) = (store.prewrite(10, false), store.prewrite(11, false));
    let step = store.open(&mut first, "first");
    assert!(matches!(store.advance(&mut second, "second"), TxnStep::Wait));
    assert!(store.woken.is_empty());
    assert!(matches!(store.advance(&mut second, "second"), TxnStep::Wait), "spurious wakeup");
    assert_eq!(prewrite_response(store.replicate(&mut first, step)), PrewriteResponse::default());
    assert_eq!(store.woken, ["second"]);

    // The request writes nothing, so the lease suffices for its response.
    let step = store.advance(&mut second, "second");
    assert!(matches!(step, TxnStep::ConfirmLease(_)), "{step:?}");
    let step = second.on_lease_checked(&store.scheduler, (NOW, 0), &mut store.woken);
    assert_eq!(prewrite_response(step).errors[0].locked.as_ref().unwrap().lock_version, 10);
}

#[test]
fn command_from_an_earlier_term_or_epoch_is_rejected() {
    let mut store = Store::new();
    let mut old = store.prewrite(10, false);
    let view = Arc::clone(store.world.local(1).view());
    // Evaluate the request in term 5. The fixture then applies its entry in term 6.
    view.set_leader(Term(5), view.leader());
    let step = store.advance(&mut old, "old");
    let step = store.replicate(&mut old, step);
    let refused =
        matches!(step, TxnStep::Respond(Err(RequestFailure::Region(RegionError::StaleCommand))));
    assert!(refused, "{step:?}");

    view.set_leader(Term(6), view.leader());
    let mut late = store.prewrite(11, false);
    let step = store.open(&mut late, "late");
    store.world.split(1, vec![child(2, "A")]);
    let step = store.replicate(&mut late, step);
    let is_stale = |error: &RegionError| matches!(error, RegionError::EpochNotMatch { .. });
    assert!(
        matches!(&step, TxnStep::Respond(Err(RequestFailure::Region(error))) if is_stale(error)),
        "{step:?}"
    );
}

#[test]
fn waiter_restarts_after_an_unknown_outcome() {
    let mut store = Store::new();
    let (mut first, mut second) = (store.prewrite(10, false), store.prewrite(11, false));
    store.open(&mut first, "first");
    assert!(matches!(store.advance(&mut second, "second"), TxnStep::Wait));
    // The outcome of the first request is unknown.
    let lost = Err(RequestFailure::Undetermined(first.region()));
    let step = first.on_proposal_done(&store.scheduler, lost, &mut store.woken);
    assert!(matches!(step, TxnStep::Respond(Err(RequestFailure::Undetermined(_)))), "{step:?}");
    assert_eq!(store.woken, ["second"]);
    let step = store.open(&mut second, "second");
    assert_eq!(prewrite_response(store.replicate(&mut second, step)), PrewriteResponse::default());
}

#[test]
fn a_read_waits_for_an_in_flight_commit_that_may_be_below_its_timestamp() {
    let mut store = Store::new();
    let mut write = store.prewrite(10, true);
    assert!(matches!(store.open(&mut write, "write"), TxnStep::FetchTimestamp));
    let read_at = |store: &Store, version| {
        let context = Some(store.context());
        let request = RequestCmd::Get(Box::new(GetRequest {
            context,
            key: "a".into(),
            version,
            need_commit_ts: false,
        }));
        let Some((_, Ok(ClientRequest::Read(read)))) = ClientRequest::parse(request) else {
            panic!()
        };
        let ReadStep::Execute(permit) = read.next(&store.reads, NOW) else {
            panic!("expected a lease read")
        };
        read.execute(&store.reads, &permit, ReadMode::Blocking)
    };
    assert!(read_at(&store, 9).is_ok(), "the read precedes the transaction's start");
    assert!(matches!(read_at(&store, 15), Err(ReadError::CommitPending)));
    let step = write.on_timestamp(&store.scheduler, Some(Tso(20)), 0, &mut store.woken);
    assert!(read_at(&store, 15).is_ok(), "the write commits after the read timestamp");
    assert!(matches!(read_at(&store, 25), Err(ReadError::CommitPending)));
    assert_eq!(prewrite_response(store.replicate(&mut write, step)).min_commit_ts, 20);
    let Ok(RequestOutput::Wire(result)) = read_at(&store, 25) else { panic!() };
    let ResponseCmd::Get(result) = *result else { panic!() };
    assert_eq!(result.error.unwrap().locked.unwrap().min_commit_ts, 20);
}

#[test]
fn read_waiting_for_a_commit_is_woken_on_every_outcome() {
    for outcome in ["applied", "refused", "without a timestamp", "unknown"] {
        let mut store = Store::new();
        let mut write = store.prewrite(10, true);
        assert!(matches!(store.open(&mut write, "write"), TxnStep::FetchTimestamp));
        let request = GetRequest {
            context: Some(store.context()),
            key: "a".into(),
            version: 25,
            need_commit_ts: false,
        };
        let Some((_, Ok(ClientRequest::Read(read)))) =
            ClientRequest::parse(RequestCmd::Get(request.into()))
        else {
            panic!()
        };
        let wait_step = |it: &Store| {
            read.wait_for_memory_lock(&it.world.directory(), &it.reads, &it.scheduler, "read")
        };
        assert!(matches!(wait_step(&store), MemoryLockStep::Wait));
        let timestamp = (outcome != "without a timestamp").then_some(Tso(20));
        let step = write.on_timestamp(&store.scheduler, timestamp, 0, &mut store.woken);
        let failure = match outcome {
            "refused" => Some(RegionError::StaleCommand.into()),
            "unknown" => Some(RequestFailure::Undetermined(write.region())),
            _ => None,
        };
        if let Some(failure) = failure {
            write.on_proposal_done(&store.scheduler, Err(failure), &mut store.woken);
        } else if outcome == "applied" {
            store.replicate(&mut write, step);
        }
        assert_eq!(store.woken, ["read"], "{outcome}");
        match wait_step(&store) {
            MemoryLockStep::RunBarrier(_) => assert_eq!(outcome, "unknown"),
            step => {
                assert!(
                    matches!(step, MemoryLockStep::Ready) && outcome != "unknown",
                    "{outcome}: {step:?}"
                )
            }
        }
    }
}

/// A transaction that got its commit timestamp from this leader may be committed by the next
/// leader, at a log index above the read's ReadIndex. The read would then miss a commit below its
/// timestamp.
#[test]
fn a_transactional_read_index_read_is_rejected_after_a_term_change() {
    let store = Store::new();
    let request = GetRequest {
        context: Some(store.context()),
        key: "a".into(),
        version: 25,
        need_commit_ts: false,
    };
    let Some((_, Ok(ClientRequest::Read(mut read)))) =
        ClientRequest::parse(RequestCmd::Get(request.into()))
    else {
        panic!()
    };
    let without_lease = NOW + Duration::from_secs(86_400);
    assert!(matches!(read.next(&store.reads, without_lease), ReadStep::ReadIndex(_)));
    read.read_index_applied();
    let result = || {
        let ReadStep::Execute(permit) = read.next(&store.reads, without_lease) else { panic!() };
        let found = read.execute(&store.reads, &permit, ReadMode::Blocking);
        read.on_executed(&store.reads, &permit, found, without_lease)
    };
    assert!(matches!(result(), ReadStep::Respond(Ok(_))));
    store.world.local(1).view().set_leader(Term(99), None);
    assert!(matches!(
        result(),
        ReadStep::Respond(Err(RequestFailure::Region(RegionError::StaleCommand)))
    ));
}

#[test]
fn lock_waiters_are_woken_on_release() {
    let mut store = Store::new();
    let (mut first, mut second, mut third) = (store.lock(10), store.lock(12), store.lock(11));
    let step = store.open(&mut first, "first");
    assert!(lock_response(store.replicate(&mut first, step)).errors.is_empty());
    for (waiting, name) in [(&mut second, "second"), (&mut third, "third")] {
        let step = store.advance(waiting, name);
        let TxnStep::WaitUntil(at, None) = step else { panic!("{step:?}") };
        assert_eq!(at, NOW + Duration::from_millis(50));
    }
    let mut other = store.prewrite_key("b", 13, false);
    let step = store.advance(&mut other, "other");
    store.replicate(&mut other, step);
    assert!(store.woken.is_empty(), "a write to another key wakes no waiter");

    let mut release =
        parse(RequestCmd::PessimisticRollback(Box::new(PessimisticRollbackRequest {
            context: Some(store.context()),
            start_version: 10,
            for_update_ts: 10,
            keys: vec!["a".into()],
        })));
    let step = store.advance(&mut release, "release");
    store.replicate(&mut release, step);
    assert_eq!(store.woken, ["second", "third"], "waiters must be woken in arrival order");
    let step = store.advance(&mut second, "second");
    assert!(matches!(store.advance(&mut third, "third"), TxnStep::Wait), "the latch is held");
    assert!(lock_response(store.replicate(&mut second, step)).errors.is_empty());
}

#[test]
fn long_lock_wait_is_reported_and_ends_on_deadlock_or_timeout() {
    let mut store = Store::new();
    let (mut first, mut second) = (store.lock(10), store.lock(12));
    let step = store.open(&mut first, "first");
    store.replicate(&mut first, step);
    let mut reported = Vec::new();
    let mut waits = Vec::new();
    while store.now < NOW + Duration::from_millis(350) {
        let step = store.advance(&mut second, "second");
        let TxnStep::WaitUntil(at, wait) = step else { panic!("{step:?}") };
        waits.push(at.since(NOW).as_millis());
        reported.extend(wait);
        store.now = at;
    }
    assert_eq!(waits, [50, 300, 550]);
    let wait = reported.pop().unwrap();
    assert_eq!((wait.waiter, wait.holder, reported.len()), (Tso(12), Tso(10), 1));
    let chain = vec![WaitFor { waiter: Tso(10), holder: Tso(12), key: "b".into() }];
    let result = lock_response(second.fail_with_deadlock(&store.scheduler, wait, chain));
    let deadlock = result.errors[0].deadlock.as_ref().unwrap();
    assert_eq!(
        (deadlock.lock_ts, deadlock.wait_chain.len()),
        (10, 2),
        "the error lists the whole wait-for cycle"
    );

    // Without a deadlock, the wait times out.
    let mut third = store.lock(13);
    store.now = NOW;
    store.advance(&mut third, "third");
    store.now = NOW + Duration::from_millis(1_000);
    store.world.local(1).view().grant(Instant::from_millis(9_000), Instant::from_millis(9_000));
    assert!(matches!(store.advance(&mut third, "third"), TxnStep::ConfirmLease(_)));
    let step = third.on_lease_checked(&store.scheduler, (store.now, 0), &mut store.woken);
    assert_eq!(lock_response(step).errors[0].locked.as_ref().unwrap().lock_version, 10);
}

/// client-rust #209, #528: unless the store resolves an expired async commit transaction, TiKV's
/// Rust client considers it alive forever.
#[test]
fn status_check_resolves_an_expired_async_commit_transaction() {
    let mut store = Store::new();
    let mut write = store.prewrite(10, true);
    store.open(&mut write, "write");
    let step = write.on_timestamp(&store.scheduler, Some(Tso(20)), 0, &mut store.woken);
    store.replicate(&mut write, step);
    let request = |store: &Store, current_ts| {
        parse(RequestCmd::CheckTxnStatus(Box::new(CheckTxnStatusRequest {
            context: Some(store.context()),
            primary_key: "a".into(),
            lock_ts: 10,
            current_ts,
            ..CheckTxnStatusRequest::default()
        })))
    };
    assert!(matches!(
        store.advance(&mut request(&store, u64::MAX), "collector"),
        TxnStep::ResolveTxn(_)
    ));
    let mut early = request(&store, 30);
    assert!(matches!(store.advance(&mut early, "early"), TxnStep::ConfirmLease(_)), "not expired");
    early.on_lease_checked(&store.scheduler, (NOW, 0), &mut store.woken);
    let mut late = request(&store, 30);
    let mut advance = |store: &mut Store| {
        late.advance(&store.scheduler, (NOW, 3_001), ReadMode::Blocking, &"late", &mut store.woken)
    };
    let step = advance(&mut store);
    assert!(matches!(&step, TxnStep::ResolveTxn(locks) if locks[0].lock_version == 10), "{step:?}");
    assert!(
        matches!(advance(&mut store), TxnStep::ConfirmLease(_)),
        "the status check must not try to resolve the transaction again"
    );
}

#[test]
fn status_check_leaves_an_old_transaction_with_a_late_primary_alone() {
    let mut store = Store::new();
    let mut check = parse(RequestCmd::CheckTxnStatus(Box::new(CheckTxnStatusRequest {
        context: Some(store.context()),
        primary_key: "a".into(),
        lock_ts: 10,
        current_ts: Tso::of_ms(60_000).0,
        ..CheckTxnStatusRequest::default()
    })));
    assert!(matches!(store.open(&mut check, "check"), TxnStep::ConfirmLease(_)));
    let step = check.on_lease_checked(&store.scheduler, (NOW, 0), &mut store.woken);
    let ResponseCmd::CheckTxnStatus(status) = result(step) else { panic!() };
    assert!(status.error.unwrap().txn_not_found.is_some());
}

#[test]
fn region_wide_rollback_keeps_a_pessimistic_prewrite_whose_primary_is_unreachable() {
    let mut store = Store::new();
    let mut write = parse(RequestCmd::Prewrite(Box::new(PrewriteRequest {
        context: Some(store.context()),
        mutations: vec![Mutation { key: "b".into(), ..Mutation::default() }],
        primary_lock: "p".into(),
        start_version: 10,
        for_update_ts: 10,
        ..PrewriteRequest::default()
    })));
    let step = store.open(&mut write, "write");
    store.replicate(&mut write, step);
    let context = Some(store.context());
    let request = ResolveLockRequest { context, start_version: 10, ..Default::default() };
    let mut resolve = parse(RequestCmd::ResolveLock(request.into()));
    let step = store.advance(&mut resolve, "resolve");
    assert!(matches!(&step, TxnStep::ResolveTxn(locks) if locks[0].key == "b"), "{step:?}");
    let step = store.advance(&mut resolve, "resolve");
    assert!(matches!(step, TxnStep::ConfirmLease(_)), "nothing may be written: {step:?}");
}
