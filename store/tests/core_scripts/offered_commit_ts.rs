//! Tests of when a commit uses the timestamp that its client offers in `min_commit_ts`, and when it
//! fetches a fresh one.

use quorate_proto::wire::kvrpcpb::{
    BatchGetRequest, GetRequest, Mutation, Op, PessimisticLockRequest, PrewriteRequest,
    ScanRequest, ScanResponse, TxnContext,
};
use quorate_proto::wire::tikvpb::batch_commands_request::request::Cmd as RequestCmd;
use quorate_proto::{Term, Tso};
use quorate_store::core::execution::txn_scheduler::TxnStep;
use quorate_store::core::request::{ClientRequest, ReadStep};
use quorate_store::core::{ReadError, ReadMode};

use super::txn_scheduler::{NOW, Store, parse, prewrite_response};
use super::world::child;

/// The timestamp that placement returns.
pub(super) const FRESH: u64 = 900;

impl Store {
    /// Returns a store that has fetched the timestamp 20 in its current term.
    pub(super) fn with_timestamp() -> Self {
        let mut store = Self::new();
        let mut first = parse(RequestCmd::Prewrite(store.offer("first", 15).into()));
        assert!(
            matches!(store.open(&mut first, "first"), TxnStep::FetchTimestamp),
            "a new leader does not know of earlier reads, so it fetches a timestamp"
        );
        let step = first.on_timestamp(&store.scheduler, Some(Tso(20)), 0, &mut store.woken);
        assert_eq!(prewrite_response(store.replicate(&mut first, step)).one_pc_commit_ts, 20);
        store
    }

    /// Returns a 1PC prewrite of `key` that offers `min_commit_ts` as its commit timestamp.
    pub(super) fn offer(&self, key: &'static str, min_commit_ts: u64) -> PrewriteRequest {
        PrewriteRequest {
            context: Some(self.context()),
            mutations: vec![Mutation { key: key.into(), value: "1".into(), ..Mutation::default() }],
            primary_lock: key.into(),
            start_version: 10,
            try_one_pc: true,
            min_commit_ts,
            ..PrewriteRequest::default()
        }
    }

    /// Runs a request to completion.
    pub(super) fn run_to_completion(&mut self, request: RequestCmd) -> TxnStep {
        self.run_observed(request, |_| {})
    }

    fn run_observed(&mut self, request: RequestCmd, mut observe: impl FnMut(&TxnStep)) -> TxnStep {
        let (mut task, mut step) = (parse(request), TxnStep::Continue);
        loop {
            observe(&step);
            step = match step {
                TxnStep::Continue => self.advance(&mut task, "task"),
                TxnStep::FetchTimestamp => {
                    task.on_timestamp(&self.scheduler, Some(Tso(FRESH)), 0, &mut self.woken)
                }
                TxnStep::ConfirmLease(_) => {
                    task.on_lease_checked(&self.scheduler, (NOW, 0), &mut self.woken)
                }
                TxnStep::Propose(..) => self.replicate(&mut task, step),
                end => return end,
            };
        }
    }

    pub(super) fn commit(&mut self, request: PrewriteRequest) -> u64 {
        prewrite_response(self.run_to_completion(RequestCmd::Prewrite(request.into())))
            .one_pc_commit_ts
    }

    fn read(&self, request: RequestCmd) -> Result<(), ReadError> {
        let Some((_, Ok(ClientRequest::Read(read)))) = ClientRequest::parse(request) else {
            panic!()
        };
        let ReadStep::Execute(permit) = read.next(&self.reads, NOW) else {
            panic!("expected a lease read")
        };
        read.execute(&self.reads, &permit, ReadMode::Blocking).map(drop)
    }

    pub(super) fn get(&self, key: &'static str, version: u64) -> Result<(), ReadError> {
        let request = GetRequest {
            context: Some(self.context()),
            key: key.into(),
            version,
            need_commit_ts: false,
        };
        self.read(RequestCmd::Get(request.into()))
    }
}

