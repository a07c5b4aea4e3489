//! Runs the [`workload`] of the serializability checker through the SDK. The client crashes after a
//! random number of requests, and restarts.

use std::cell::RefCell;
use std::sync::Arc;

use futures::future::{Either, select};
use quorate_client::{Client, Isolation, Transaction, TxnResult};
use quorate_tests::serializability::workload;
use quorate_tests::snapshot_isolation::{Key, Outcome};

use super::sdk::outcome_of;
use super::workload::{OpenTxn, list_key};
use crate::client::environment::SdkEnvironment;
use crate::client::host::SimHandle;
use crate::client::validation::ValidationFaults;
use crate::mutant::Mutant;

/// A client from its start to its crash.
struct SerializableClient<'a> {
    sdk: Client,
    environment: Arc<SdkEnvironment>,
    keys: &'a [Key],
    sim: &'a SimHandle,
}

pub(super) async fn run(number: u64, keys: u64, mutant: Option<Mutant>, sim: SimHandle) {
    let keys: Vec<Key> = (0..keys).map(|number| list_key(number).into()).collect();
    let isolation = match mutant == Some(Mutant::ReadsNotValidated) {
        true => Isolation::Snapshot,
        false => Isolation::Serializable,
    };
    let mut transactions = 0;
    while !sim.is_stopped() {
        let environment = SdkEnvironment::new(&sim);
        environment.faults.lock().validation = Some(ValidationFaults::new(mutant, sim.once_in(2)));
        let mut crash = environment.crash_after(sim.random_below(300));
        let sdk = environment.client().with_isolation(isolation);
        let client = SerializableClient { sdk, environment, keys: &keys, sim: &sim };
        let mut has_crashed = false;
        while !has_crashed && !sim.is_stopped() {
            transactions += 1;
            let record = RefCell::new(OpenTxn::new(format!("t{number}.{transactions}"), &sim));
            let outcome = match select(&mut crash, Box::pin(client.run_one(&record))).await {
                Either::Left(_) => {
                    has_crashed = true;
                    Outcome::Unknown
                }
                Either::Right((result, _)) => {
                    result.unwrap_or_else(|error| outcome_of(&error, &sim))
                }
            };
            record.take().end(outcome, &sim);
            sim.sleep(sim.random_below(100)).await;
        }
    }
}

impl SerializableClient<'_> {
    async fn run_one(&self, record: &RefCell<OpenTxn>) -> TxnResult<Outcome> {
        let seed = self.sim.random_below(u64::MAX);
        if self.sim.once_in(4) {
            // Retries may reserve their keys. The checker infers the commit timestamp.
            self.sdk.transaction(|txn| self.attempt(txn, record, seed)).await?;
            return Ok(Outcome::Unknown);
        }
        let txn = self.sdk.begin().await?;
        self.attempt(txn.clone(), record, seed).await?;
        Ok(Outcome::Committed(txn.commit().await?.as_u64()))
    }

    async fn attempt(
        &self,
        txn: Transaction,
        record: &RefCell<OpenTxn>,
        seed: u64,
    ) -> TxnResult<()> {
        let name = format!("{}+", record.borrow().name);
        let mut attempt = OpenTxn::new(name.clone(), self.sim);
        attempt.started_at = record.borrow().started_at;
        // A retry implies that the previous attempt never commits.
        record.replace(attempt).end(Outcome::Aborted, self.sim);
        self.set_committing(None);
        let steps = workload::run(&txn, &name, self.keys, seed).await?;
        let mut record = record.borrow_mut();
        (record.start, record.steps) = (txn.start().as_u64(), steps);
        self.set_committing(Some(record.start));
        Ok(())
    }

    fn set_committing(&self, read_ts: Option<u64>) {
        if let Some(faults) = &mut self.environment.faults.lock().validation {
            faults.set_committing(read_ts);
        }
    }
}
