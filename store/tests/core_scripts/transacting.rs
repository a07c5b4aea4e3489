//! Tests of the transaction scheduler, step by step, with concurrent events between the steps.

use std::sync::Arc;
use std::time::Duration;

use quorate_consensus::time::Instant;
use quorate_proto::limits::KNOWN_VERSION;
use quorate_proto::{Term, Tso};
use quorate_store::core::serving::{
    ClientRequest, ReadStep, RequestFailure, RequestOutput, SettleStep,
};
use quorate_store::core::transacting::{Transactions, TxnStep, TxnTask};
use quorate_store::core::txn::Wait;
use quorate_store::core::{ApplyAnswer, Effort, ReadError, ReadPath, RegionError};
use quorate_wire::kvrpcpb::{
    CheckTxnStatusRequest, GetRequest, Mutation, Op, PessimisticLockRequest,
    PessimisticLockResponse, PessimisticRollbackRequest, PrewriteRequest, PrewriteResponse,
    TxnContext,
};
use quorate_wire::tikvpb::batch_commands_request::request::Cmd as RequestCmd;
use quorate_wire::tikvpb::batch_commands_response::response::Cmd as ResponseCmd;

use super::world::{World, child, context, region};

pub(super) const NOW: Instant = Instant::from_millis(1_000);

/// A store that leads `r1`, which covers all keys. Records the names of the tasks that were woken.
pub(super) struct Store {
    pub(super) world: World,
    pub(super) reads: ReadPath,
    pub(super) all: Transactions<&'static str>,
    pub(super) called: Vec<&'static str>,
    now: Instant,
}

impl Store {
    pub(super) fn new() -> Self {
        let world = World::new(vec![region(1, "", "")]);
        world.directory().learn_version(KNOWN_VERSION);
        world.lead(1);
        world.local(1).view().grant(Instant::from_millis(1_400), Instant::from_millis(1_300));
        let engine = Arc::new(world.engine.clone());
        let reads = ReadPath::new(world.directory(), engine.clone());
        let all = Transactions::new(world.directory(), engine, Arc::clone(reads.published()));
        Self { world, reads, all, called: Vec::new(), now: NOW }
    }

    pub(super) fn context(&self) -> TxnContext {
        let known = context(&self.world.region(1));
        let (region_id, region_epoch, peer) = (known.region_id, known.region_epoch, known.peer);
        TxnContext { region_id, region_epoch, peer, ..TxnContext::default() }
    }

    fn prewrite(&self, start_version: u64, use_async_commit: bool) -> Box<TxnTask> {
        self.prewrite_key("a", start_version, use_async_commit)
    }

    fn prewrite_key(
        &self,
        key: &'static str,
        start_version: u64,
        use_async_commit: bool,
    ) -> Box<TxnTask> {
        let mutation = Mutation { key: key.into(), value: "1".into(), ..Mutation::default() };
        let ask = PrewriteRequest {
            context: Some(self.context()),
            mutations: vec![mutation],
            primary_lock: key.into(),
            start_version,
            lock_ttl: 3_000,
            use_async_commit,
            ..PrewriteRequest::default()
        };
        parse(RequestCmd::Prewrite(Box::new(ask)))
    }

    /// Returns a task that acquires a pessimistic lock on `a`.
    fn lock(&self, start_version: u64) -> Box<TxnTask> {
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
        transaction.advance(&self.all, (self.now, 0), Effort::Whole, &name, &mut self.called)
    }

    /// Applies the command that `step` proposes.
    pub(super) fn replicate(&mut self, transaction: &mut TxnTask, step: TxnStep) -> TxnStep {
        let TxnStep::Propose(_, command) = step else { panic!("{step:?}") };
        let result = match self.world.apply(1, command).1 {
            ApplyAnswer::Done | ApplyAnswer::Output(_) => Ok(()),
            ApplyAnswer::Refused(error) => Err(error.into()),
            ApplyAnswer::Undetermined => Err(RequestFailure::Undetermined(transaction.region())),
        };
        transaction.ended(&self.all, result, &mut self.called)
    }

    /// Opens the region's latch table, and advances the task.
    pub(super) fn open(&mut self, transaction: &mut TxnTask, name: &'static str) -> TxnStep {
        let step = self.advance(transaction, name);
        let step = self.replicate(transaction, step);
        assert!(matches!(step, TxnStep::Again), "{step:?}");
        self.advance(transaction, name)
    }
}

