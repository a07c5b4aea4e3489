//! A sequential model of etcd's keys. It shares no logic with the gateway.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Bound, Range};

use bytes::Bytes;
use quorate_etcd::pb::{Event, KeyValue, event::EventType};

use super::history::{Reply, Step, Txn, only};

/// All keys at one revision.
pub(super) type State = BTreeMap<Bytes, KeyValue>;

static EMPTY: State = State::new();

/// The state after each revision that changed a key.
#[derive(Clone, Debug)]
pub struct Log {
    pub(super) states: BTreeMap<i64, State>,
    /// The revision up to which the log is complete.
    pub(super) end: i64,
}

impl Log {
    /// Builds the log from all changes up to `end`, in any order. A deletion has version zero.
    pub fn new(changes: impl Iterator<Item = KeyValue>, end: i64) -> Self {
        let mut changes: Vec<KeyValue> = changes.filter(|it| it.mod_revision <= end).collect();
        changes.sort_by_key(|change| change.mod_revision);
        let (mut states, mut state) = (BTreeMap::new(), State::new());
        for change in changes {
            let revision = change.mod_revision;
            let is_changed = if change.version == 0 {
                state.remove(&change.key).is_some()
            } else {
                state.insert(change.key.clone(), change);
                true
            };
            if is_changed {
                states.insert(revision, state.clone());
            }
        }
        Self { states, end }
    }

    pub(super) fn at(&self, revision: i64) -> &State {
        self.states.range(..=revision).next_back().map_or(&EMPTY, |(_, state)| state)
    }

    /// Returns the events after `after` and up to `last`, ordered by revision and key.
    pub(super) fn events(&self, keys: &Range<Bytes>, after: i64, last: i64) -> Vec<Event> {
        let mut events = Vec::new();
        for (&mod_revision, new) in
            self.states.range((Bound::Excluded(after), Bound::Included(last)))
        {
            let old = self.at(mod_revision - 1);
            let is_changed = |key: &&Bytes| keys.contains(*key) && old.get(*key) != new.get(*key);
            for key in BTreeSet::from_iter(old.keys().chain(new.keys()).filter(is_changed)) {
                let deleted = KeyValue { key: key.clone(), mod_revision, ..KeyValue::default() };
                let (kind, kv) = new
                    .get(key)
                    .map_or((EventType::Delete, deleted), |kv| (EventType::Put, kv.clone()));
                events.push(Event {
                    r#type: kind.into(),
                    kv: Some(kv),
                    prev_kv: old.get(key).cloned(),
                });
            }
        }
        events
    }

    /// Runs a transaction on `state`, with `revision` for its writes. Returns the new state too.
    pub(super) fn execute(&self, txn: &Txn, state: &State, revision: i64) -> (Reply, State) {
        let mut state = state.clone();
        let failed_guard = txn.guard.as_ref().filter(|(key, expected)| {
            state.get(key).map_or(0, |found| found.mod_revision) != *expected
        });
        let steps = failed_guard.map_or(txn.steps.clone(), |(key, _)| vec![Step::get(only(key))]);
        let found = steps.into_iter().map(|step| self.apply(step, &mut state, revision)).collect();
        (Reply { revision, guard_failed: failed_guard.is_some(), found }, state)
    }

    fn apply(&self, step: Step, state: &mut State, mod_revision: i64) -> (Vec<KeyValue>, i64) {
        match step {
            Step::Get { keys, limit, revision: 0 } => read(state, keys, limit),
            Step::Get { keys, limit, revision } => read(self.at(revision), keys, limit),
            Step::Put { key, value, lease, prev_kv } => {
                let previous = if prev_kv { read(state, only(&key), 0) } else { (Vec::new(), 0) };
                let (create_revision, version) = state
                    .get(&key)
                    .map_or((mod_revision, 1), |it| (it.create_revision, it.version + 1));
                let new = KeyValue { key, create_revision, mod_revision, version, value, lease };
                state.insert(new.key.clone(), new);
                previous
            }
            Step::Delete { keys } => {
                let previous = read(state, keys.clone(), 0);
                state.retain(|key, _| !keys.contains(key));
                previous
            }
        }
    }
}

fn read(state: &State, keys: Range<Bytes>, limit: i64) -> (Vec<KeyValue>, i64) {
    let found = state.range(keys).map(|(_, found)| found.clone());
    let count = found.clone().count() as i64;
    (found.take(if limit == 0 { count } else { limit } as usize).collect(), count)
}
