//! Tests of blind commits and atomic writes, and of the batches that they form on a latch.

use std::collections::VecDeque;

use bytes::Bytes;
use proptest::prelude::*;
use quorate_engine::{Cf, WriteBatch};
use quorate_proto::limits::MAX_VALUE_BYTES;
use quorate_proto::wire::kvrpcpb::atomic_write::{Condition, Update};
use quorate_proto::wire::kvrpcpb::{
    AtomicMismatch, AtomicWrite, BatchRollbackRequest, Fence, Mutation, Op, PrewriteRequest,
    PrewriteResponse,
};
use quorate_proto::wire::tikvpb::batch_commands_request::request::Cmd as RequestCmd;
use quorate_proto::{RegionId, Term, Tso};
use quorate_store::core::execution::result::RequestFailure;
use quorate_store::core::execution::txn_scheduler::{TxnStep, TxnTask};
use quorate_store::core::format::command;
use quorate_store::core::request::ClientRequest;
use quorate_store::core::{ReadError, RegionError};

use super::txn_scheduler::{NOW, Store, parse, prewrite_response};
use super::world::{child, dump, stamp};

/// The first timestamp that placement returns.
pub(super) const FRESH: u64 = 1_000;
const ALWAYS: Condition = Condition::Always(true);

pub(super) fn puts(
    start_version: u64,
    keys: &[&'static str],
    value: impl Into<Bytes>,
) -> PrewriteRequest {
    let value = value.into();
    let put = |key: &&'static str| Mutation {
        key: (*key).into(),
        value: value.clone(),
        ..Mutation::default()
    };
    PrewriteRequest {
        mutations: keys.iter().map(put).collect(),
        primary_lock: "a".into(),
        start_version,
        try_one_pc: true,
        blind: true,
        ..PrewriteRequest::default()
    }
}

/// Returns an atomic write of the key `a`.
pub(super) fn atomic(start: u64, update: Update, condition: Condition) -> PrewriteRequest {
    let atomic = Some(AtomicWrite { update: Some(update), condition: Some(condition) });
    PrewriteRequest { atomic, blind: false, ..puts(start, &[], "") }
}

fn add(start: u64) -> PrewriteRequest {
    atomic(start, Update::Add(1), ALWAYS)
}

/// A store, with a timestamp oracle and counts of the round trips.
pub(super) struct Leader {
    pub(super) store: Store,
    next_ts: u64,
    pub(super) proposals: usize,
    fetches: usize,
}

impl Leader {
    pub(super) fn new() -> Self {
        Self { store: Store::with_timestamp(), next_ts: FRESH, proposals: 0, fetches: 0 }
    }

    pub(super) fn task(&self, request: PrewriteRequest) -> TxnTask {
        let request = PrewriteRequest { context: Some(self.store.context()), ..request };
        *parse(RequestCmd::Prewrite(request.into()))
    }

    fn rollback(&self, start_version: u64) -> TxnTask {
        let (context, keys) = (Some(self.store.context()), vec!["a".into()]);
        *parse(RequestCmd::BatchRollback(
            BatchRollbackRequest { context, start_version, keys }.into(),
        ))
    }

    /// Queues requests behind a holder of the latch of `a`, and then releases that latch.
    fn queue(&mut self, requests: impl IntoIterator<Item = PrewriteRequest>) -> Vec<TxnTask> {
        let mut holder = self.rollback(1);
        let step = self.store.advance(&mut holder, "holder");
        let mut tasks: Vec<_> = requests.into_iter().map(|it| self.task(it)).collect();
        for task in &mut tasks {
            assert!(matches!(self.store.advance(task, "queued"), TxnStep::Wait));
        }
        self.run(&mut holder, step);
        self.store.woken.clear();
        (self.proposals, self.fetches) = (0, 0);
        tasks
    }