#[test]
fn offered_timestamp_is_used_unless_the_key_was_read_at_or_above_it() {
    type Read = fn(&mut Store, u64);
    let reads: [Read; 5] = [
        |store, at| store.get("a", at).unwrap(),
        |store, version| {
            let (context, keys) = (Some(store.context()), vec!["b".into(), "a".into()]);
            store
                .read(RequestCmd::BatchGet(
                    BatchGetRequest { context, keys, version, need_commit_ts: false }.into(),
                ))
                .unwrap();
        },
        |store, version| {
            let context = Some(store.context());
            let request = ScanRequest { context, version, limit: 9, ..ScanRequest::default() };
            store.read(RequestCmd::Scan(request.into())).unwrap();
        },
        // These two only check that the key does not exist, and write nothing to it.
        |store, start_version| {
            let mut request = store.offer("b", 0);
            let op = Op::CheckNotExists.into();
            request.mutations.push(Mutation { op, key: "a".into(), ..Mutation::default() });
            store.commit(PrewriteRequest { start_version, ..request });
        },
        |store, for_update_ts| {
            let op = Op::PessimisticLock.into();
            store.run_to_completion(RequestCmd::PessimisticLock(Box::new(
                PessimisticLockRequest {
                    context: Some(store.context()),
                    mutations: vec![Mutation { op, key: "a".into(), ..Mutation::default() }],
                    primary_lock: "a".into(),
                    start_version: 12,
                    for_update_ts,
                    return_values: true,
                    lock_only_if_exists: true,
                    ..PessimisticLockRequest::default()
                },
            )));
        },
    ];
    for (number, read) in reads.into_iter().enumerate() {
        for (read_at, committed_at) in [(49, 50), (50, FRESH), (51, FRESH)] {
            let mut store = Store::with_timestamp();
            read(&mut store, read_at);
            assert_eq!(store.commit(store.offer("a", 50)), committed_at, "{number} at {read_at}");
        }
    }
}

#[test]
fn an_offer_that_is_also_the_maximum_is_used_or_falls_back_to_2pc() {
    for (read_at, committed_at) in [(49, 50), (50, 0)] {
        let mut store = Store::with_timestamp();
        store.get("a", read_at).unwrap();
        let request = PrewriteRequest { max_commit_ts: 50, ..store.offer("a", 50) };
        assert_eq!(store.commit(request), committed_at);
    }
}

#[test]
fn reads_of_other_keys_do_not_matter_and_later_reads_wait() {
    let mut store = Store::with_timestamp();
    store.get("b", 60).unwrap();
    let mut write = parse(RequestCmd::Prewrite(store.offer("a", 50).into()));
    let step = store.advance(&mut write, "write");
    store.get("a", 49).unwrap();
    assert!(matches!(store.get("a", 50), Err(ReadError::CommitPending)));
    assert_eq!(prewrite_response(store.replicate(&mut write, step)).one_pc_commit_ts, 50);
}

/// Guards against TiKV bug #8468: a leader does not know about reads under an earlier leader or
/// other region boundaries.
#[test]
fn an_offer_must_be_above_a_timestamp_that_was_fetched_under_this_leadership() {
    let mut store = Store::with_timestamp();
    assert_eq!(store.commit(store.offer("a", 20)), FRESH);
    assert_eq!(store.commit(store.offer("b", 21)), 21);
    store.world.split(1, vec![child(2, "A")]);
    assert_eq!(store.commit(store.offer("c", 50)), FRESH);
    assert_eq!(store.commit(store.offer("d", 51)), FRESH);
    assert_eq!(store.commit(store.offer("e", FRESH + 1)), FRESH + 1);
}

/// Suppose commit A is acknowledged, and then a read at the maximum timestamp misses commit B. The
/// read follows A and precedes B, so B needs the higher commit timestamp. But B's client may have
/// fetched its offered timestamp before A committed.
#[test]
fn max_ts_read_invalidates_offers_until_a_new_timestamp_is_fetched() {
    let mut store = Store::with_timestamp();
    store.get("a", u64::MAX).unwrap();
    let mut early = parse(RequestCmd::Prewrite(store.offer("b", 50).into()));
    assert!(matches!(store.advance(&mut early, "early"), TxnStep::FetchTimestamp));
    store.get("a", u64::MAX).unwrap();
    let step = early.on_timestamp(&store.scheduler, Some(Tso(60)), 0, &mut store.woken);
    store.replicate(&mut early, step);
    assert_eq!(
        store.commit(store.offer("a", 70)),
        FRESH,
        "timestamp 60 was requested before the second read, so a new one must be fetched"
    );
    assert_eq!(store.commit(store.offer("c", FRESH + 1)), FRESH + 1);
}

