//! Concurrent blind commits and atomic writes on a few keys, so that leaders batch them.
//!
//! Puts and comparisons go to two of the lists that other transactions read and write, and become
//! part of the checked history. Additions go to a counter in which each writer has its own bits, so
//! each sum shows how often that writer's additions were applied.

use std::ops::RangeInclusive;
use std::sync::Arc;

use bytes::Bytes;
use futures::future::join_all;
use quorate_client::{AtomicOutcome, AtomicWrite, Client, TxnError, TxnResult};
use quorate_tests::snapshot_isolation::{Outcome, Step};

use super::workload::{OpenTxn, list_key};
use crate::client::environment::SdkEnvironment;
use crate::client::host::SimHandle;
use crate::client::is_expected;
use crate::event_queue::MS;

const WRITERS: u32 = 6;
const BITS_PER_WRITER: u32 = 10;
/// The writers start their requests together, at multiples of this interval.
const ROUND_MS: u64 = 250;

struct Writer<'a> {
    sdk: Client,
    environment: Arc<SdkEnvironment>,
    sim: &'a SimHandle,
    number: u32,
    /// The possible numbers of applied additions.
    additions: RangeInclusive<i64>,
}

pub(super) async fn run(sim: SimHandle) {
    let writer = |number| {
        let environment = SdkEnvironment::new(&sim);
        Writer { sdk: environment.client(), environment, sim: &sim, number, additions: 0..=0 }.run()
    };
    join_all((0..WRITERS).map(writer)).await;
}

impl Writer<'_> {
    async fn run(mut self) {
        while !self.sim.is_stopped() {
            let round = self.sim.now() / MS / ROUND_MS + 1;
            self.sim.sleep(round * ROUND_MS - self.sim.now() / MS).await;
            if round.is_multiple_of(2) {
                self.add().await;
                continue;
            }
            let mut record = OpenTxn::new(format!("h{}.{round}", self.number), self.sim);
            record.start = self.sim.timestamp().await;
            let result = match self.sim.once_in(2) {
                true => self.overwrite(&mut record).await,
                false => self.compare_and_put(&mut record).await,
            };
            record.end(result.unwrap_or_else(|error| self.outcome_of(&error)), self.sim);
        }
    }

    async fn add(&mut self) {
        let shift = self.number * BITS_PER_WRITER;
        let (min, max) = (*self.additions.start(), *self.additions.end());
        match self.sdk.write_atomic(AtomicWrite::increment("counter", 1 << shift)).await {
            Ok(AtomicOutcome::Committed { sum: Some(sum), .. }) => {
                self.sim.count("atomic additions");
                self.additions = min + 1..=max + 1;
                let applied = (sum >> shift) % (1 << BITS_PER_WRITER);
                if !self.additions.contains(&applied) {
                    self.sim.fail(format!(
                        "{:?} additions were applied {applied} times",
                        self.additions
                    ));
                }
            }
            Ok(other) => self.sim.fail(format!("an addition returned {other:?}")),
            Err(error) if self.outcome_of(&error) == Outcome::Unknown => {
                self.additions = min..=max + 1
            }
            Err(_) => {}
        }
    }

    async fn overwrite(&self, record: &mut OpenTxn) -> TxnResult<Outcome> {
        let keys: Vec<Bytes> = (0..=self.sim.random_below(2)).map(list_key).collect();
        keys.iter().for_each(|key| record_put(record, key));
        let value = Some(Bytes::from(record.name.clone()));
        self.sdk
            .write_blind(&Vec::from_iter(keys.into_iter().map(|key| (key, value.clone()))))
            .await?;
        // If no response showed the commit timestamp, the checker infers it.
        let commit = self.environment.observed.lock().one_phase_commit;
        let commit = commit.filter(|(start, _)| *start > record.start);
        Ok(commit.map_or(Outcome::Unknown, |(_, at)| Outcome::Committed(at)))
    }

    /// Expects the key to be absent, and then twice to be as the last attempt found it.
    async fn compare_and_put(&self, record: &mut OpenTxn) -> TxnResult<Outcome> {
        let (key, mut expected) = (list_key(0), None);
        record_put(record, &key);
        for _ in 0..3 {
            let put = AtomicWrite::put(key.clone(), record.name.clone());
            let put = match &expected {
                None => put.if_absent(),
                Some((_, at)) if self.sim.once_in(2) => put.if_committed_at(*at),
                Some((value, _)) => put.if_value(Bytes::clone(value)),
            };
            match self.sdk.write_atomic(put).await? {
                AtomicOutcome::Mismatch { found, .. } => expected = found,
                AtomicOutcome::Committed { at, .. } => {
                    self.sim.count("atomic comparisons");
                    let (at, value) = (at.as_u64(), expected.map(|(value, _)| value.to_vec()));
                    record.steps.insert(0, Step::Read { key: key.to_vec(), at: at - 1, value });
                    return Ok(Outcome::Committed(at));
                }
            }
        }
        Ok(Outcome::Aborted)
    }

    fn outcome_of(&self, error: &TxnError) -> Outcome {
        if let TxnError::Failed(error) = error
            && !is_expected(error)
            && !error.to_string().contains("is too old")
        {
            self.sim.fail(format!("a blind commit got an unexpected error: {error}"));
        }
        if error.is_undetermined() { Outcome::Unknown } else { Outcome::Aborted }
    }
}

/// Records a put of the transaction's name, with which no earlier commit conflicts.
fn record_put(record: &mut OpenTxn, key: &Bytes) {
    let value = Some(record.name.clone().into_bytes());
    record.steps.push(Step::Write { key: key.to_vec(), since: u64::MAX, value });
}