pub(super) fn parse(asked: RequestCmd) -> Box<TxnTask> {
    match ClientRequest::parse(asked) {
        Some((_, Ok(ClientRequest::Transaction(transaction)))) => transaction,
        other => panic!("{other:?}"),
    }
}

fn answer(step: TxnStep) -> ResponseCmd {
    match step {
        TxnStep::Answer(Ok(RequestOutput::Wire(answer))) => *answer,
        other => panic!("{other:?}"),
    }
}

pub(super) fn prewritten(step: TxnStep) -> PrewriteResponse {
    match answer(step) {
        ResponseCmd::Prewrite(answer) => *answer,
        other => panic!("{other:?}"),
    }
}

fn locked(step: TxnStep) -> PessimisticLockResponse {
    match answer(step) {
        ResponseCmd::PessimisticLock(answer) => *answer,
        other => panic!("{other:?}"),
    }
}

#[test]
fn who_wants_the_same_key_waits_for_what_is_decided() {
    let mut store = Store::new();
    let (mut first, mut second) = (store.prewrite(10, false), store.prewrite(11, false));
    let step = store.open(&mut first, "first");
    assert!(matches!(store.advance(&mut second, "second"), TxnStep::Wait));
    assert!(store.called.is_empty());
    assert!(matches!(store.advance(&mut second, "second"), TxnStep::Wait), "spurious wakeup");
    assert_eq!(prewritten(store.replicate(&mut first, step)), PrewriteResponse::default());
    assert_eq!(store.called, ["second"]);

    // The request writes nothing, so the lease suffices for its response.
    let step = store.advance(&mut second, "second");
    assert!(matches!(step, TxnStep::Confirm(_)), "{step:?}");
    let step = second.confirmed(&store.all, (NOW, 0), &mut store.called);
    assert_eq!(prewritten(step).errors[0].locked.as_ref().unwrap().lock_version, 10);
}

#[test]
fn what_a_leader_of_before_decided_comes_to_nothing() {
    let mut store = Store::new();
    let mut old = store.prewrite(10, false);
    let view = Arc::clone(store.world.local(1).view());
    // Log entries have term 6.
    view.set_leader(Term(5), view.leader());
    let step = store.advance(&mut old, "old");
    let step = store.replicate(&mut old, step);
    let refused =
        matches!(step, TxnStep::Answer(Err(RequestFailure::Region(RegionError::StaleCommand))));
    assert!(refused, "{step:?}");

    view.set_leader(Term(6), view.leader());
    let mut late = store.prewrite(11, false);
    let step = store.open(&mut late, "late");
    store.world.split(1, vec![child(2, "A")]);
    let step = store.replicate(&mut late, step);
    let moved = |error: &RegionError| matches!(error, RegionError::EpochNotMatch { .. });
    assert!(
        matches!(&step, TxnStep::Answer(Err(RequestFailure::Region(error))) if moved(error)),
        "{step:?}"
    );
}

#[test]
fn who_waits_begins_anew_under_another_leadership() {
    let mut store = Store::new();
    let (mut first, mut second) = (store.prewrite(10, false), store.prewrite(11, false));
    store.open(&mut first, "first");
    assert!(matches!(store.advance(&mut second, "second"), TxnStep::Wait));
    // The outcome of the first request is unknown.
    let lost = Err(RequestFailure::Undetermined(first.region()));
    let step = first.ended(&store.all, lost, &mut store.called);
    assert!(matches!(step, TxnStep::Answer(Err(RequestFailure::Undetermined(_)))), "{step:?}");
    assert_eq!(store.called, ["second"]);
    let step = store.open(&mut second, "second");
    assert_eq!(prewritten(store.replicate(&mut second, step)), PrewriteResponse::default());
}