#[test]
fn min_commit_ts_as_tikv_clients_set_it_is_not_an_offered_timestamp() {
    let changes: [fn(&mut PrewriteRequest); 3] = [
        |request| request.start_version = 49,
        |request| request.max_commit_ts = FRESH,
        |request| request.for_update_ts = 30,
    ];
    for (number, change) in changes.into_iter().enumerate() {
        let mut store = Store::with_timestamp();
        let mut request = store.offer("a", 50);
        change(&mut request);
        assert_eq!(store.commit(request), FRESH, "{number}");
    }
}

#[test]
fn a_commit_in_one_phase_takes_one_entry_and_at_most_one_timestamp() {
    for (offered, expected_fetches) in [(0, 1), (50, 0)] {
        let (mut store, mut entries, mut fetches) = (Store::with_timestamp(), 0, 0);
        let end =
            store.run_observed(RequestCmd::Prewrite(store.offer("a", offered).into()), |step| {
                entries += u8::from(matches!(step, TxnStep::Propose(..)));
                fetches += u8::from(matches!(step, TxnStep::FetchTimestamp));
            });
        assert_ne!(prewrite_response(end).one_pc_commit_ts, 0);
        assert_eq!((entries, fetches), (1, expected_fetches), "with {offered} offered");
    }
}

/// Returns the read barrier that a follower sends to the leader before a follower read: a scan
/// request that records the read timestamp there and waits for commits in flight.
fn barrier(request: impl FnOnce(Option<TxnContext>) -> RequestCmd) -> RequestCmd {
    let follower = Store::new();
    let leader = super::world::peer(1, 2);
    follower.world.local(1).view().set_leader(Term(6), Some(leader.id));
    let context = Some(TxnContext { replica_read: true, ..follower.context() });
    let Some((_, Ok(ClientRequest::Read(mut read)))) = ClientRequest::parse(request(context))
    else {
        panic!()
    };
    let no_lease = NOW + std::time::Duration::from_secs(60);
    let ReadStep::SendBarrier(to, mut barrier) = read.next(&follower.reads, no_lease) else {
        panic!("expected a read barrier to the leader")
    };
    assert_eq!(to, leader.store);

    let not_leader = ScanResponse { region_error: Some(Box::default()), ..Default::default() };
    assert!(
        read.on_barrier_response(None).is_err()
            && read.on_barrier_response(Some(&not_leader)).is_err()
    );
    read.on_barrier_response(Some(&ScanResponse::default())).unwrap();
    assert!(matches!(read.next(&follower.reads, no_lease), ReadStep::ReadIndex(_)));
    read.read_index_applied();
    assert!(matches!(read.next(&follower.reads, no_lease), ReadStep::Execute(_)));

    // Readdress the request to store 1, because every test store has id 1, including the leader.
    barrier.context.as_mut().unwrap().peer = follower.context().peer;
    RequestCmd::Scan(barrier)
}

#[test]
fn a_followers_read_barrier_raises_later_commit_timestamps_and_waits_for_commits_in_flight() {
    type Read = fn(Option<TxnContext>) -> RequestCmd;
    let reads: [Read; 3] = [
        |context| {
            let key = "a".into();
            RequestCmd::Get(GetRequest { context, key, version: 500, ..Default::default() }.into())
        },
        |context| {
            let keys = vec!["a".into(), "0".into()];
            let request = BatchGetRequest { context, keys, version: 500, ..Default::default() };
            RequestCmd::BatchGet(request.into())
        },
        |context| {
            let request = ScanRequest { context, version: 500, limit: 9, ..Default::default() };
            RequestCmd::Scan(ScanRequest { start_key: "b".into(), reverse: true, ..request }.into())
        },
    ];
    for read in reads {
        let mut leader = Store::with_timestamp();
        leader.read(barrier(read)).unwrap();
        assert_eq!(leader.commit(leader.offer("a", 400)), FRESH);

        let mut leader = Store::with_timestamp();
        let mut commit = parse(RequestCmd::Prewrite(leader.offer("a", 400).into()));
        let proposal = leader.advance(&mut commit, "commit");
        assert!(matches!(leader.read(barrier(read)), Err(ReadError::CommitPending)));
        leader.replicate(&mut commit, proposal);
        leader.read(barrier(read)).unwrap();
    }
}
