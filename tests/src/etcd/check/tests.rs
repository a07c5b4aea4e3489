//! Violates each property in turn, in a history that is otherwise correct.

use std::time::Duration;

use bytes::Bytes;
use quorate_etcd::pb::KeyValue;

use super::check;
use crate::etcd::history::{
    Call, Delivery, Failure, History, Reply, Request, Step, Txn, Watch, all_keys, lock_key, only,
};
use crate::etcd::model::Log;

/// A sequential history. Each call takes a second, a second passes between calls, and revisions
/// advance by ten.
#[derive(Clone)]
struct Script {
    history: History,
    log: Log,
}

impl Script {
    fn new(steps: impl IntoIterator<Item = Step>) -> Self {
        let mut script = Self { history: History::default(), log: Log::new([].into_iter(), 0) };
        steps.into_iter().for_each(|step| _ = script.run(step));
        script
    }

    /// Executes a transaction without recording a call.
    fn apply(&mut self, txn: impl Into<Txn>) -> Reply {
        let log = &mut self.log;
        log.end += 10;
        let (reply, state) = log.execute(&txn.into(), log.at(log.end), log.end);
        if state != *log.at(log.end) {
            log.states.insert(log.end, state);
        }
        reply
    }

    fn record(&mut self, request: Request, result: Result<Reply, Failure>) -> &mut Call {
        let calls = &mut self.history.calls;
        let start = Duration::from_secs(2 * calls.len() as u64);
        calls.push(Call { request, time: start..start + Duration::from_secs(1), result });
        calls.last_mut().expect("a call was added")
    }

    fn run(&mut self, step: Step) -> &mut Call {
        let reply = self.apply(step.clone());
        self.record(Request::Kv(step.into()), Ok(reply))
    }

    fn acknowledge(&mut self, request: Request) {
        self.record(request, Ok(Reply { revision: self.log.end, ..Reply::default() }));
    }

    fn time_out(&mut self, step: Step) {
        self.record(Request::Kv(step.into()), Err(Failure::Unknown("timeout".to_owned())));
    }

    #[track_caller]
    fn passes(&self) {
        assert_eq!(check(&self.history, &self.log).err(), None);
    }

    /// Asserts that the history passes, but not after `change`.
    #[track_caller]
    fn fails(&self, expected: &str, change: impl FnOnce(&mut Self)) {
        self.passes();
        let mut changed = self.clone();
        change(&mut changed);
        let violation = check(&changed.history, &changed.log).expect_err(expected);
        assert!(violation.contains(expected), "{violation}");
    }

    fn deliveries(&mut self) -> &mut Vec<Delivery> {
        &mut self.history.watches[0].deliveries
    }
}

fn put(key: impl Into<Bytes>, value: &'static str, lease: i64) -> Step {
    Step::Put { key: key.into(), value: value.into(), lease, prev_kv: true }
}

fn delete(key: impl Into<Bytes>) -> Step {
    Step::Delete { keys: only(&key.into()) }
}

fn list() -> Step {
    Step::get(all_keys())
}

#[test]
fn the_model_counts_versions_from_the_last_creation() {
    let steps =
        [put("a", "1", 0), delete("a"), put("a", "2", 0), put("a", "3", 7), put("b", "4", 0)];
    let reply = Script::new(steps).apply(Step::Get { keys: all_keys(), limit: 1, revision: 0 });
    let (key, value) = ("a".into(), "3".into());
    let first =
        KeyValue { key, value, create_revision: 30, mod_revision: 40, version: 2, lease: 7 };
    assert_eq!(reply.found, [(vec![first], 2)]);
}

#[test]
fn replies_must_be_linearizable() {
    let script = Script::new([put("a", "1", 0), list(), put("a", "2", 0), list()]);
    let stale = script.history.calls[1].result.clone();
    script.fails("revision was outdated", |it| it.history.calls[3].result = stale.clone());
    script.fails("not linearizable: expected", |it| {
        it.history.calls[3].result = stale.map(|reply| Reply { revision: 40, ..reply });
    });
    script.fails("its revision has", |it| _ = it.log.states.remove(&30));
    script.fails("revision was outdated", |it| {
        it.history.calls[2].time = Duration::from_secs(8)..Duration::from_secs(9);
    });
    script.fails("two writes share", |it| it.history.calls.push(it.history.calls[0].clone()));
    script.fails("guard_failed: true", |it| {
        let steps = vec![put("b", "3", 0)];
        it.run(put("b", "3", 0)).request =
            Request::Kv(Txn { guard: Some(("a".into(), 10)), steps });
    });
    script.fails("reported as compacted", |it| it.run(list()).result = Err(Failure::Compacted));
}

