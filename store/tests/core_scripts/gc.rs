//! Tests of MVCC garbage collection: regions resolve old locks, report that, and remove old
//! versions.

use std::sync::Arc;

use quorate_consensus::time::Instant;
use quorate_engine::{Cf, WriteBatch};
use quorate_proto::wire::kvrpcpb::LockInfo;
use quorate_proto::wire::placement::{SafePoints, StoreOrders};
use quorate_proto::{RegionId, Term, Tso};
use quorate_store::core::background::agent::{AgentEffect, AgentEvent};
use quorate_store::core::execution::result::RequestResult;
use quorate_store::core::execution::txn_scheduler::{LOCK_BATCH, TxnRuntime, TxnStep, TxnTask};
use quorate_store::core::format::command::txn_writes;
use quorate_store::core::mvcc::{
    CommitMode, ConcurrencyManager, Mutation, MvccReader, Prewrite, PrewriteStep, batch_rollback,
    commit, prewrite,
};
use quorate_store::core::{ApplyResponse, ReadMode};

use super::agent::{Script, reports};
use super::transactions::puts;
use super::world::{dump, stamp};

/// A store that executes its maintenance tasks immediately.
struct Store {
    script: Script,
    runtime: TxnRuntime<()>,
    /// Number of log entries that the tasks have proposed.
    entries: usize,
    tasks: usize,
    /// Old locks whose transactions the store's background `Agent` has asked to resolve.
    old_locks: Vec<LockInfo>,
}

impl Store {
    fn new() -> Self {
        let script = Script::connected();
        for id in [1, 2] {
            let end = Instant::from_millis(3_600_000);
            script.world.local(id).view().grant(end, end);
        }
        let engine = Arc::new(script.world.engine.clone());
        let runtime =
            TxnRuntime::new(script.world.directory(), engine, Arc::<ConcurrencyManager>::default());
        Self { script, runtime, entries: 0, tasks: 0, old_locks: Vec::new() }
    }

    /// Delivers placement's safe points and executes the resulting tasks.
    fn deliver_safe_points(&mut self, txn: u64, gc: u64) {
        let orders = StoreOrders { safe_points: Some(SafePoints { txn, gc }), ..<_>::default() };
        let mut effects = self.script.step(AgentEvent::Orders(orders));
        effects.extend(self.script.advance_ms(1_000));
        self.run_effects(effects);
    }

    fn run_effects(&mut self, mut effects: Vec<AgentEffect>) {
        while let Some(effect) = effects.pop() {
            match effect {
                AgentEffect::Maintenance(call, task) => {
                    self.tasks += 1;
                    let result = self.run_task(*task);
                    effects.extend(self.script.step(AgentEvent::Maintenance(call, result)));
                }
                AgentEffect::ResolveLocks(_, locks) => self.old_locks.extend(locks),
                _ => {}
            }
        }
    }

    fn run_task(&mut self, mut task: TxnTask) -> RequestResult {
        let (now, mut to_wake) = (self.script.now, Vec::new());
        let mut step = TxnStep::Continue;
        loop {
            step = match step {
                TxnStep::Continue => {
                    task.advance(&self.runtime, (now, 0), ReadMode::Blocking, &(), &mut to_wake)
                }
                TxnStep::ConfirmLease(_) => {
                    task.on_lease_checked(&self.runtime, (now, 0), &mut to_wake)
                }
                TxnStep::Propose(region, command) => {
                    self.entries += 1;
                    assert_eq!(self.script.world.apply(region.0, command).1, ApplyResponse::Done);
                    task.on_proposal_done(&self.runtime, Ok(()), &mut to_wake)
                }
                TxnStep::Respond(result) => return result,
                other => panic!("{other:?}"),
            }
        }
    }

    /// Returns the safe point below which a region reports that all locks are resolved.
    fn reported_safe_point(&mut self, region: u64) -> u64 {
        let effects = self.script.advance_ms(1_000);
        let all_reports = reports(&effects).into_iter().flat_map(|report| &report.regions);
        let mut region_reports =
            all_reports.filter(|it| it.region.as_ref().is_some_and(|it| it.id == region));
        let reported_safe_point =
            region_reports.next().map_or(0, |report| report.resolved_safe_point);
        self.run_effects(effects);
        reported_safe_point
    }

    /// Prewrites a key in the first region, and commits it if `commit_ts` is given.
    fn write(&mut self, key: &'static str, start_ts: u64, commit_ts: Option<u64>) {
        let request =
            Prewrite { ttl_ms: 1, mode: CommitMode::TwoPhase, ..puts(start_ts, &[(key, "v")]) };
        let engine = self.script.world.engine.clone();
        let view = MvccReader::new(&engine, Tso::ZERO);
        let PrewriteStep::Ready(prewrite_effect) = prewrite(&view, request).unwrap() else {
            panic!()
        };
        self.apply(&prewrite_effect.writes);
        if let Some(commit_ts) = commit_ts {
            let keys = [key.into()];
            let commit_effect = commit(&view, Tso(start_ts), &keys, Tso(commit_ts)).unwrap();
            self.apply(&commit_effect.writes);
        }
    }

