//! Mutants (deliberate bugs that the simulator must detect) of the transactional and raw APIs,
//! injected by altering requests, responses, Raft commands and placement's instructions to stores
//! in transit. Most reproduce bugs that other systems have had.

use std::collections::BTreeSet;

use bytes::{Bytes, BytesMut};
use prost::Message;
use quorate_engine::Cf;
use quorate_proto::wire::command::{Command, StoredLock, Write, stored_lock};
use quorate_proto::wire::kvrpcpb::{Action, IsolationLevel, ResolveLockRequest};
use quorate_proto::wire::placement::StoreOrders;
use quorate_proto::wire::tikvpb::batch_commands_request::request::Cmd as RequestCmd;
use quorate_proto::wire::tikvpb::batch_commands_response::response::Cmd as ResponseCmd;
use quorate_proto::{RegionId, Tso, memcomparable};
use quorate_store::core::format::command::Commands;

use super::cx::SimContext;
use super::mutant::Mutant;
use super::transactor::all_keys;

/// Mutates a client's request to a store.
pub(super) fn mutate_request(request: &mut RequestCmd, cx: &SimContext) {
    match request {
        RequestCmd::Once(req) => {
            let Some(RequestCmd::Increment(write)) =
                req.write.as_ref().and_then(|it| it.cmd.clone())
            else {
                return;
            };
            let (context, id) = (write.context.unwrap_or_default(), req.id.get_or_insert_default());
            let mut scope_id_to =
                |scope: u64| id.client = [&id.client, &scope.to_be_bytes()[..]].concat().into();
            if cx.has_mutant(Mutant::OperationIdsLostInSplit) {
                scope_id_to(context.region_epoch.unwrap_or_default().version);
            } else if cx.has_mutant(Mutant::OperationIdsNotReplicated) {
                scope_id_to(context.peer.unwrap_or_default().store_id);
            } else if cx.has_mutant(Mutant::OperationIdIgnored) {
                *request = RequestCmd::Increment(write);
            }
        }
        RequestCmd::CheckTxnStatus(req) if cx.has_mutant(Mutant::AsyncCommitRolledBack) => {
            req.force_sync_commit = true;
        }
        RequestCmd::Prewrite(req) if cx.has_mutant(Mutant::PrimaryOmitsSecondary) => {
            req.secondaries.pop();
        }
        RequestCmd::Prewrite(req) if cx.has_mutant(Mutant::PessimisticLockLost) => {
            req.pessimistic_actions.clear();
        }
        RequestCmd::Prewrite(req) if cx.has_mutant(Mutant::ConflictUnchecked) => {
            req.for_update_ts = req.for_update_ts.max(req.start_version);
        }
        RequestCmd::Get(req)
            if cx.has_mutant(Mutant::MaxTsReadSkipsAsyncLocks) && req.version == u64::MAX =>
        {
            req.context.get_or_insert_default().set_isolation_level(IsolationLevel::Rc);
        }
        RequestCmd::PessimisticLock(req) if cx.has_mutant(Mutant::StaleValueAfterConflict) => {
            req.return_values = req.for_update_ts == req.start_version;
        }
        RequestCmd::CheckTxnStatus(req) if cx.has_mutant(Mutant::StatusCheckedOnSecondary) => {
            (req.verify_is_primary, req.resolving_pessimistic_lock) = (false, false);
        }
        RequestCmd::CheckTxnStatus(req) if cx.has_mutant(Mutant::FormerPrimaryRolledBack) => {
            req.resolving_pessimistic_lock = false;
        }
        RequestCmd::CheckTxnStatus(req) if cx.has_mutant(Mutant::LatePrimaryRolledBack) => {
            req.rollback_if_not_exist = true;
        }
        RequestCmd::PessimisticLock(req) if cx.has_mutant(Mutant::OrphanedLocksNeverExpire) => {
            req.lock_ttl = u32::MAX.into();
        }
        // Only half of the requests, so that transactions still make progress.
        RequestCmd::CheckTxnStatus(req)
            if cx.has_mutant(Mutant::LockResolutionRollsBackRegion)
                && req.resolving_pessimistic_lock
                && (req.current_ts >> 18).is_multiple_of(2) =>
        {
            let (context, start_version) = (req.context.take(), req.lock_ts);
            // List the keys, because a store verifies a rollback that has none.
            let region =
                context.as_ref().and_then(|it| cx.checks.newest_region(RegionId(it.region_id)));
            let is_in_region = |key: &Bytes| {
                region.as_ref().is_some_and(|it| it.range.contains(&memcomparable::encode(key)))
            };
            let keys = all_keys(cx.settings.accounts).filter(is_in_region).collect();
            let all = ResolveLockRequest { context, keys, start_version, ..Default::default() };
            *request = RequestCmd::ResolveLock(Box::new(all));
        }
        _ => {}
    }
}

