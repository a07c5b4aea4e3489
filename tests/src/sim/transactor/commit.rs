//! The commit protocols of a simulated client: 2PC, async commit and 1PC.

use bytes::Bytes;
use quorate_wire::kvrpcpb::prewrite_request::PessimisticAction;
use quorate_wire::kvrpcpb::{
    BatchRollbackRequest, CommitRequest, Mutation, PrewriteRequest, PrewriteResponse,
};
use quorate_wire::tikvpb::batch_commands_request::request::Cmd as RequestCmd;
use quorate_wire::tikvpb::batch_commands_response::response::Cmd as ResponseCmd;

use super::client::{RESERVED, TransactorClient, Work};
use super::lock::NOTE;
use super::routes::Open;
use crate::snapshot_isolation::Outcome;

/// The distance of `max_commit_ts` from the start timestamp, in milliseconds.
const BOUND_MS: u64 = 100;

/// A commit protocol.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Way {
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

impl TransactorClient {
    pub(super) async fn commit(&self, work: &Work, puts: &[Mutation]) -> Outcome {
        let route = self.routes.find(&self.world, &puts[0].key).await;
        let is_one_region = puts.iter().all(|Mutation { key, .. }| route.has(key));
        let way = match self.world.below(3) {
            0 if is_one_region => Way::OnePhase,
            1 => Way::Async,
            _ => Way::TwoPhase,
        };
        let (mut least, mut is_async) = (0, way == Way::Async);
        let mut rest: &[Mutation] = puts;
        while let Some(Mutation { key: first, .. }) = rest.first() {
            let route = self.routes.find(&self.world, first).await;
            let part = rest.iter().take_while(|Mutation { key, .. }| route.has(key)).count();
            match self.prewrite(work, puts, &rest[..part], way).await {
                Ok(PrewriteOutcome::Locked) => is_async = false,
                Ok(PrewriteOutcome::Async(at)) => least = least.max(at),
                Ok(PrewriteOutcome::Committed(at)) => return Outcome::Committed(at),
                Ok(PrewriteOutcome::Refused) => return self.rollback(work, puts).await,
                Err(Open) => return Outcome::Unknown,
            }
            rest = &rest[part..];
            if self.world.once_in(10) {
                // The client crashes, leaving some or all of its locks.
                return Outcome::Unknown;
            }
        }

        if self.world.once_in(6) {
            self.linger(work, &puts[0].key).await;
        }
        if is_async {
            self.finish(work, puts, least).await;
            return Outcome::Committed(least);
        }
        loop {
            let at = self.world.timestamp().await;
            let Ok(answer) = self.commit_key(work, &puts[0].key, at).await else {
                return Outcome::Unknown;
            };
            match answer {
                Ok(at) => {
                    self.finish(work, &puts[1..], at).await;
                    return Outcome::Committed(at);
                }
                Err(true) => {}
                Err(false) => return self.rollback(work, puts).await,
            }
        }
    }

    /// Commits one key. `Err(true)` means that the commit timestamp expired; retry with a newer
    /// one.
    async fn commit_key(
        &self,
        work: &Work,
        key: &Bytes,
        commit_version: u64,
    ) -> Result<Result<u64, bool>, Open> {
        let asked = self.routes.call(&self.world, key, |_, context| {
            let (start_version, keys) = (work.start, vec![key.clone()]);
            let context = Some(context);
            RequestCmd::Commit(Box::new(CommitRequest {
                context,
                start_version,
                keys,
                commit_version,
            }))
        });
        let ResponseCmd::Commit(answer) = asked.await? else { return Err(Open) };
        Ok(match answer.error {
            None => Ok(answer.commit_version),
            Some(error) => Err(error.commit_ts_expired.is_some()),
        })
    }

    /// Commits the remaining keys of a decided transaction. The client may crash partway.
    async fn finish(&self, work: &Work, puts: &[Mutation], at: u64) {
        for Mutation { key, .. } in puts {
            if self.world.once_in(6) {
                return;
            }
            let _ = self.commit_key(work, key, at).await;
        }
    }