#[test]
fn an_unknown_write_is_applied_at_most_once_and_a_refused_one_never() {
    let mut script = Script::new([]);
    script.time_out(put("a", "1", 0));
    script.run(list());
    script.passes();
    script.apply(put("a", "1", 0));
    script.fails("no request caused", |it| _ = it.apply(put("a", "1", 0)));
    script.fails("no request caused", |it| {
        it.history.calls[0].result = Err(Failure::Refused("busy".to_owned()));
    });
    script.fails("no request caused", |it| {
        it.apply(delete("a"));
        it.run(list());
        it.time_out(delete("a"));
    });
}

#[test]
fn ambiguous_deletions_raise_no_false_alarm() {
    let mut script = Script::new([put("a", "1", 0)]);
    script.time_out(Step::Delete { keys: all_keys() });
    script.time_out(delete("a"));
    script.apply(delete("a"));
    script.run(put("b", "2", 0));
    script.apply(delete("b"));
    script.passes();
}

#[test]
fn watches_must_be_ordered_complete_unique_and_resumable() {
    let clear = Step::Delete { keys: all_keys() };
    let mut script = Script::new([put("a", "1", 0), put("b", "2", 0), clear]);
    script.history.watches.push(Watch::new(all_keys(), 0));
    for (after, revision) in [(0, 20), (20, 25), (25, 30)] {
        let events = script.log.events(&all_keys(), after, revision);
        script.deliveries().push(Delivery { time: Duration::from_secs(9), revision, events });
    }
    script.fails("out of order", |it| it.deliveries()[0].events.reverse());
    script.fails("out of order", |it| it.deliveries()[1].revision = 15);
    script.fails("missed some", |it| _ = it.deliveries()[0].events.remove(0));
    script.fails("missed some", |it| _ = it.deliveries()[2].events.pop());
    script.fails("repeated", |it| it.deliveries().extend_from_within(2..));
    script.fails("other events", |it| it.deliveries()[0].events.extend_from_within(1..));
    script.fails("other events", |it| it.deliveries()[2].events[0].prev_kv = None);
    script.fails("progress ran ahead", |it| it.deliveries()[1].revision = 30);
    script.fails("could not resume", |it| it.history.watches[0].is_compacted = true);
}

#[test]
fn a_lease_ends_completely_and_not_early() {
    let mut script = Script::new([]);
    script.acknowledge(Request::Grant { lease: 1, ttl: 3 });
    script.run(put("a", "1", 1));
    script.run(put("b", "2", 1));
    script.acknowledge(Request::KeepAlive { lease: 1 });
    script.apply(Step::Delete { keys: all_keys() });
    script.run(list());
    script.fails("expired early", |it| it.history.calls[4].time.end -= Duration::from_millis(1));
    script.fails("expired early", |it| it.acknowledge(Request::KeepAlive { lease: 1 }));
    script.fails("expired early", |it| it.history.calls[2].result = Err(Failure::LeaseNotFound));
    script.fails("outlived", |it| it.history.calls[3].request = Request::Revoke { lease: 1 });
    script.fails("outlived", |it| _ = it.run(put("c", "3", 2)));
    script.fails("no request caused", |it| {
        let (_, half_deleted) = it.log.execute(&delete("a").into(), it.log.at(20), 25);
        it.log.states.insert(25, half_deleted);
    });
}

#[test]
fn a_lock_has_one_holder() {
    let mut script = Script::new([]);
    let lock = |script: &mut Script, lease| {
        script.acknowledge(Request::Grant { lease, ttl: 60 });
        script.apply(put(lock_key(lease), "", lease));
        script.acknowledge(Request::Lock { lease });
    };
    lock(&mut script, 1);
    script.apply(delete(lock_key(1)));
    script.acknowledge(Request::Unlock { lease: 1 });
    script.fails("two holders", |it| (2..4).for_each(|lease| lock(it, lease)));
    script.fails("expired early", |it| {
        lock(it, 2);
        it.apply(delete(lock_key(2)));
        lock(it, 3);
    });
}
