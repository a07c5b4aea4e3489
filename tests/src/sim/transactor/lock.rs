//! Pessimistic locks and transaction heartbeats.

use bytes::Bytes;
use quorate_wire::kvrpcpb::{
    Mutation, Op, PessimisticLockRequest, PessimisticRollbackRequest, TxnHeartBeatRequest,
};
use quorate_wire::tikvpb::batch_commands_request::request::Cmd as RequestCmd;
use quorate_wire::tikvpb::batch_commands_response::response::Cmd as ResponseCmd;

use super::client::{OpenTxn, TTL_MS, TxnClient, balance};
use super::routes::Undetermined;
use crate::snapshot_isolation::Step;

/// The suffix of an [`index_key`].
pub(super) const INDEX_SUFFIX: &str = "/note";

/// Returns a key that, like a row's index entry, is written under its account's lock but never
/// locked itself.
pub(super) fn index_key(account: u64) -> Bytes {
    format!("k{account:03}{INDEX_SUFFIX}").into()
}

/// Returns whether this transaction imitates a TiDB transaction whose first statement failed. It
/// leaves a lock whose primary later becomes a secondary, so resolvers must verify the primary.
pub(super) fn changes_primary(start: u64) -> bool {
    (start >> 18).is_multiple_of(3)
}

impl TxnClient {
    /// Locks an account and returns its balance. On `Err` the transaction must abort.
    pub(super) async fn lock(
        &self,
        txn: &mut OpenTxn,
        primary: &Bytes,
        key: &Bytes,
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
                    let (balance, key) = (balance(value.as_deref()), key.to_vec());
                    txn.steps.push(Step::Read { key, at: txn.for_update, value });
                    if self.sim.once_in(6) {
                        self.heartbeat_past_ttl(txn, primary).await;
                    }
                    return Ok(balance);
                }
                Some(error) if error.conflict.is_some() => {
                    txn.for_update = self.sim.timestamp().await;
                }
                Some(error) => match &error.locked {
                    Some(lock) => self.resolve(lock).await,
                    None => {
                        let mut shared = self.sim.0.borrow_mut();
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
