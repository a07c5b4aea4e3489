//! The commit protocols of the Go client: 2PC, async commit and 1PC.

use bytes::Bytes;
use quorate_proto::wire::kvrpcpb::prewrite_request::PessimisticAction;
use quorate_proto::wire::kvrpcpb::{
    BatchRollbackRequest, CommitRequest, Mutation, PrewriteRequest, PrewriteResponse,
};
use quorate_proto::wire::tikvpb::batch_commands_request::request::Cmd as RequestCmd;
use quorate_proto::wire::tikvpb::batch_commands_response::response::Cmd as ResponseCmd;
use quorate_tests::snapshot_isolation::Outcome;

use super::GoClient;
use super::routes::Undetermined;
use crate::client::environment::TTL_MS;
use crate::transactor::workload::{INDEX_SUFFIX, OpenTxn};

/// The distance of `max_commit_ts` from the transaction's latest timestamp, in milliseconds.
const MAX_COMMIT_WINDOW_MS: u64 = 100;

#[derive(Clone, Copy, PartialEq, Eq)]
enum CommitProtocol {
    TwoPhase,
    Async,
    OnePhase,
}

/// The result of a prewrite.
enum PrewriteOutcome {
    Locked,
    /// Async commit, with this region's `min_commit_ts`.
    Async(u64),
    Committed(u64),
    Refused,
}

impl GoClient {
    pub(super) async fn commit(&self, txn: &OpenTxn, puts: &[Mutation]) -> Outcome {
        let route = self.routes.find(&self.sim, &puts[0].key).await;
        let is_one_region = puts.iter().all(|Mutation { key, .. }| route.has(key));
        let protocol = match self.sim.random_below(3) {
            0 if is_one_region => CommitProtocol::OnePhase,
            1 => CommitProtocol::Async,
            _ => CommitProtocol::TwoPhase,
        };
        let (mut async_commit_ts, mut is_async) = (0, protocol == CommitProtocol::Async);
        let (mut rest, mut parts) = (puts, Vec::new());
        while let Some(Mutation { key: first, .. }) = rest.first() {
            let route = self.routes.find(&self.sim, first).await;
            let part = rest.iter().take_while(|Mutation { key, .. }| route.has(key)).count();
            parts.push(&rest[..part]);
            rest = &rest[part..];
        }
        let is_primary_late = parts.len() > 1 && self.sim.once_in(3);
        parts.rotate_left(usize::from(is_primary_late));
        let sets_bounds = self.sim.once_in(2);
        for part in parts {
            if is_primary_late && part[0].key == puts[0].key {
                self.sim.count("late primary prewrites");
                self.sim.sleep(self.sim.random_below(2 * TTL_MS)).await;
            }
            match self.prewrite(txn, puts, part, protocol, sets_bounds).await {
                Ok(PrewriteOutcome::Locked) => is_async = false,
                Ok(PrewriteOutcome::Async(at)) => async_commit_ts = async_commit_ts.max(at),
                Ok(PrewriteOutcome::Committed(at)) => return Outcome::Committed(at),
                Ok(PrewriteOutcome::Refused) => return self.rollback(txn, puts).await,
                Err(Undetermined) => return Outcome::Unknown,
            }
            if self.sim.once_in(10) {
                // The client crashes, leaving some or all of its locks.
                return Outcome::Unknown;
            }
        }

        if self.sim.once_in(6) {
            self.heartbeat_past_ttl(txn, &puts[0].key).await;
        }
        if is_async {
            self.commit_secondaries(txn, puts, async_commit_ts).await;
            return Outcome::Committed(async_commit_ts);
        }
        loop {
            let at = self.sim.timestamp().await;
            let Ok(response) = self.commit_key(txn, &puts[0].key, at).await else {
                return Outcome::Unknown;
            };
            match response {
                Ok(at) => {
                    self.commit_secondaries(txn, &puts[1..], at).await;
                    return Outcome::Committed(at);
                }
                Err(true) => {}
                Err(false) => return self.rollback(txn, puts).await,
            }
        }
    }

