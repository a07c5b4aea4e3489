//! The test fixture for the MVCC layer: the keys of one region, and a builder for transactions.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_engine::{Cf, Direction, Engine, MemoryEngine, Reader};
use quorate_proto::{KeyRange, Tso};
use quorate_store::core::mvcc::*;

/// Returns the timestamp with this physical time and a logical part of 0.
pub(crate) const fn ts(ms: u64) -> Tso {
    Tso::of_ms(ms)
}

pub(crate) fn key(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

pub(crate) fn keys(text: &str) -> Vec<Bytes> {
    text.split_whitespace().map(key).collect()
}

/// Returns a value that is too long to be inlined in a lock or write record.
pub(crate) fn long_value(letter: char) -> String {
    letter.to_string().repeat(SHORT_VALUE_BYTES + 1)
}

/// A builder for a prewrite request. The first key is the primary.
#[derive(Clone)]
pub(crate) struct Txn(pub(crate) Prewrite);

impl Txn {
    pub(crate) fn new(start_ms: u64) -> Self {
        Self(Prewrite {
            start_ts: ts(start_ms),
            primary: Bytes::new(),
            ttl_ms: 100,
            txn_size: 1,
            min_commit_ts: Tso::ZERO,
            for_update_ts: None,
            mutations: Vec::new(),
            mode: CommitMode::TwoPhase,
            assertion_level: AssertionLevel::Off,
            is_retry: false,
            known_gap_ts: Tso::ZERO,
            alignment: Default::default(),
            reads: Vec::new(),
        })
    }

    pub(crate) fn put(start_ms: u64, key_text: &str, value: &str) -> Self {
        Self::new(start_ms).and(key_text, MutationKind::Put(key(value)))
    }

    pub(crate) fn and(mut self, key_text: &str, kind: MutationKind) -> Self {
        if self.0.mutations.is_empty() {
            self.0.primary = key(key_text);
        }
        self.0.mutations.push(Mutation {
            key: key(key_text),
            kind,
            assertion: Assertion::None,
            pessimistic: PessimisticAction::Skip,
            expected_for_update_ts: None,
        });
        self
    }

    pub(crate) fn and_put(self, key_text: &str, value: &str) -> Self {
        self.and(key_text, MutationKind::Put(key(value)))
    }

    pub(crate) fn with(mut self, change: impl FnOnce(&mut Prewrite)) -> Self {
        change(&mut self.0);
        self
    }

    /// Selects async commit. All keys but the first are secondaries.
    pub(crate) fn async_commit(self) -> Self {
        self.with(|request| {
            let secondaries =
                request.mutations.iter().skip(1).map(|mutation| mutation.key.clone()).collect();
            request.mode = CommitMode::Async { secondaries, max_commit_ts: Tso::ZERO };
        })
    }

    pub(crate) fn one_phase(self) -> Self {
        self.with(|request| {
            request.mode = CommitMode::OnePhase { max_commit_ts: Tso::ZERO };
        })
    }

    /// Makes this the prewrite of a pessimistic transaction that has locked all of its keys.
    pub(crate) fn locked(self, for_update_ms: u64) -> Self {
        self.with(|request| {
            request.for_update_ts = Some(ts(for_update_ms));
            for mutation in &mut request.mutations {
                mutation.pessimistic = PessimisticAction::Locked;
            }
        })
    }
}

/// An in-memory engine and its GC safe point.
#[derive(Default)]
pub(crate) struct World {
    pub(crate) engine: MemoryEngine,
    pub(crate) safe_point: Tso,
}

impl World {
    pub(crate) fn view(&self) -> MvccReader<'_> {
        MvccReader::new(&self.engine, self.safe_point)
    }

    /// Applies a request's writes and returns its result.
    pub(crate) fn apply<A>(
        &self,
        effect: Result<TxnEffect<A>, TxnFailure>,
    ) -> Result<A, MvccError> {
        match effect {
            Ok(TxnEffect { writes, output: response }) => {
                self.engine.write(writes).unwrap();
                Ok(response)
            }
            Err(TxnFailure::Txn(error)) => Err(error),
            Err(TxnFailure::Engine(error)) => panic!("{error}"),
        }
    }

    /// Runs a prewrite, which gets `fresh_ms` if it needs a timestamp.
    pub(crate) fn prewrite_at(
        &self,
        txn: &Txn,
        fresh_ms: u64,
    ) -> Result<PrewriteOutcome, MvccError> {
        self.apply(prewrite(&self.view(), txn.0.clone()).map(|step| match step {
            PrewriteStep::Ready(effect) => effect,
            PrewriteStep::NeedsTimestamp(pending_prewrite) => {
                pending_prewrite.finish_at(ts(fresh_ms))
            }
        }))
    }

    pub(crate) fn prewrite(&self, txn: &Txn) -> Result<PrewriteOutcome, MvccError> {
        self.prewrite_at(txn, 0)
    }

    pub(crate) fn commit(
        &self,
        start_ms: u64,
        key_list: &str,
        commit_ms: u64,
    ) -> Result<u64, MvccError> {
        let effect = commit(&self.view(), ts(start_ms), &keys(key_list), ts(commit_ms));
        self.apply(effect).map(Tso::physical_ms)
    }

    /// Prewrites and commits one value.
    pub(crate) fn write(&self, start_ms: u64, key_text: &str, value: &str, commit_ms: u64) {
        assert_eq!(
            self.prewrite(&Txn::put(start_ms, key_text, value)),
            Ok(PrewriteOutcome::TwoPhase)
        );
        assert_eq!(self.commit(start_ms, key_text, commit_ms), Ok(commit_ms));
    }

    pub(crate) fn delete(&self, start_ms: u64, key_text: &str, commit_ms: u64) {
        let txn = Txn::new(start_ms).and(key_text, MutationKind::Delete);
        assert_eq!(self.prewrite(&txn), Ok(PrewriteOutcome::TwoPhase));
        assert_eq!(self.commit(start_ms, key_text, commit_ms), Ok(commit_ms));
    }

    pub(crate) fn rollback(&self, start_ms: u64, key_list: &str) -> Result<(), MvccError> {
        self.apply(batch_rollback(&self.view(), ts(start_ms), &keys(key_list)))
    }

    pub(crate) fn get_at(&self, at: &ReadAt, key_text: &str) -> Result<Option<String>, MvccError> {
        match get(&self.view(), at, &key(key_text)) {
            Ok(found) => Ok(found.map(|found| text(&found.value))),
            Err(TxnFailure::Txn(error)) => Err(error),
            Err(TxnFailure::Engine(error)) => panic!("{error}"),
        }
    }

    /// Returns the value at time `ms`, `none`, or `locked by <start time>`.
    pub(crate) fn get(&self, ms: u64, key_text: &str) -> String {
        match self.get_at(&ReadAt::new(ts(ms)), key_text) {
            Ok(found) => found.unwrap_or_else(|| "none".to_owned()),
            Err(MvccError::Locked(lock)) => {
                format!("locked by {}", lock.lock.start_ts.physical_ms())
            }
            Err(error) => panic!("{error}"),
        }
    }

    pub(crate) fn lock(&self, key_text: &str) -> Option<Lock> {
        let page = scan_locks(&self.view(), &KeyRange::default(), 0, |_| true).unwrap();
        page.locks
            .into_iter()
            .find(|(locked_key, _)| locked_key.user_key() == key(key_text))
            .map(|(_, lock)| lock)
    }

    /// Returns the number of records in each non-empty column family, by name.
    pub(crate) fn record_counts(&self) -> BTreeMap<&'static str, usize> {
        let mut records = BTreeMap::new();
        for cf in Cf::REGIONAL {
            let mut count = 0;
            let visit = &mut |_: &[u8], _: &[u8]| {
                count += 1;
                std::ops::ControlFlow::Continue(())
            };
            self.engine.scan(cf, b"", b"", Direction::Forward, visit).unwrap();
            if count > 0 {
                records.insert(cf.name(), count);
            }
        }
        records
    }
}

pub(crate) fn text(bytes: &[u8]) -> String {
    String::from_utf8(bytes.to_vec()).unwrap()
}