/// Returns the commit timestamp that the client proposes in a prewrite, if any.
pub(super) fn offered_commit_ts(request: &RequestCmd) -> Option<Tso> {
    let RequestCmd::Prewrite(req) = request else { return None };
    (req.max_commit_ts == 0 && req.min_commit_ts > 0).then_some(Tso(req.min_commit_ts))
}

/// Mutates a store's response.
pub(super) fn mutate_response(mut response: ResponseCmd, cx: &SimContext) -> ResponseCmd {
    match &mut response {
        ResponseCmd::Watch(it)
            if cx.has_mutant(Mutant::WatchMissesChangeAtSplit)
                && it.next.len() > 1
                && !it.changes.is_empty() =>
        {
            it.next.iter_mut().for_each(|cursor| cursor.revision += 1);
        }
        ResponseCmd::Watch(it) if cx.has_mutant(Mutant::WatchRepeatsLastChange) => {
            it.changes.iter_mut().for_each(|change| change.revision -= 1);
        }
        ResponseCmd::Prewrite(it) if cx.has_mutant(Mutant::FallbackReportedAsAsync) => {
            it.min_commit_ts = it.min_commit_ts.max(1);
        }
        ResponseCmd::Prewrite(it) if cx.has_mutant(Mutant::PrewriteIgnoresRollback) => {
            let conflict = it.errors.first().and_then(|error| error.conflict.as_ref());
            if let Some(own) = conflict.filter(|conflict| conflict.conflict_ts == conflict.start_ts)
            {
                it.one_pc_commit_ts = own.start_ts;
                it.errors.clear();
            }
        }
        ResponseCmd::CheckTxnStatus(it) if cx.has_mutant(Mutant::AsyncLocksOrphaned) => {
            it.lock_info.iter_mut().for_each(|lock| lock.use_async_commit = false);
        }
        ResponseCmd::CheckTxnStatus(it)
            if cx.has_mutant(Mutant::UnknownTransactionFails)
                && it.action() == Action::LockNotExistRollback =>
        {
            it.error.get_or_insert_default().txn_not_found = Some(Default::default());
        }
        ResponseCmd::Scan(it) if cx.has_mutant(Mutant::ScanSkipsLocks) => {
            it.pairs.retain(|pair| pair.error.is_none())
        }
        ResponseCmd::BatchGet(it) if cx.has_mutant(Mutant::LockedRowsDropped) => {
            it.pairs.retain(|pair| pair.error.is_none())
        }
        _ => {}
    }
    response
}

/// Mutates the commands that a transactional request proposes.
pub(super) fn mutate_proposal(data: Bytes, cx: &SimContext) -> Bytes {
    let command_mutants = [
        Mutant::RollbackRecordNotWritten,
        Mutant::CommitWithoutStartTs,
        Mutant::PessimisticLockLost,
        Mutant::AppliedInAnyTerm,
        Mutant::SafePointNotEnforced,
        Mutant::GcResurrectsDeletedValue,
        Mutant::BatchCoalescesVersions,
        Mutant::BatchIgnoresPredecessors,
        Mutant::AdditionAppliedTwice,
    ];
    if !command_mutants.into_iter().any(|mutant| cx.has_mutant(mutant)) {
        return data;
    }
    let mut changed = BytesMut::new();
    for mut command in Commands::new(data).flatten() {
        mutate_command(&mut command, cx);
        mutate_batch(&mut command.writes, cx);
        command.encode_length_delimited(&mut changed).expect("the buffer grows as needed");
    }
    changed.freeze()
}