    pub(super) fn step(&mut self, task: &mut TxnTask, step: TxnStep) -> TxnStep {
        let store = &mut self.store;
        match step {
            TxnStep::Continue => store.advance(task, "running"),
            TxnStep::FetchTimestamp => {
                let first = Tso(self.next_ts);
                self.next_ts += u64::from(task.timestamp_count());
                self.fetches += 1;
                task.on_timestamp(&store.scheduler, Some(first), 0, &mut store.woken)
            }
            TxnStep::ConfirmLease(_) => {
                task.on_lease_checked(&store.scheduler, (NOW, 0), &mut store.woken)
            }
            step => {
                self.proposals += 1;
                store.replicate(task, step)
            }
        }
    }

    /// Runs a task until it waits or responds.
    pub(super) fn run(&mut self, task: &mut TxnTask, mut step: TxnStep) -> TxnStep {
        while !matches!(step, TxnStep::Wait | TxnStep::Respond(_)) {
            step = self.step(task, step);
        }
        step
    }

    pub(super) fn alone(&mut self, request: PrewriteRequest) -> PrewriteResponse {
        let mut task = self.task(request);
        prewrite_response(self.run(&mut task, TxnStep::Continue))
    }

    pub(super) fn together(
        &mut self,
        requests: impl IntoIterator<Item = PrewriteRequest>,
    ) -> Vec<PrewriteResponse> {
        let mut tasks: VecDeque<_> = self.queue(requests).into_iter().enumerate().collect();
        let mut responses = vec![PrewriteResponse::default(); tasks.len()];
        for _ in 0..10_000 {
            let Some((index, mut task)) = tasks.pop_front() else { return responses };
            match self.run(&mut task, TxnStep::Continue) {
                TxnStep::Wait => tasks.push_back((index, task)),
                end => responses[index] = prewrite_response(end),
            }
        }
        panic!("requests wait forever: {tasks:?}");
    }
}

pub(super) fn commit_timestamps(responses: &[PrewriteResponse]) -> Vec<u64> {
    responses.iter().map(|response| response.one_pc_commit_ts).collect()
}

#[test]
fn queued_commits_share_one_timestamp_request_and_one_entry() {
    for (count, batches) in [(64, 1), (255, 1), (256, 2)] {
        let mut leader = Leader::new();
        let responses = leader.together((0..count).map(|number| add(30 + number)));
        assert_eq!(commit_timestamps(&responses), Vec::from_iter(FRESH..FRESH + count));
        assert!(responses.iter().zip(1..).all(|(response, sum)| response.sum == Some(sum)));
        assert_eq!((leader.proposals, leader.fetches), (batches, batches));
    }
}

#[test]
fn each_commit_is_evaluated_against_its_predecessors() {
    let mut leader = Leader::new();
    leader.alone(puts(29, &["a"], "old"));
    let responses = leader.together([
        add(30),
        atomic(31, Update::Put("7".into()), Condition::CommitTs(FRESH)),
        atomic(32, Update::Put("lost".into()), Condition::CommitTs(FRESH)),
        atomic(33, Update::Add(i64::MAX), ALWAYS),
        atomic(34, Update::Add(-9), Condition::Value("7".into())),
        atomic(35, Update::Delete(true), Condition::Value("-2".into())),
        atomic(36, Update::Add(1), Condition::Value("".into())),
        atomic(37, Update::Add(5), Condition::Absent(true)),
    ]);
    assert_eq!(commit_timestamps(&responses), [0, 1_001, 0, 0, 1_002, 1_003, 0, 1_004]);
    assert!(responses[0].errors[0].abort.contains("not a decimal integer"));
    assert_eq!(responses[2].mismatch, Some(AtomicMismatch { value: "7".into(), commit_ts: 1_001 }));
    assert!(responses[3].errors[0].abort.contains("does not fit"));
    assert_eq!(responses[6].mismatch, Some(AtomicMismatch::default()));
    assert_eq!((responses[7].sum, leader.proposals), (Some(5), 1));
}