#[test]
fn a_read_waits_for_a_commit_that_gets_its_timestamp() {
    let mut store = Store::new();
    let mut write = store.prewrite(10, true);
    assert!(matches!(store.open(&mut write, "write"), TxnStep::Stamp));
    let look = |store: &Store, version| {
        let context = Some(store.context());
        let ask = RequestCmd::Get(Box::new(GetRequest {
            context,
            key: "a".into(),
            version,
            need_commit_ts: false,
        }));
        let Some((_, Ok(ClientRequest::Read(read)))) = ClientRequest::parse(ask) else { panic!() };
        let ReadStep::Look(pass) = read.next(&store.reads, NOW) else { panic!("there is a lease") };
        read.look(&store.reads, &pass, Effort::Whole)
    };
    assert!(look(&store, 9).is_ok(), "the read precedes the transaction's start");
    assert!(matches!(look(&store, 15), Err(ReadError::Unsettled)));
    let step = write.dated(&store.all, Some(Tso(20)), 0, &mut store.called);
    assert!(look(&store, 15).is_ok(), "it commits later");
    assert!(matches!(look(&store, 25), Err(ReadError::Unsettled)));
    assert_eq!(prewritten(store.replicate(&mut write, step)).min_commit_ts, 20);
    let Ok(RequestOutput::Wire(answer)) = look(&store, 25) else { panic!() };
    let ResponseCmd::Get(answer) = *answer else { panic!() };
    assert_eq!(answer.error.unwrap().locked.unwrap().min_commit_ts, 20);
}

#[test]
fn a_read_that_waits_for_a_commit_is_called_however_that_ends() {
    for end in ["applied", "refused", "without a timestamp", "unknown"] {
        let mut store = Store::new();
        let mut write = store.prewrite(10, true);
        assert!(matches!(store.open(&mut write, "write"), TxnStep::Stamp));
        let ask = GetRequest {
            context: Some(store.context()),
            key: "a".into(),
            version: 25,
            need_commit_ts: false,
        };
        let Some((_, Ok(ClientRequest::Read(read)))) =
            ClientRequest::parse(RequestCmd::Get(ask.into()))
        else {
            panic!()
        };
        let settle = |it: &Store| read.settle(&it.world.directory(), &it.reads, &it.all, "read");
        assert!(matches!(settle(&store), SettleStep::Wait));
        let timestamp = (end != "without a timestamp").then_some(Tso(20));
        let step = write.dated(&store.all, timestamp, 0, &mut store.called);
        let failure = match end {
            "refused" => Some(RegionError::StaleCommand.into()),
            "unknown" => Some(RequestFailure::Undetermined(write.region())),
            _ => None,
        };
        if let Some(failure) = failure {
            write.ended(&store.all, Err(failure), &mut store.called);
        } else if end == "applied" {
            store.replicate(&mut write, step);
        }
        assert_eq!(store.called, ["read"], "{end}");
        match settle(&store) {
            SettleStep::Open(_) => assert_eq!(end, "unknown"),
            step => {
                assert!(matches!(step, SettleStep::Ready) && end != "unknown", "{end}: {step:?}")
            }
        }
    }
}

/// The next leader may commit a transaction that got its timestamp here, after the read's index.
#[test]
fn a_read_at_an_index_does_not_outlive_the_memory_locks_of_its_term() {
    let store = Store::new();
    let ask = GetRequest {
        context: Some(store.context()),
        key: "a".into(),
        version: 25,
        need_commit_ts: false,
    };
    let Some((_, Ok(ClientRequest::Read(mut read)))) =
        ClientRequest::parse(RequestCmd::Get(ask.into()))
    else {
        panic!()
    };
    let without_lease = NOW + Duration::from_secs(86_400);
    assert!(matches!(read.next(&store.reads, without_lease), ReadStep::AskIndex(_)));
    read.indexed();
    let answer = || {
        let ReadStep::Look(pass) = read.next(&store.reads, without_lease) else { panic!() };
        let found = read.look(&store.reads, &pass, Effort::Whole);
        read.looked(&store.reads, &pass, found, without_lease)
    };
    assert!(matches!(answer(), ReadStep::Answer(Ok(_))));
    store.world.local(1).view().set_leader(Term(99), None);
    assert!(matches!(
        answer(),
        ReadStep::Answer(Err(RequestFailure::Region(RegionError::StaleCommand)))
    ));
}