    fn apply(&mut self, writes: &WriteBatch) {
        let stamp = stamp(&self.script.world.region(1), 0);
        let command = txn_writes(stamp, Term(0), writes, Tso::ZERO).unwrap();
        assert_eq!(self.script.world.apply(1, command).1, ApplyResponse::Done);
    }

    fn versions(&self) -> usize {
        dump(&self.script.world.engine, Cf::Write).len()
    }
}

#[test]
fn old_versions_are_collected_once_every_region_has_resolved_its_locks() {
    let mut store = Store::new();
    for time in [10, 20, 30] {
        store.write("a", time, Some(time + 5));
    }
    store.write("b", 12, None);
    store.deliver_safe_points(28, 0);
    assert_eq!(
        store.old_locks.pop().map(|lock| lock.lock_version),
        Some(12),
        "the old lock was not found"
    );
    assert_eq!(
        (store.reported_safe_point(1), store.versions()),
        (0, 3),
        "an old lock must hold back the reported safe point"
    );
    assert_eq!(
        store.script.world.local(1).safe_point(),
        Tso(28),
        "the region's own safe point must advance despite the lock"
    );

    // Roll the old transaction back.
    store.old_locks.clear();
    let engine = store.script.world.engine.clone();
    let view = MvccReader::new(&engine, Tso::ZERO);
    let rollback = batch_rollback(&view, Tso(12), &["b".into()]);
    store.apply(&rollback.unwrap().writes);
    store.deliver_safe_points(28, 0);
    assert_eq!((store.old_locks.len(), store.reported_safe_point(1), store.versions()), (0, 28, 3));
    store.deliver_safe_points(28, 28);
    assert_eq!(store.versions(), 2, "the versions at 25 and 35 must remain");
    let rollbacks = dump(&store.script.world.engine, Cf::Rollback).len();
    assert_eq!(rollbacks, 0);
}

#[test]
fn apparently_empty_region_advances_its_safe_point_through_the_log() {
    // The region may only look empty: its leader may not have applied everything, or may have been
    // deposed.
    let mut store = Store::new();
    store.deliver_safe_points(28, 28);
    assert_eq!(
        (store.script.world.local(1).safe_point(), store.reported_safe_point(1)),
        (Tso(28), 28)
    );
    let entries = store.entries;
    store.deliver_safe_points(28, 28);
    assert_eq!(store.entries, entries, "a repeated safe point must propose no entry");
}

#[test]
fn unchanged_data_is_not_scanned_again() {
    let mut store = Store::new();
    let at = |seconds: u64| Tso::of_ms(4_000_000_000_000 + 1_000 * seconds).0;
    store.write("a", 10, Some(15));
    store.deliver_safe_points(at(1), at(1));
    assert_eq!(std::mem::take(&mut store.tasks), 4, "expected a lock scan and GC per region");
    store.deliver_safe_points(at(2), at(2));
    assert_eq!(store.tasks, 2, "expected only a lock scan per region");
}

#[test]
fn the_next_lock_scan_starts_at_once_after_a_full_batch_unless_no_lock_was_resolved() {
    let mut store = Store::new();
    let mut request = Prewrite { mode: CommitMode::TwoPhase, ..puts(12, &[("a", "v")]) };
    let put = request.mutations[0].clone();
    let numbered = |number| Mutation { key: format!("a{number:05}").into(), ..put.clone() };
    request.mutations = (0..2 * LOCK_BATCH + 1).map(numbered).collect();
    let engine = store.script.world.engine.clone();
    let view = MvccReader::new(&engine, Tso::ZERO);
    let PrewriteStep::Ready(prewrite_effect) = prewrite(&view, request).unwrap() else { panic!() };
    store.apply(&prewrite_effect.writes);
    // Reports the end of a batch without letting time pass; returns the size of the next.
    let finish = |store: &mut Store, succeeds: bool| {
        let keys: Vec<_> = store.old_locks.drain(..).map(|lock| lock.key).collect();
        if succeeds {
            store.apply(&batch_rollback(&view, Tso(12), &keys).unwrap().writes);
        }
        let effects = store.script.step(AgentEvent::LocksResolved(RegionId(1)));
        store.run_effects(effects);
        store.old_locks.len()
    };

    store.deliver_safe_points(28, 0);
    store.deliver_safe_points(28, 0);
    assert_eq!(store.old_locks.len(), LOCK_BATCH, "a batch in flight must not start twice");
    assert_eq!(finish(&mut store, false), LOCK_BATCH);
    assert_eq!(finish(&mut store, false), 0, "without progress, the next scan is delayed");
    store.deliver_safe_points(28, 0);
    assert_eq!(finish(&mut store, true), 0);
    store.deliver_safe_points(28, 0);
    assert_eq!(finish(&mut store, true), 1);
}