/// Mutates the commit records of a batch of blind commits. A record's key ends with its commit
/// timestamp, and its value has a kind, the start timestamp and then the user's value.
fn mutate_batch(writes: &mut Vec<Write>, cx: &SimContext) {
    let committed_key = |write: &Write| {
        (is_in(write, Cf::Write) && !write.delete).then(|| write.key.slice(..write.key.len() - 8))
    };
    if cx.has_mutant(Mutant::BatchCoalescesVersions) {
        let mut seen = BTreeSet::new();
        writes.reverse();
        writes.retain(|write| committed_key(write).is_none_or(|key| seen.insert(key)));
        writes.reverse();
    }
    let is_sum =
        |write: &Write| committed_key(write).is_some_and(|key| key.starts_with(b"counter"));
    let mut first_sum = None;
    for write in writes.iter_mut().filter(|write| is_sum(write)) {
        if cx.has_mutant(Mutant::BatchIgnoresPredecessors) {
            let sum = first_sum.get_or_insert_with(|| write.value.slice(9..));
            write.value = [&write.value[..9], &sum[..]].concat().into();
        }
        if cx.has_mutant(Mutant::AdditionAppliedTwice) {
            write.value = [&write.value[..1], &[0; 8], &write.value[9..]].concat().into();
        }
    }
}

fn mutate_command(command: &mut Command, cx: &SimContext) {
    if cx.has_mutant(Mutant::RollbackRecordNotWritten) {
        command.writes.retain(|write| !is_in(write, Cf::Rollback));
    }
    if cx.has_mutant(Mutant::PessimisticLockLost) {
        command.writes.retain(|write| !is_pessimistic(write));
    }
    if cx.has_mutant(Mutant::CommitWithoutStartTs) {
        // Skip records with a long value, which is looked up by the start timestamp.
        let can_drop_start_ts =
            |write: &&mut Write| is_in(write, Cf::Write) && !write.value.starts_with(b"V");
        for write in command.writes.iter_mut().filter(can_drop_start_ts) {
            let mut value = write.value.to_vec();
            value.iter_mut().skip(1).take(8).for_each(|byte| *byte = 0);
            write.value = value.into();
        }
    }
    if cx.has_mutant(Mutant::GcResurrectsDeletedValue) {
        // Keep the version that GC removes just before a delete marker. The marker is recognized by
        // its position: it is the only record of a key that is removed after older versions.
        let all = std::mem::take(&mut command.writes);
        let is_collected = |write: &Write| is_in(write, Cf::Write) && write.delete;
        let escapes_gc = |at: usize| {
            is_collected(&all[at])
                && all.get(at + 1).is_some_and(|next| is_collected(next) && next.key < all[at].key)
        };
        command.writes =
            (0..all.len()).filter(|at| !escapes_gc(*at)).map(|at| all[at].clone()).collect();
    }
    if cx.has_mutant(Mutant::AppliedInAnyTerm) {
        command.term = 0;
    }
    if cx.has_mutant(Mutant::SafePointNotEnforced) {
        command.safe_point = 0;
    }
}

fn is_in(write: &Write, cf: Cf) -> bool {
    Cf::from_number(write.family) == Some(cf)
}

fn is_pessimistic(write: &Write) -> bool {
    let lock = StoredLock::decode(write.value.clone());
    is_in(write, Cf::Lock)
        && !write.delete
        && lock.is_ok_and(|lock| lock.kind() == stored_lock::Kind::Pessimistic)
}

/// Mutates placement's instructions to a store.
pub(super) fn mutate_orders(orders: &mut StoreOrders, cx: &SimContext) {
    if let Some(points) =
        orders.safe_points.as_mut().filter(|_| cx.has_mutant(Mutant::GcBeforeLocksResolved))
    {
        points.gc = points.txn;
    }
}