#[test]
fn a_fence_fails_after_any_commit_even_if_that_has_left_the_value_alone() {
    let fenced = |start, commit_ts, since| {
        atomic(start, Update::Put("new".into()), Condition::Fence(Fence { commit_ts, since }))
    };
    let mut leader = Leader::new();
    let deletion = atomic(30, Update::Delete(true), ALWAYS);
    let responses = leader.together([deletion, fenced(31, 0, FRESH + 9)]);
    assert_eq!(commit_timestamps(&responses), [FRESH, 0]);
    assert!(leader.alone(fenced(32, 0, FRESH - 1)).mismatch.is_some());
    let written = leader.alone(fenced(33, 0, FRESH)).one_pc_commit_ts;
    assert!(written > FRESH && leader.alone(fenced(34, 0, written)).mismatch.is_some());

    let mutations = vec![Mutation { op: Op::Lock.into(), key: "a".into(), ..Mutation::default() }];
    let lock = PrewriteRequest { mutations, blind: false, ..puts(written + 1, &[], "") };
    leader.next_ts += 10;
    let locked = leader.alone(lock).one_pc_commit_ts;
    assert!(leader.alone(fenced(35, written, locked - 1)).mismatch.is_some());
    assert!(leader.alone(fenced(36, written, locked)).one_pc_commit_ts > locked);
}

#[test]
fn a_retry_gets_its_first_result_and_a_rolled_back_or_collected_commit_is_rejected() {
    let mut leader = Leader::new();
    let first = leader.together([add(30), add(31), add(30)]);
    assert_eq!(first[0], first[2]);
    let mut rollback = leader.rollback(32);
    leader.run(&mut rollback, TxnStep::Continue);
    let region = leader.store.world.region(1);
    let collect = command::txn_writes(stamp(&region, 0), Term(6), &WriteBatch::new(), Tso(30));
    leader.store.world.apply(1, collect.unwrap());
    let second = leader.together([add(30), add(31), add(32), add(29), add(33)]);
    assert_eq!(second[..2], first[..2]);
    assert!(second[2].errors[0].conflict.is_some());
    assert!(second[3].errors[0].abort.contains("too old"));
    assert_eq!(second[4].sum, Some(3));
}

#[test]
fn proposed_timestamps_are_used_only_in_order_and_above_all_reads_and_commits() {
    let fresh = [FRESH, FRESH + 1];
    for (proposed, read_at, expected) in [
        ([50, 60], 49, [50, 60]),
        ([50, 60], 50, fresh),
        ([50, 60], u64::MAX, fresh),
        ([60, 50], 1, fresh),
        ([50, 0], 1, fresh),
        ([39, 60], 1, fresh),
    ] {
        let mut leader = Leader::new();
        let offer = |start, min_commit_ts| PrewriteRequest { min_commit_ts, ..add(start) };
        assert_eq!(leader.alone(offer(29, 40)).one_pc_commit_ts, 40);
        leader.store.get("a", read_at).unwrap();
        let responses = leader.together([offer(30, proposed[0]), offer(31, proposed[1])]);
        assert_eq!(commit_timestamps(&responses), expected, "{proposed:?}, read at {read_at}");
    }
}

#[test]
fn a_false_condition_counts_as_a_read() {
    let mut leader = Leader::new();
    leader.alone(atomic(60, Update::Add(1), Condition::Value("1".into())));
    assert_eq!(
        leader.alone(PrewriteRequest { min_commit_ts: 50, ..add(30) }).one_pc_commit_ts,
        FRESH
    );
}

