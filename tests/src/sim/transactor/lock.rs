//! Pessimistic locks and transaction heartbeats.

use bytes::Bytes;
use quorate_wire::kvrpcpb::{
    Mutation, Op, PessimisticLockRequest, PessimisticRollbackRequest, TxnHeartBeatRequest,
};
use quorate_wire::tikvpb::batch_commands_request::request::Cmd as RequestCmd;
use quorate_wire::tikvpb::batch_commands_response::response::Cmd as ResponseCmd;

use super::client::{TTL_MS, TransactorClient, Work, balance};
use super::routes::Open;
use crate::snapshot_isolation::Step;

/// The suffix of a [`note`] key.
pub(super) const NOTE: &str = "/note";

/// Returns a key that, like a row's index entry, is written under its account's lock but never
/// locked itself.
pub(super) fn note(account: u64) -> Bytes {
    format!("k{account:03}{NOTE}").into()
}

/// Returns whether this transaction imitates a TiDB transaction whose first statement failed. It
/// leaves a lock whose primary later becomes a secondary, so resolvers must verify the primary.
pub(super) fn changes_primary(start: u64) -> bool {
    (start >> 18).is_multiple_of(3)
}

impl TransactorClient {
    /// Locks an account and returns its balance. On `Err` the transaction must abort.
    pub(super) async fn lock(
        &self,
        work: &mut Work,
        primary: &Bytes,
        key: &Bytes,
    ) -> Result<i64, Open> {
        work.for_update = work.for_update.max(work.start);
        loop {
            let asked = self.routes.call(&self.world, key, |_, context| {
                let op = Op::PessimisticLock.into();
                RequestCmd::PessimisticLock(Box::new(PessimisticLockRequest {
                    context: Some(context),
                    mutations: vec![Mutation { op, key: key.clone(), ..Mutation::default() }],
                    primary_lock: primary.clone(),
                    start_version: work.start,
                    lock_ttl: self.life(work),
                    for_update_ts: work.for_update,
                    return_values: true,
                    ..PessimisticLockRequest::default()
                }))
            });
            let ResponseCmd::PessimisticLock(mut answer) = asked.await? else { return Err(Open) };
            match answer.errors.pop() {
                None => {
                    let found = answer.not_founds.first() == Some(&false);
                    let value = answer.values.pop().filter(|_| found).map(|value| value.to_vec());
                    let (balance, key) = (balance(value.as_deref()), key.to_vec());
                    work.steps.push(Step::Read { key, at: work.for_update, value });
                    if self.world.once_in(6) {
                        self.linger(work, primary).await;
                    }
                    return Ok(balance);
                }
                Some(error) if error.conflict.is_some() => {
                    work.for_update = self.world.timestamp().await;
                }
                Some(error) => match &error.locked {
                    Some(lock) => self.resolve(lock).await,
                    None => {
                        let mut post = self.world.0.borrow_mut();
                        post.deadlocks += u64::from(error.deadlock.is_some());
                        return Err(Open);
                    }
                },
            }
        }
    }

    /// Releases pessimistic locks. Sometimes stops early and leaves them to be resolved.
    pub(super) async fn unlock(&self, work: &Work, keys: &[Bytes]) {
        for key in keys {
            if self.world.once_in(4) {
                return;
            }
            self.unlock_key(key, work.start, work.for_update).await;
        }
    }

    pub(super) async fn unlock_key(&self, key: &Bytes, start_version: u64, for_update_ts: u64) {
        let asked = self.routes.call(&self.world, key, |_, context| {
            let (context, keys) = (Some(context), vec![key.clone()]);
            let ask = PessimisticRollbackRequest { context, start_version, for_update_ts, keys };
            RequestCmd::PessimisticRollback(Box::new(ask))
        });
        let _ = asked.await;
    }

    /// Stays open beyond its TTL while sending heartbeats.
    pub(super) async fn linger(&self, work: &Work, primary: &Bytes) {
        for _ in 0..4 {
            self.world.sleep(TTL_MS / 2).await;
            let asked = self.routes.call(&self.world, primary, |_, context| {
                RequestCmd::TxnHeartBeat(Box::new(TxnHeartBeatRequest {
                    context: Some(context),
                    primary_lock: primary.clone(),
                    start_version: work.start,
                    advise_lock_ttl: self.life(work),
                }))
            });
            // If another client has rolled it back, the next step fails.
            let _ = asked.await;
        }
    }
}