#[test]
fn whoever_waits_for_a_lock_is_called_when_it_goes() {
    let mut store = Store::new();
    let (mut first, mut second, mut third) = (store.lock(10), store.lock(12), store.lock(11));
    let step = store.open(&mut first, "first");
    assert!(locked(store.replicate(&mut first, step)).errors.is_empty());
    for (waiting, name) in [(&mut second, "second"), (&mut third, "third")] {
        let step = store.advance(waiting, name);
        let TxnStep::WaitUntil(at, None) = step else { panic!("{step:?}") };
        assert_eq!(at, NOW + Duration::from_millis(50));
    }
    let mut other = store.prewrite_key("b", 13, false);
    let step = store.advance(&mut other, "other");
    store.replicate(&mut other, step);
    assert!(store.called.is_empty(), "a write to another key wakes no waiter");

    let mut release =
        parse(RequestCmd::PessimisticRollback(Box::new(PessimisticRollbackRequest {
            context: Some(store.context()),
            start_version: 10,
            for_update_ts: 10,
            keys: vec!["a".into()],
        })));
    let step = store.advance(&mut release, "release");
    store.replicate(&mut release, step);
    assert_eq!(store.called, ["second", "third"], "in order of arrival");
    let step = store.advance(&mut second, "second");
    assert!(matches!(store.advance(&mut third, "third"), TxnStep::Wait), "the latch is held");
    assert!(locked(store.replicate(&mut second, step)).errors.is_empty());
}

#[test]
fn a_wait_that_lasts_is_told_and_given_up_where_it_is_in_vain() {
    let mut store = Store::new();
    let (mut first, mut second) = (store.lock(10), store.lock(12));
    let step = store.open(&mut first, "first");
    store.replicate(&mut first, step);
    let mut told = Vec::new();
    let mut waits = Vec::new();
    while store.now < NOW + Duration::from_millis(350) {
        let step = store.advance(&mut second, "second");
        let TxnStep::WaitUntil(at, wait) = step else { panic!("{step:?}") };
        waits.push(at.since(NOW).as_millis());
        told.extend(wait);
        store.now = at;
    }
    assert_eq!(waits, [50, 300, 550]);
    let wait = told.pop().unwrap();
    assert_eq!((wait.waiter, wait.holder, told.len()), (Tso(12), Tso(10), 1));
    let way = vec![Wait { waiter: Tso(10), holder: Tso(12), key: "b".into() }];
    let answer = locked(second.deadlocked(&store.all, wait, way));
    let deadlock = answer.errors[0].deadlock.as_ref().unwrap();
    assert_eq!((deadlock.lock_ts, deadlock.wait_chain.len()), (10, 2), "the whole cycle");

    // Without a deadlock, the wait times out.
    let mut third = store.lock(13);
    store.now = NOW;
    store.advance(&mut third, "third");
    store.now = NOW + Duration::from_millis(1_000);
    store.world.local(1).view().grant(Instant::from_millis(9_000), Instant::from_millis(9_000));
    assert!(matches!(store.advance(&mut third, "third"), TxnStep::Confirm(_)));
    let step = third.confirmed(&store.all, (store.now, 0), &mut store.called);
    assert_eq!(locked(step).errors[0].locked.as_ref().unwrap().lock_version, 10);
}

/// client-rust #209, #528: these clients would otherwise consider such a transaction alive forever.
#[test]
fn a_transaction_that_commits_with_its_locks_is_ended_for_whoever_asks() {
    let mut store = Store::new();
    let mut write = store.prewrite(10, true);
    store.open(&mut write, "write");
    let step = write.dated(&store.all, Some(Tso(20)), 0, &mut store.called);
    store.replicate(&mut write, step);
    let ask = |store: &Store, current_ts| {
        parse(RequestCmd::CheckTxnStatus(Box::new(CheckTxnStatusRequest {
            context: Some(store.context()),
            primary_key: "a".into(),
            lock_ts: 10,
            current_ts,
            ..CheckTxnStatusRequest::default()
        })))
    };
    assert!(matches!(store.advance(&mut ask(&store, u64::MAX), "collector"), TxnStep::End(_)));
    let mut early = ask(&store, 30);
    assert!(matches!(store.advance(&mut early, "early"), TxnStep::Confirm(_)), "not expired");
    early.confirmed(&store.all, (NOW, 0), &mut store.called);
    let mut late = ask(&store, 30);
    let mut advance = |store: &mut Store| {
        late.advance(&store.all, (NOW, 3_001), Effort::Whole, &"late", &mut store.called)
    };
    let step = advance(&mut store);
    assert!(matches!(&step, TxnStep::End(lock) if lock.lock_version == 10), "{step:?}");
    assert!(matches!(advance(&mut store), TxnStep::Confirm(_)), "resolution is tried only once");
}