    async fn prewrite(
        &self,
        work: &Work,
        all: &[Mutation],
        part: &[Mutation],
        way: Way,
    ) -> Result<PrewriteOutcome, Open> {
        // Like the Go client: readers may push the commit, and a late one falls back to 2PC.
        let (min_commit_ts, max_commit_ts) = match work.sets_bounds {
            true => (work.start + 1, work.start + (BOUND_MS << 18)),
            // Like the SDK: offer a commit timestamp, possibly with a delay before sending.
            false if way == Way::OnePhase && work.for_update == 0 && !self.world.once_in(4) => {
                let offered = match self.world.once_in(2) {
                    true => work.start + u64::from(RESERVED),
                    false => self.world.timestamp().await,
                };
                if self.world.once_in(2) {
                    self.world.sleep(self.world.below(300)).await;
                }
                (offered, 0)
            }
            false => (0, 0),
        };
        let offered = min_commit_ts;
        let locked = part.iter().filter(|_| work.for_update > 0);
        let actions = locked.map(|Mutation { key, .. }| match key.ends_with(NOTE.as_bytes()) {
            true => PessimisticAction::SkipPessimisticCheck,
            false => PessimisticAction::DoPessimisticCheck,
        });
        let actions: Vec<i32> = actions.map(i32::from).collect();
        loop {
            let asked = self.routes.call(&self.world, &part[0].key, |_, context| {
                let is_primary = part[0].key == all[0].key;
                let secondaries = all[1..].iter().map(|Mutation { key, .. }| key.clone());
                RequestCmd::Prewrite(Box::new(PrewriteRequest {
                    context: Some(context),
                    mutations: part.to_vec(),
                    primary_lock: all[0].key.clone(),
                    start_version: work.start,
                    lock_ttl: self.life(work),
                    for_update_ts: work.for_update,
                    pessimistic_actions: actions.clone(),
                    txn_size: all.len() as u64,
                    use_async_commit: way == Way::Async,
                    secondaries: secondaries.filter(|_| is_primary && way == Way::Async).collect(),
                    try_one_pc: way == Way::OnePhase && part.len() == all.len(),
                    min_commit_ts,
                    max_commit_ts,
                    ..PrewriteRequest::default()
                }))
            });
            let ResponseCmd::Prewrite(answer) = asked.await? else { return Err(Open) };
            let PrewriteResponse { errors, min_commit_ts, one_pc_commit_ts, .. } = *answer;
            match errors.first() {
                None if one_pc_commit_ts > 0 => {
                    let is_taken = !work.sets_bounds && one_pc_commit_ts == offered;
                    self.world.0.borrow_mut().offers_taken += u64::from(is_taken);
                    return Ok(PrewriteOutcome::Committed(one_pc_commit_ts));
                }
                None if min_commit_ts > 0 => return Ok(PrewriteOutcome::Async(min_commit_ts)),
                None => return Ok(PrewriteOutcome::Locked),
                Some(error) => match &error.locked {
                    Some(lock) => self.resolve(lock).await,
                    None => return Ok(PrewriteOutcome::Refused),
                },
            }
        }
    }

    /// Rolls back all keys. The outcome is unknown if any rollback fails.
    async fn rollback(&self, work: &Work, puts: &[Mutation]) -> Outcome {
        for Mutation { key, .. } in puts {
            let asked = self.routes.call(&self.world, key, |_, context| {
                let (start_version, keys) = (work.start, vec![key.clone()]);
                let context = Some(context);
                RequestCmd::BatchRollback(Box::new(BatchRollbackRequest {
                    context,
                    start_version,
                    keys,
                }))
            });
            match asked.await {
                Ok(ResponseCmd::BatchRollback(answer)) if answer.error.is_none() => {}
                // Another client may have committed it.
                Ok(_) | Err(Open) => return Outcome::Unknown,
            }
        }
        Outcome::Aborted
    }
}