#[test]
fn reads_and_writes_wait_for_every_key_of_a_batch() {
    let mut leader = Leader::new();
    let mut tasks = leader.queue([add(30), puts(31, &["a", "b"], "1")]);
    let step = leader.step(&mut tasks[0], TxnStep::Continue);
    assert!(matches!(leader.store.get("b", FRESH + 1), Err(ReadError::CommitPending)));
    let step = leader.step(&mut tasks[0], step);
    assert!(matches!(leader.store.get("a", FRESH), Err(ReadError::CommitPending)));
    leader.store.get("a", FRESH - 1).unwrap();
    let mut ordinary = leader.task(PrewriteRequest { blind: false, ..puts(32, &["b"], "2") });
    assert!(matches!(leader.step(&mut ordinary, TxnStep::Continue), TxnStep::Wait));
    leader.step(&mut tasks[0], step);
    leader.store.get("b", FRESH + 1).unwrap();
    let mut response = prewrite_response(leader.run(&mut ordinary, TxnStep::Continue));
    let conflict = response.errors.remove(0).conflict.unwrap();
    assert_eq!((conflict.conflict_ts, conflict.conflict_commit_ts), (31, FRESH + 1));
}

#[test]
fn a_batch_lets_a_request_that_it_would_starve_go_first() {
    let two_phases = PrewriteRequest { blind: false, try_one_pc: false, ..puts(32, &["a"], "1") };
    let mut responses = Leader::new().together([add(30), add(31), two_phases, add(33)]);
    assert_eq!(responses.remove(2), PrewriteResponse::default());
    for response in responses {
        assert_eq!(response.errors[0].locked.as_ref().unwrap().lock_version, 32);
    }
}

#[test]
fn all_commits_of_a_batch_share_its_failure() {
    for fault in ["no timestamp", "low timestamp", "refused", "split", "new term"] {
        let mut leader = Leader::new();
        let mut tasks = leader.queue([add(30), add(31), add(32)]);
        let (first, joined) = tasks.split_first_mut().unwrap();
        let mut step = leader.step(first, TxnStep::Continue);
        if !fault.ends_with("timestamp") {
            step = leader.step(first, step);
        }
        let (mut later, store) = (leader.task(add(33)), &mut leader.store);
        let end = match fault {
            "no timestamp" => first.on_timestamp(&store.scheduler, None, 0, &mut store.woken),
            "low timestamp" => {
                first.on_timestamp(&store.scheduler, Some(Tso(32)), 0, &mut store.woken)
            }
            "refused" => {
                let refused = Err(RegionError::Busy("full").into());
                first.on_proposal_done(&store.scheduler, refused, &mut store.woken)
            }
            "split" => {
                store.world.split(1, vec![child(2, "A")]);
                store.replicate(first, step)
            }
            _ => {
                // The latch table is replaced, but the batch may still be applied.
                let local = store.world.local(1);
                local.view().set_leader(Term(7), local.view().leader());
                assert!(matches!(store.advance(&mut later, "later"), TxnStep::Propose(..)));
                assert!(matches!(store.advance(&mut joined[0], "queued"), TxnStep::Wait));
                let unknown = Err(RequestFailure::Undetermined(RegionId(1)));
                first.on_proposal_done(&store.scheduler, unknown, &mut store.woken)
            }
        };
        assert!(matches!(end, TxnStep::Respond(Err(_))), "{fault}: {end:?}");
        assert_eq!(store.woken, ["queued"; 2], "{fault}");
        for task in joined {
            assert_eq!(format!("{:?}", store.advance(task, "queued")), format!("{end:?}"));
        }
        if fault != "new term" {
            assert_eq!(leader.alone(add(31)).sum, Some(1), "{fault}");
        }
    }
}

#[test]
fn a_batch_that_has_yielded_releases_its_commits_if_the_region_changes() {
    let mut leader = Leader::new();
    let ordinary = PrewriteRequest { blind: false, ..puts(32, &["a"], "1") };
    let mut tasks = leader.queue([add(30), add(31), ordinary]);
    assert!(matches!(leader.step(&mut tasks[0], TxnStep::Continue), TxnStep::Wait));
    leader.store.world.split(1, vec![child(2, "A")]);
    assert_eq!(leader.alone(add(33)).sum, Some(1));
    for task in &mut tasks {
        let end = leader.run(task, TxnStep::Continue);
        assert!(matches!(end, TxnStep::Respond(Err(RequestFailure::Region(_)))), "{end:?}");
    }
}

