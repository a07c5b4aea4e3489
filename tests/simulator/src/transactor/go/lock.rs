//! Pessimistic locks and transaction heartbeats.

use bytes::Bytes;
use quorate_proto::wire::kvrpcpb::{
    Mutation, Op, PessimisticLockRequest, PessimisticRollbackRequest, TxnHeartBeatRequest,
};
use quorate_proto::wire::tikvpb::batch_commands_request::request::Cmd as RequestCmd;
use quorate_proto::wire::tikvpb::batch_commands_response::response::Cmd as ResponseCmd;

use super::GoClient;
use super::routes::Undetermined;
use crate::client::environment::TTL_MS;
use crate::transactor::workload::{OpenTxn, account_key, balance};

/// The `wait_timeout` of a lock request that fails at once if the key is locked.
const NO_WAIT: i64 = -1;

/// Returns whether the first `LockKeys` of this transaction fails, if it is pessimistic. That leaves
/// locks whose primary later becomes a secondary, or is no part of the transaction.
pub(super) fn changes_primary(start: u64) -> bool {
    (start >> 18).is_multiple_of(3)
}

impl GoClient {
    /// Runs a `LockKeys` call without waiting that fails, at the latest after it has locked its
    /// primary and one more key. Returns those two. `next_keys` are the keys of the next call.
    pub(super) async fn fail_first_lock(
        &self,
        txn: &mut OpenTxn,
        next_keys: &[Bytes],
    ) -> [Bytes; 2] {
        let random_key = || account_key(self.sim.random_below(self.accounts));
        let primary =
            next_keys.last().filter(|_| self.sim.once_in(2)).cloned().unwrap_or_else(random_key);
        let other = random_key();
        if self.lock(txn, &primary, &primary, false).await.is_ok() {
            let _ = self.lock(txn, &primary, &other, false).await;
        }
        [primary, other]
    }

    /// Releases the locks of a failed `LockKeys` (`asyncPessimisticRollback`). The request for the
    /// second key is late or lost.
    pub(super) async fn unlock_late(
        &self,
        [primary, other]: [Bytes; 2],
        start: u64,
        for_update: u64,
    ) {
        if !self.sim.once_in(4) {
            self.unlock_key(&primary, start, for_update).await;
        }
        if self.sim.once_in(3) {
            self.sim.sleep(self.sim.random_below(2 * TTL_MS)).await;
            self.unlock_key(&other, start, for_update).await;
        }
    }

    /// Locks an account and returns its balance.
    pub(super) async fn lock(
        &self,
        txn: &mut OpenTxn,
        primary: &Bytes,
        key: &Bytes,
        waits: bool,
    ) -> Result<i64, Undetermined> {
        txn.for_update = txn.for_update.max(txn.start);
        loop {
            let request = self.routes.call(&self.sim, key, |_, context| {
                let op = Op::PessimisticLock.into();
                RequestCmd::PessimisticLock(Box::new(PessimisticLockRequest {
                    context: Some(context),
                    mutations: vec![Mutation { op, key: key.clone(), ..Mutation::default() }],
                    primary_lock: primary.clone(),
                    start_version: txn.start,
                    lock_ttl: self.lock_ttl(txn),
                    for_update_ts: txn.for_update,
                    return_values: true,
                    wait_timeout: if waits { 0 } else { NO_WAIT },
                    min_commit_ts: txn.for_update + 1,
                    ..PessimisticLockRequest::default()
                }))
            });
            let ResponseCmd::PessimisticLock(mut response) = request.await? else {
                return Err(Undetermined);
            };
            match response.errors.pop() {
                None => {
                    let found = response.not_founds.first() == Some(&false);
                    let value = response.values.pop().filter(|_| found).map(|value| value.to_vec());
                    txn.record_read(key, value.as_deref());
                    if self.sim.once_in(6) {
                        self.heartbeat_past_ttl(txn, primary).await;
                    } else if key == primary {
                        // Give another transaction time to complete a deadlock.
                        self.sim.sleep(self.sim.random_below(80)).await;
                    }
                    return Ok(balance(value.as_deref()));
                }
                Some(error) if error.conflict.is_some() => {
                    txn.for_update = self.sim.timestamp().await;
                }
                Some(error) => match &error.locked {
                    Some(lock) => {
                        let is_released = self.resolve(lock).await;
                        if !is_released && !waits {
                            return Err(Undetermined);
                        }
                    }
                    None => {
                        let mut shared = self.sim.state();
                        shared.deadlocks += u64::from(error.deadlock.is_some());
                        return Err(Undetermined);
                    }
                },
            }
        }
    }

    /// Releases pessimistic locks. Sometimes stops early and leaves them to be resolved.
    pub(super) async fn unlock(&self, txn: &OpenTxn, keys: &[Bytes]) {
        for key in keys {
            if self.sim.once_in(4) {
                return;
            }
            self.unlock_key(key, txn.start, txn.for_update).await;
        }
    }

    pub(super) async fn unlock_key(&self, key: &Bytes, start_version: u64, for_update_ts: u64) {
        let request = self.routes.call(&self.sim, key, |_, context| {
            let (context, keys) = (Some(context), vec![key.clone()]);
            let req = PessimisticRollbackRequest { context, start_version, for_update_ts, keys };
            RequestCmd::PessimisticRollback(Box::new(req))
        });
        let _ = request.await;
    }

    /// Keeps the transaction open beyond its initial lock TTL by sending heartbeats.
    pub(super) async fn heartbeat_past_ttl(&self, txn: &OpenTxn, primary: &Bytes) {
        for _ in 0..4 {
            self.sim.sleep(TTL_MS / 2).await;
            let request = self.routes.call(&self.sim, primary, |_, context| {
                RequestCmd::TxnHeartBeat(Box::new(TxnHeartBeatRequest {
                    context: Some(context),
                    primary_lock: primary.clone(),
                    start_version: txn.start,
                    advise_lock_ttl: self.lock_ttl(txn),
                }))
            });
            // If another client has rolled the transaction back, the next step fails.
            let _ = request.await;
        }
    }
}
