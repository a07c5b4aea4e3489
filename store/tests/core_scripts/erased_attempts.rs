//! Tests that no commit is repeated after a range deletion has removed its records.

use quorate_proto::wire::kvrpcpb::atomic_write::{Condition, Update};
use quorate_proto::wire::kvrpcpb::{
    BatchRollbackRequest, DeleteRangeRequest, PrewriteRequest, SequenceValue, TxnContext,
    ValueSequence,
};
use quorate_proto::wire::tikvpb::batch_commands_request::request::Cmd as RequestCmd;
use quorate_proto::wire::tikvpb::batch_commands_response::response::Cmd as ResponseCmd;
use quorate_store::core::execution::txn_scheduler::TxnStep;

use super::blind_commits::{Leader, atomic, puts};
use super::txn_scheduler::{parse, prewrite_response, result};

impl Leader {
    fn serve(&mut self, request: RequestCmd) -> ResponseCmd {
        result(self.run(&mut parse(request), TxnStep::Continue))
    }

    /// Deletes the key `a`. The gap stays open, as if its store had failed before closing it.
    fn destroy(&mut self) {
        let (context, start_key, end_key) = (Some(self.store.context()), "a".into(), "b".into());
        let request = DeleteRangeRequest { context, start_key, end_key, ..Default::default() };
        self.serve(RequestCmd::DeleteRange(request.into()));
    }

    fn gap_ts_of_rollback(&mut self, key: &'static str) -> u64 {
        let (context, keys) = (Some(self.store.context()), vec![key.into()]);
        let request = BatchRollbackRequest { context, start_version: 30, keys };
        match self.serve(RequestCmd::BatchRollback(request.into())) {
            ResponseCmd::BatchRollback(response) => response.gap_ts,
            other => panic!("{other:?}"),
        }
    }
}

#[test]
fn no_kind_of_prewrite_is_repeated_or_compared_again() {
    let values = vec![SequenceValue { value: Some("1".into()) }; 2];
    let one_phase = PrewriteRequest { blind: false, ..puts(30, &["a"], "1") };
    let two_phases = PrewriteRequest { try_one_pc: false, ..one_phase.clone() };
    for request in [
        atomic(30, Update::Add(1), Condition::Always(true)),
        atomic(30, Update::Put("1".into()), Condition::Value("0".into())),
        atomic(30, Update::Sequence(ValueSequence { values }), Condition::Always(true)),
        puts(30, &["a"], "1"),
        PrewriteRequest { use_async_commit: true, ..two_phases.clone() },
        one_phase,
        two_phases,
    ] {
        let mut leader = Leader::new();
        leader.alone(PrewriteRequest { min_commit_ts: 25, ..puts(21, &["a"], "0") });
        assert_eq!(leader.alone(request.clone()).errors, []);
        leader.destroy();
        let refused = leader.alone(request.clone());
        assert!(refused.errors[0].conflict.is_some() && refused.mismatch.is_none(), "{refused:?}");
        assert_eq!(leader.gap_ts_of_rollback("a"), refused.gap_ts);
        assert_eq!(leader.gap_ts_of_rollback("b"), 0);
        let fresh = [40, 41].map(|start| leader.alone(puts(start, &["z"], "")).one_pc_commit_ts);
        assert_eq!(leader.alone(PrewriteRequest { start_version: fresh[0], ..request }).errors, []);
    }
}

#[test]
fn a_known_gap_admits_a_first_attempt_but_not_its_duplicate_after_the_next_gap() {
    let mut leader = Leader::new();
    leader.alone(puts(29, &["a"], "0"));
    leader.destroy();
    assert_eq!(leader.alone(puts(30, &["b"], "outside")).errors, []);
    let add = atomic(31, Update::Add(1), Condition::Always(true));
    let add = PrewriteRequest { known_gap_ts: leader.alone(add.clone()).gap_ts, ..add };
    let committed = leader.alone(add.clone());
    assert_eq!((committed.sum, leader.alone(add.clone())), (Some(1), committed));
    leader.destroy();
    assert!(leader.alone(add.clone()).gap_ts > add.known_gap_ts);
}

#[test]
fn a_declared_retry_is_aborted_unless_another_key_shows_its_commit() {
    let mut leader = Leader::new();
    let one_phase = |start, keys| PrewriteRequest { blind: false, ..puts(start, keys, "1") };
    let both = one_phase(30, &["a", "b"]);
    let committed = leader.alone(both.clone());
    let single = one_phase(committed.one_pc_commit_ts, &["a"]);
    assert_eq!(leader.alone(single.clone()).errors, []);
    leader.destroy();
    assert_eq!(leader.alone(both), committed);
    let context = Some(TxnContext { is_retry_request: true, ..leader.store.context() });
    let mut retry = parse(RequestCmd::Prewrite(PrewriteRequest { context, ..single }.into()));
    let error = prewrite_response(leader.run(&mut retry, TxnStep::Continue)).errors.remove(0);
    assert!(error.conflict.is_none() && error.abort.contains("outcome is unknown"), "{error:?}");
}