#[test]
fn a_batch_never_exceeds_the_size_of_a_log_entry() {
    let mut leader = Leader::new();
    let sizes = [400_000, 400_000, MAX_VALUE_BYTES, 400_000, 1];
    let requests =
        sizes.into_iter().zip(30..).map(|(size, start)| puts(start, &["a"], vec![0; size]));
    assert_eq!(commit_timestamps(&leader.together(requests)), Vec::from_iter(FRESH..FRESH + 5));
    assert_eq!(leader.proposals, 3);
}

#[test]
fn malformed_requests_are_refused() {
    let changes: [fn(&mut PrewriteRequest); 7] = [
        |it| it.try_one_pc = false,
        |it| it.for_update_ts = 30,
        |it| it.max_commit_ts = 90,
        |it| it.mutations[0].set_op(Op::Insert),
        |it| it.atomic = add(30).atomic,
        |it| *it = atomic(30, Update::Put(vec![0; MAX_VALUE_BYTES + 1].into()), ALWAYS),
        |it| {
            it.mutations.clear();
            it.atomic = Some(AtomicWrite { update: Some(Update::Add(1)), condition: None });
        },
    ];
    for (number, change) in changes.into_iter().enumerate() {
        let mut request = puts(30, &["a"], "1");
        change(&mut request);
        let parsed = ClientRequest::parse(RequestCmd::Prewrite(request.into()));
        assert!(matches!(parsed, Some((_, Err(RequestFailure::Invalid(_))))), "{number}");
    }
}

fn any_request() -> impl Strategy<Value = PrewriteRequest> {
    // The last value is a number that is too long to be stored in its commit record.
    let value = || {
        prop::sample::select::<Bytes>(vec![
            "".into(),
            "1".into(),
            "2".into(),
            "0".repeat(2_000).into(),
        ])
    };
    let update = prop_oneof![
        value().prop_map(Update::Put),
        Just(Update::Delete(true)),
        prop::sample::select(vec![1, -1, i64::MAX]).prop_map(Update::Add),
    ];
    let condition = prop_oneof![
        3 => Just(ALWAYS),
        1 => Just(Condition::Absent(true)),
        1 => Just(Condition::CommitTs(FRESH)),
        2 => value().prop_map(Condition::Value),
    ];
    prop_oneof![
        3 => (update, condition).prop_map(|(update, condition)| atomic(0, update, condition)),
        1 => (1..=3_usize, value()).prop_map(|(keys, it)| puts(0, &["a", "b", "locked"][..keys], it)),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 200, ..ProptestConfig::default() })]

    /// The batches repeat requests, and include one that is rolled back and some that meet a lock.
    #[test]
    fn batches_equal_commits_one_at_a_time(
        requests in prop::collection::vec(any_request(), 24),
        batches in prop::collection::vec(prop::collection::vec(0..24_usize, 1..12), 1..4),
    ) {
        let [mut batched, mut serial] = [Leader::new(), Leader::new()].map(|mut leader| {
            leader.alone(add(28));
            let lock = puts(29, &["locked"], "");
            leader.alone(PrewriteRequest { blind: false, try_one_pc: false, ..lock });
            let mut rollback = leader.rollback(30);
            leader.run(&mut rollback, TxnStep::Continue);
            leader
        });
        for batch in batches {
            let batch = batch.into_iter().map(|index| {
                PrewriteRequest { start_version: 30 + index as u64, ..requests[index].clone() }
            });
            let expected: Vec<_> = batch.clone().map(|request| serial.alone(request)).collect();
            prop_assert_eq!(batched.together(batch), expected);
            prop_assert!(batched.proposals <= 1);
            for cf in [Cf::Write, Cf::Value, Cf::Lock] {
                let records = |leader: &Leader| dump(&leader.store.world.engine, cf);
                prop_assert_eq!(records(&batched), records(&serial));
            }
        }
    }
}
