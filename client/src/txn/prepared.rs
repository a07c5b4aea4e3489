//! Transactions whose commit point is an atomic write of their primary key
//! (`docs/design/etcd.md#chains`).
//!
//! Only the other keys are prewritten. The primary is never locked, so many transactions can have
//! the same one, and their commits share Raft commands. To other clients, such a transaction looks
//! like a 2PC whose primary has not arrived yet: once its locks expire, they write a rollback record
//! there, which rejects the atomic write.

use std::{collections::BTreeMap, time::Instant};

use bytes::Bytes;
use futures::future::join_all;
use quorate_proto::Tso;
use quorate_proto::wire::kvrpcpb::{Mutation, Op, PrewriteRequest};

use super::{
    AtomicOutcome, AtomicWrite, TxnResult,
    atomic::AtomicTimestamps,
    call::TxnCall,
    commit_driver::{extra_ttl_ms, lock_ttl_ms, prewrite_spec},
    error::{blocked_by, from_key_error},
    resolve::LockResolver,
};
use crate::dispatch::client::Client;

/// The number of waits for other transactions' locks, which take about 100 ms together. Their
/// holders may in turn be waiting for this transaction.
const MAX_LOCK_WAITS: u32 = 6;

/// What a [`PreparedTxn`] does to a key other than its primary. This is not a stable API.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Secondary {
    /// Sets the value.
    Put(Bytes),
    /// Deletes the key.
    Delete,
    /// Keeps the key unchanged from the start until the commit.
    Lock,
}

/// A transaction that [`Client::commit_prepared`] commits. Its locks get no heartbeats, and dropping
/// it rolls them back. This is not a stable API.
#[derive(Debug)]
pub struct PreparedTxn {
    client: Client,
    start: Tso,
    began: Instant,
    primary: Bytes,
    /// The keys that may be locked. It is empty if the transaction may have committed.
    keys: Vec<Bytes>,
}

impl Client {
    /// Begins `count` transactions with one primary. They may read at any later timestamp that
    /// precedes their prewrites. This is not a stable API.
    #[doc(hidden)]
    pub async fn begin_prepared(&self, primary: &Bytes, count: u32) -> TxnResult<Vec<PreparedTxn>> {
        let began = self.inner.io.now();
        let first = self.inner.io.timestamps(count, self.inner.options.deadline).await?;
        let begin = |index| PreparedTxn {
            client: self.clone(),
            start: Tso(first.0 + u64::from(index)),
            began,
            primary: primary.clone(),
            keys: Vec::new(),
        };
        Ok((0..count).map(begin).collect())
    }

    /// Commits each prewritten transaction with a write of its primary. The writes are sent in
    /// order, but succeed or fail independently. After a mismatch, a transaction keeps its locks
    /// and may try another write. This is not a stable API.
    #[doc(hidden)]
    pub async fn commit_prepared(
        &self,
        commits: Vec<(&mut PreparedTxn, AtomicWrite)>,
    ) -> TxnResult<Vec<TxnResult<AtomicOutcome>>> {
        // Fetched after the prewrites, these are above every read that has missed the locks.
        let first = self.allocate_atomic(commits.len() as u32).await?.offer;
        let mut running = Vec::new();
        for ((txn, write), index) in commits.into_iter().zip(0..) {
            running.push(txn.commit(write, self.inner.alignment.nth(first, index)));
        }
        Ok(join_all(running).await)
    }
}

impl PreparedTxn {
    /// Prewrites the keys other than the primary.
    ///
    /// # Errors
    /// A key has changed since the start, stays locked or is unavailable. The transaction must then
    /// be dropped.
    pub async fn prewrite(&mut self, secondaries: &BTreeMap<Bytes, Secondary>) -> TxnResult<()> {
        self.keys = secondaries.keys().cloned().collect();
        let Self { client, start, began, primary, .. } = &*self;
        let mut left = Vec::from_iter(secondaries.iter().map(mutation));
        let extra_ttl_ms = extra_ttl_ms(client, &left);
        let spec = prewrite_spec(primary, |mutations: &[Mutation], context| {
            let request = PrewriteRequest {
                mutations: mutations.to_vec(),
                primary_lock: primary.clone(),
                start_version: start.0,
                lock_ttl: lock_ttl_ms(client, *began) + extra_ttl_ms,
                txn_size: secondaries.len() as u64 + 1,
                ..PrewriteRequest::default()
            };
            request.command(context)
        });
        let (mut attempt, mut waits) = (client.inner.txn_retry_state("commit"), 0);
        while !left.is_empty() {
            let mut locks = Vec::new();
            for part in client.inner.run_parts(&attempt, std::mem::take(&mut left), &spec).await {
                let errors = PrewriteRequest::extract_response(&attempt, part.result?)?.errors;
                if !errors.is_empty() {
                    left.extend(part.items);
                }
                for error in errors {
                    match error.locked {
                        Some(lock) if waits == MAX_LOCK_WAITS => return Err(blocked_by(&lock)),
                        Some(lock) => locks.push(lock),
                        None => return Err(from_key_error("commit", error)),
                    }
                }
            }
            if !locks.is_empty() {
                waits += 1;
                left.sort_unstable_by(|a, b| a.key.cmp(&b.key));
                client.resolve_locks(&mut attempt, locks, LockResolver::Writer).await?;
            }
        }
        Ok(())
    }

    async fn commit(&mut self, write: AtomicWrite, offer: Tso) -> TxnResult<AtomicOutcome> {
        assert_eq!(write.key, self.primary, "only a write of its primary commits a transaction");
        // If this future is dropped or the outcome stays unknown, other clients resolve the locks.
        let keys = std::mem::take(&mut self.keys);
        let timestamps = AtomicTimestamps { start: self.start, offer };
        let result =
            self.client.run_atomic(timestamps, write.with_max_lock_waits(MAX_LOCK_WAITS)).await;
        match &result {
            Ok(AtomicOutcome::Committed { at, .. }) => self.finish(keys, Some(Tso(at.as_u64()))),
            Err(error) if error.is_undetermined() => {}
            Ok(AtomicOutcome::Mismatch { .. }) | Err(_) => self.keys = keys,
        }
        result
    }

    fn finish(&self, keys: Vec<Bytes>, at: Option<Tso>) {
        if !keys.is_empty() {
            self.client
                .inner
                .spawn_cleanup(self.client.for_cleanup().finish_keys(self.start, keys, at));
        }
    }
}

impl Drop for PreparedTxn {
    fn drop(&mut self) {
        let keys = std::mem::take(&mut self.keys);
        self.finish(keys, None);
    }
}

fn mutation((key, secondary): (&Bytes, &Secondary)) -> Mutation {
    let (op, value) = match secondary {
        Secondary::Put(value) => (Op::Put, value.clone()),
        Secondary::Delete => (Op::Del, Bytes::new()),
        Secondary::Lock => (Op::Lock, Bytes::new()),
    };
    Mutation { op: op.into(), key: key.clone(), value, ..Mutation::default() }
}