    /// Commits one key. `Err(true)` means that the commit timestamp expired; retry with a newer
    /// one.
    async fn commit_key(
        &self,
        txn: &OpenTxn,
        key: &Bytes,
        commit_version: u64,
    ) -> Result<Result<u64, bool>, Undetermined> {
        let request = self.routes.call(&self.sim, key, |_, context| {
            let (start_version, keys) = (txn.start, vec![key.clone()]);
            let context = Some(context);
            RequestCmd::Commit(Box::new(CommitRequest {
                context,
                start_version,
                keys,
                commit_version,
            }))
        });
        let ResponseCmd::Commit(response) = request.await? else { return Err(Undetermined) };
        Ok(match response.error {
            None => Ok(response.commit_version),
            Some(error) => Err(error.commit_ts_expired.is_some()),
        })
    }

    /// Commits the remaining keys of a decided transaction. The client may crash partway.
    async fn commit_secondaries(&self, txn: &OpenTxn, puts: &[Mutation], at: u64) {
        for Mutation { key, .. } in puts {
            if self.sim.once_in(6) {
                return;
            }
            let _ = self.commit_key(txn, key, at).await;
        }
    }

    async fn prewrite(
        &self,
        txn: &OpenTxn,
        all: &[Mutation],
        part: &[Mutation],
        protocol: CommitProtocol,
        sets_bounds: bool,
    ) -> Result<PrewriteOutcome, Undetermined> {
        // Readers may push `min_commit_ts`, and a commit beyond `max_commit_ts` falls back to 2PC.
        // TiKV's other clients set neither.
        let latest = txn.start.max(txn.for_update);
        let (min_commit_ts, max_commit_ts) = match sets_bounds {
            true => (latest + 1, latest + (MAX_COMMIT_WINDOW_MS << 18)),
            false => (0, 0),
        };
        let locked = part.iter().filter(|_| txn.for_update > 0);
        let actions =
            locked.map(|Mutation { key, .. }| match key.ends_with(INDEX_SUFFIX.as_bytes()) {
                true => PessimisticAction::SkipPessimisticCheck,
                false => PessimisticAction::DoPessimisticCheck,
            });
        let actions: Vec<i32> = actions.map(i32::from).collect();
        loop {
            let request = self.routes.call(&self.sim, &part[0].key, |_, context| {
                let is_primary = part[0].key == all[0].key;
                let secondaries = all[1..].iter().map(|Mutation { key, .. }| key.clone());
                RequestCmd::Prewrite(Box::new(PrewriteRequest {
                    context: Some(context),
                    mutations: part.to_vec(),
                    primary_lock: all[0].key.clone(),
                    start_version: txn.start,
                    lock_ttl: self.lock_ttl(txn),
                    for_update_ts: txn.for_update,
                    pessimistic_actions: actions.clone(),
                    txn_size: all.len() as u64,
                    use_async_commit: protocol == CommitProtocol::Async,
                    secondaries: secondaries
                        .filter(|_| is_primary && protocol == CommitProtocol::Async)
                        .collect(),
                    try_one_pc: protocol == CommitProtocol::OnePhase && part.len() == all.len(),
                    min_commit_ts,
                    max_commit_ts,
                    ..PrewriteRequest::default()
                }))
            });
            let ResponseCmd::Prewrite(response) = request.await? else { return Err(Undetermined) };
            let PrewriteResponse { errors, min_commit_ts, one_pc_commit_ts, .. } = *response;
            match errors.first() {
                None if one_pc_commit_ts > 0 => {
                    return Ok(PrewriteOutcome::Committed(one_pc_commit_ts));
                }
                None if min_commit_ts > 0 => return Ok(PrewriteOutcome::Async(min_commit_ts)),
                None => return Ok(PrewriteOutcome::Locked),
                Some(error) => match &error.locked {
                    Some(lock) => {
                        self.resolve(lock).await;
                    }
                    None => return Ok(PrewriteOutcome::Refused),
                },
            }
        }
    }

    /// Rolls back all keys. The outcome is unknown if any rollback fails.
    async fn rollback(&self, txn: &OpenTxn, puts: &[Mutation]) -> Outcome {
        for Mutation { key, .. } in puts {
            let request = self.routes.call(&self.sim, key, |_, context| {
                let (start_version, keys) = (txn.start, vec![key.clone()]);
                let context = Some(context);
                RequestCmd::BatchRollback(Box::new(BatchRollbackRequest {
                    context,
                    start_version,
                    keys,
                }))
            });
            match request.await {
                Ok(ResponseCmd::BatchRollback(response)) if response.error.is_none() => {}
                // Another client may have committed the transaction.
                Ok(_) | Err(Undetermined) => return Outcome::Unknown,
            }
        }
        Outcome::Aborted
    }
}
