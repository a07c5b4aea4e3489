//! A minimal in-memory MVCC store that serves one request at a time. It is written from the
//! protocol rather than from the real store, so that the two check each other.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use quorate_proto::{
    KeyRange, Region, memcomparable,
    wire::{
        errorpb,
        kvrpcpb::{self as kv, KeyError, LockInfo, Mutation, Op, TxnContext},
        tikvpb::{
            batch_commands_request::request::Cmd as RequestCmd,
            batch_commands_response::response::Cmd as ResponseCmd,
        },
    },
};

#[derive(Default)]
pub(crate) struct Mvcc {
    keys: BTreeMap<Bytes, Key>,
    /// If true, prewrites fall back from 1PC and async commit to 2PC.
    pub(crate) falls_back: bool,
    /// The bytes of the keys and values that scans have returned.
    pub(crate) scanned_bytes: usize,
}

#[derive(Default)]
struct Key {
    lock: Option<(LockInfo, Bytes)>,
    /// The start timestamp, operation and value of each commit, by commit timestamp.
    commits: BTreeMap<u64, (u64, Op, Bytes)>,
    rollbacks: BTreeSet<u64>,
}

impl Key {
    fn own_commit(&self, start: u64) -> Option<u64> {
        self.commits.iter().find(|(_, (by, ..))| *by == start).map(|(at, _)| *at)
    }

    fn read(&self, at: u64) -> Option<(u64, &Bytes)> {
        let mut changes = self.commits.range(..=at).rev().filter(|(_, (_, op, _))| *op != Op::Lock);
        let (at, (_, op, value)) = changes.next()?;
        (*op != Op::Del).then_some((*at, value))
    }

    fn blocking_lock(&self, at: u64, context: &TxnContext) -> Option<&LockInfo> {
        let (lock, _) = self.lock.as_ref()?;
        let changes = matches!(lock.lock_type(), Op::Put | Op::Del);
        let is_resolved = context.resolved_locks.contains(&lock.lock_version);
        let checks_locks = context.isolation_level() == kv::IsolationLevel::Si;
        (checks_locks
            && changes
            && !is_resolved
            && lock.lock_version <= at
            && lock.min_commit_ts <= at)
            .then_some(lock)
    }

    /// Reads at `at`, including the values of locks that the client knows to be committed.
    fn get(&self, at: u64, context: &TxnContext) -> Result<Option<(u64, Bytes)>, KeyError> {
        let Some(lock) = self.blocking_lock(at, context) else {
            return Ok(self.read(at).map(|(at, value)| (at, value.clone())));
        };
        if context.committed_locks.contains(&lock.lock_version) {
            let value = self.lock.as_ref().unwrap().1.clone();
            return Ok((lock.lock_type() == Op::Put).then_some((0, value)));
        }
        Err(KeyError { locked: Some(lock.clone()), ..KeyError::default() })
    }

    /// Returns the row of a scan or a batch, unless the key is absent.
    fn pair(&self, key: &Bytes, at: u64, context: &TxnContext) -> Option<kv::KvPair> {
        let (error, value) = match self.get(at, context) {
            Ok(found) => (None, found?.1),
            Err(error) => (Some(error), Bytes::new()),
        };
        Some(kv::KvPair { error: error.map(Box::new), key: key.clone(), value, commit_ts: 0 })
    }

    /// Commits the lock of the transaction `start` at `commit`, or rolls it back if that is 0.
    fn end(&mut self, start: u64, commit: u64) {
        let Some((lock, value)) = self.lock.take_if(|(lock, _)| lock.lock_version == start) else {
            return;
        };
        match commit {
            0 => drop(self.rollbacks.insert(start)),
            at => drop(self.commits.insert(at, (start, lock.lock_type(), value))),
        }
    }

    /// Checks a prewrite for conflicts. For a repeated request, returns the earlier commit
    /// timestamp or `min_commit_ts`.
    fn check(&self, m: &Mutation, request: &kv::PrewriteRequest) -> Result<Option<u64>, KeyError> {
        let start = request.start_version;
        if let Some(at) = self.own_commit(start) {
            return Ok(Some(at));
        }
        match &self.lock {
            Some((lock, _))
                if lock.lock_version == start && lock.lock_type() == Op::PessimisticLock =>
            {
                assert_ne!(request.for_update_ts, 0, "optimistic prewrite of a locked key");
            }
            Some((lock, _)) if lock.lock_version == start => return Ok(Some(lock.min_commit_ts)),
            Some((lock, _)) => {
                return Err(KeyError { locked: Some(lock.clone()), ..KeyError::default() });
            }
            None => {}
        }
        let key = m.key.clone();
        let newest = self.commits.last_key_value().map_or(0, |(at, _)| *at);
        if self.rollbacks.contains(&start) || newest > start {
            let conflict = Some(kv::WriteConflict { key, ..kv::WriteConflict::default() });
            return Err(KeyError { conflict, ..KeyError::default() });
        }
        let exists = self.read(u64::MAX).is_some();
        if exists && m.op() == Op::Insert {
            let already_exist = Some(kv::AlreadyExist { key });
            return Err(KeyError { already_exist, ..KeyError::default() });
        }
        if exists && m.assertion() == kv::Assertion::NotExist {
            let assertion_failed = Some(kv::AssertionFailed { key, ..Default::default() });
            return Err(KeyError { assertion_failed, ..KeyError::default() });
        }
        Ok(None)
    }
}

impl Mvcc {
    /// Adds a committed version of `key`.
    pub(crate) fn add_version(&mut self, key: &'static str, commit_ts: u64) {
        let version = (commit_ts - 1, Op::Put, Bytes::from("value"));
        self.keys.entry(key.into()).or_default().commits.insert(commit_ts, version);
    }

    fn key(&mut self, key: &Bytes) -> &mut Key {
        self.keys.entry(key.clone()).or_default()
    }

    /// Returns the locked keys.
    pub(crate) fn locked_keys(&self) -> Vec<&Bytes> {
        self.keys.iter().filter(|(_, key)| key.lock.is_some()).map(|(key, _)| key).collect()
    }

    pub(crate) fn serve(&mut self, command: RequestCmd, fresh_ts: u64) -> ResponseCmd {
        match command {
            RequestCmd::Get(m) => {
                let context = m.context.unwrap();
                ResponseCmd::Get(Box::new(match self.key(&m.key).get(m.version, &context) {
                    Ok(Some((commit_ts, value))) => {
                        kv::GetResponse { commit_ts, value, ..Default::default() }
                    }
                    Ok(None) => kv::GetResponse { not_found: true, ..Default::default() },
                    Err(error) => {
                        kv::GetResponse { error: Some(error.into()), ..Default::default() }
                    }
                }))
            }
            RequestCmd::BatchGet(m) => {
                let context = m.context.unwrap();
                let found =
                    m.keys.iter().filter_map(|key| self.key(key).pair(key, m.version, &context));
                let pairs = found.collect();
                ResponseCmd::BatchGet(Box::new(kv::BatchGetResponse {
                    pairs,
                    ..Default::default()
                }))
            }
            RequestCmd::Scan(m) => {
                let (start, end) = scan_bounds(&m);
                let (context, range) =
                    (m.context.clone().unwrap(), KeyRange::new(start.clone(), end.clone()));
                let inside = self.keys.iter().filter(|(key, _)| range.contains(key));
                let found = inside.filter_map(|(key, state)| state.pair(key, m.version, &context));
                let mut pairs: Vec<_> = found.collect();
                if m.reverse {
                    pairs.reverse();
                }
                pairs.truncate(m.limit as usize);
                pairs.iter_mut().filter(|_| m.key_only).for_each(|pair| pair.value.clear());
                self.scanned_bytes +=
                    pairs.iter().map(|it| it.key.len() + it.value.len()).sum::<usize>();
                ResponseCmd::Scan(Box::new(kv::ScanResponse { pairs, ..Default::default() }))
            }
            RequestCmd::Prewrite(m) => ResponseCmd::Prewrite(self.prewrite(*m, fresh_ts).into()),
            RequestCmd::Commit(m) => ResponseCmd::Commit(self.commit(&m).into()),
            RequestCmd::BatchRollback(m) => {
                for key in &m.keys {
                    let key = self.key(key);
                    assert_eq!(
                        key.own_commit(m.start_version),
                        None,
                        "rollback of a committed transaction"
                    );
                    key.end(m.start_version, 0);
                    key.rollbacks.insert(m.start_version);
                }
                ResponseCmd::BatchRollback(Box::default())
            }
            RequestCmd::PessimisticLock(m) => {
                ResponseCmd::PessimisticLock(self.pessimistic_lock(&m).into())
            }
            RequestCmd::PessimisticRollback(m) => {
                for key in &m.keys {
                    self.key(key).lock.take_if(|(lock, _)| {
                        lock.lock_version == m.start_version
                            && lock.lock_type() == Op::PessimisticLock
                    });
                }
                ResponseCmd::PessimisticRollback(Box::default())
            }
            RequestCmd::TxnHeartBeat(m) => {
                if let Some((lock, _)) = &mut self.key(&m.primary_lock).lock
                    && lock.lock_version == m.start_version
                {
                    lock.lock_ttl = lock.lock_ttl.max(m.advise_lock_ttl);
                }
                ResponseCmd::TxnHeartBeat(Box::default())
            }
            RequestCmd::CheckTxnStatus(m) => ResponseCmd::CheckTxnStatus(self.status(&m).into()),
            RequestCmd::CheckSecondaryLocks(m) => {
                let mut response = kv::CheckSecondaryLocksResponse::default();
                for key in &m.keys {
                    let key = self.key(key);
                    // A key that is only locked pessimistically is rolled back.
                    key.lock.take_if(|(lock, _)| {
                        lock.lock_version == m.start_version
                            && lock.lock_type() == Op::PessimisticLock
                    });
                    match &key.lock {
                        Some((lock, _)) if lock.lock_version == m.start_version => {
                            response.locks.push(lock.clone());
                        }
                        _ => {
                            response.locks.clear();
                            match key.own_commit(m.start_version) {
                                Some(at) => response.commit_ts = at,
                                None => drop(key.rollbacks.insert(m.start_version)),
                            }
                            break;
                        }
                    }
                }
                ResponseCmd::CheckSecondaryLocks(response.into())
            }
            RequestCmd::ResolveLock(m) => {
                assert!(!m.keys.is_empty(), "unexpected region-wide ResolveLock (no keys)");
                m.keys.iter().for_each(|key| self.key(key).end(m.start_version, m.commit_version));
                ResponseCmd::ResolveLock(Box::default())
            }
            RequestCmd::ScanLock(m) => {
                let range = KeyRange::new(m.start_key, m.end_key);
                let inside = self.keys.iter().filter(|(key, _)| range.contains(key));
                let locks = inside.filter_map(|(_, key)| Some(key.lock.as_ref()?.0.clone()));
                let locks = locks.take(m.limit as usize).collect();
                ResponseCmd::ScanLock(Box::new(kv::ScanLockResponse {
                    locks,
                    ..Default::default()
                }))
            }
            other => panic!("unexpected request from the client: {other:?}"),
        }
    }

    fn prewrite(&mut self, m: kv::PrewriteRequest, fresh_ts: u64) -> kv::PrewriteResponse {
        let checked =
            m.mutations.iter().map(|mutation| self.key(&mutation.key).check(mutation, &m));
        let checked: Vec<_> = checked.collect();
        let errors: Vec<_> = checked.iter().filter_map(|result| result.clone().err()).collect();
        if !errors.is_empty() {
            return kv::PrewriteResponse { errors, ..Default::default() };
        }
        let repeated = checked.iter().flatten().flatten().max().copied();
        let wants_fast_commit = m.try_one_pc || m.use_async_commit;
        let at =
            if wants_fast_commit && !self.falls_back { repeated.unwrap_or(fresh_ts) } else { 0 };
        for (mutation, _) in m.mutations.iter().zip(&checked).filter(|(_, done)| **done == Ok(None))
        {
            let lock = LockInfo {
                primary_lock: m.primary_lock.clone(),
                lock_version: m.start_version,
                key: mutation.key.clone(),
                lock_ttl: m.lock_ttl,
                lock_type: if mutation.op() == Op::Insert { Op::Put.into() } else { mutation.op },
                use_async_commit: m.use_async_commit && at > 0,
                min_commit_ts: at.max(m.min_commit_ts),
                secondaries: m.secondaries.clone(),
                ..LockInfo::default()
            };
            let key = self.key(&mutation.key);
            key.lock = Some((lock, mutation.value.clone()));
            if m.try_one_pc && at > 0 {
                key.end(m.start_version, at);
            }
        }
        match m.try_one_pc {
            true => kv::PrewriteResponse { one_pc_commit_ts: at, ..Default::default() },
            false => kv::PrewriteResponse { min_commit_ts: at, ..Default::default() },
        }
    }

    /// Locks a single key pessimistically and returns its value.
    fn pessimistic_lock(&mut self, m: &kv::PessimisticLockRequest) -> kv::PessimisticLockResponse {
        let key = &m.mutations[0].key;
        let state = self.key(key);
        if state.rollbacks.contains(&m.start_version) {
            let abort = format!("transaction {} was rolled back on key k", m.start_version);
            let errors = vec![KeyError { abort, ..KeyError::default() }];
            return kv::PessimisticLockResponse { errors, ..Default::default() };
        }
        let other = state.lock.as_ref().filter(|(lock, _)| lock.lock_version != m.start_version);
        let locked = other.map(|(lock, _)| lock.clone());
        let has_newer_commit =
            state.commits.last_key_value().is_some_and(|(at, _)| *at > m.for_update_ts);
        let conflict = has_newer_commit.then(kv::WriteConflict::default);
        if locked.is_some() || has_newer_commit {
            let errors = vec![KeyError { locked, conflict, ..KeyError::default() }];
            return kv::PessimisticLockResponse { errors, ..Default::default() };
        }
        let lock = LockInfo {
            primary_lock: m.primary_lock.clone(),
            lock_version: m.start_version,
            key: key.clone(),
            lock_ttl: m.lock_ttl,
            lock_type: Op::PessimisticLock.into(),
            lock_for_update_ts: m.for_update_ts,
            ..LockInfo::default()
        };
        // A lock keeps its primary unless the request is newer.
        state.lock.take_if(|(held, _)| {
            held.lock_type() == Op::PessimisticLock && held.lock_for_update_ts < m.for_update_ts
        });
        state.lock.get_or_insert((lock, Bytes::new()));
        let value = state.read(u64::MAX).map(|(_, value)| value.clone());
        let (not_founds, values) = (vec![value.is_none()], vec![value.unwrap_or_default()]);
        kv::PessimisticLockResponse { values, not_founds, ..Default::default() }
    }

    fn commit(&mut self, m: &kv::CommitRequest) -> kv::CommitResponse {
        let mut commit_version = m.commit_version;
        for key in &m.keys {
            let state = self.key(key);
            let error = match &state.lock {
                Some((lock, _)) if lock.lock_version == m.start_version => {
                    (lock.min_commit_ts > m.commit_version).then(|| KeyError {
                        commit_ts_expired: Some(kv::CommitTsExpired::default()),
                        ..KeyError::default()
                    })
                }
                _ => match state.own_commit(m.start_version) {
                    Some(at) => {
                        commit_version = at;
                        None
                    }
                    None => Some(KeyError {
                        txn_lock_not_found: Some(kv::TxnLockNotFound { key: key.clone() }),
                        ..KeyError::default()
                    }),
                },
            };
            if error.is_some() {
                return kv::CommitResponse { error, ..Default::default() };
            }
        }
        m.keys.iter().for_each(|key| self.key(key).end(m.start_version, m.commit_version));
        kv::CommitResponse { commit_version, ..Default::default() }
    }

    fn status(&mut self, m: &kv::CheckTxnStatusRequest) -> kv::CheckTxnStatusResponse {
        let mut response = kv::CheckTxnStatusResponse::default();
        let key = self.key(&m.primary_key);
        let Some((lock, _)) = key.lock.as_mut().filter(|(lock, _)| lock.lock_version == m.lock_ts)
        else {
            match key.own_commit(m.lock_ts) {
                Some(at) => response.commit_version = at,
                None if key.rollbacks.contains(&m.lock_ts) => {}
                None if m.rollback_if_not_exist => {
                    key.rollbacks.insert(m.lock_ts);
                    response.action = kv::Action::LockNotExistRollback.into();
                }
                None => {
                    let txn_not_found = Some(kv::TxnNotFound::default());
                    response.error = Some(KeyError { txn_not_found, ..KeyError::default() });
                }
            }
            return response;
        };
        let is_async_commit = lock.use_async_commit && !m.force_sync_commit;
        if !is_async_commit && (lock.lock_version >> 18) + lock.lock_ttl < m.current_ts >> 18 {
            key.end(m.lock_ts, 0);
            response.action = kv::Action::TtlExpireRollback.into();
            return response;
        }
        if !is_async_commit && m.caller_start_ts > 0 {
            lock.min_commit_ts = lock.min_commit_ts.max(m.caller_start_ts + 1);
            response.action = kv::Action::MinCommitTsPushed.into();
        }
        (response.lock_ttl, response.lock_info) = (lock.lock_ttl, Some(lock.clone()));
        response
    }
}

/// Rounds a region's boundaries up to valid memcomparable keys, which transactional clients can
/// decode. Returns `None` if the region can contain no transactional key.
pub(crate) fn round_boundaries(region: Region) -> Option<Region> {
    let range = memcomparable::round(&region.range)?;
    Some(Region { range, ..region })
}

macro_rules! kinds {
    ($($kind:ident $response:ident |$m:ident| $keys:expr,)*) => {
        pub(crate) fn is_transactional(command: &RequestCmd) -> bool {
            matches!(command, $(RequestCmd::$kind(_))|*)
        }

        /// Returns the context, and the memcomparable key range that the region must cover.
        pub(crate) fn context_and_range(command: &RequestCmd) -> (kv::Context, KeyRange) {
            let (context, (start, end)) = match command {
                $(RequestCmd::$kind($m) => ($m.context.clone().unwrap(), $keys),)*
                other => panic!("unexpected request from the client: {other:?}"),
            };
            let TxnContext { region_id, region_epoch, peer, .. } = context;
            let context = kv::Context { region_id, region_epoch, peer, ..Default::default() };
            (context, KeyRange::new(start, end))
        }

        pub(crate) fn refuse(command: &RequestCmd, error: Option<Box<errorpb::Error>>) -> ResponseCmd {
            match command {
                $(RequestCmd::$kind(_) => {
                    let reply = kv::$response { region_error: error, ..Default::default() };
                    ResponseCmd::$kind(reply.into())
                })*
                other => panic!("unexpected request from the client: {other:?}"),
            }
        }
    };
}

fn covering_range<'a>(keys: impl IntoIterator<Item = &'a Bytes>) -> (Vec<u8>, Vec<u8>) {
    let mut keys: Vec<_> = keys.into_iter().map(|key| memcomparable::encode(key)).collect();
    keys.sort();
    let mut end = keys.last().unwrap().clone();
    end.push(0);
    (keys.swap_remove(0), end)
}

fn range(start: &Bytes, end: &Bytes) -> (Vec<u8>, Vec<u8>) {
    let end = if end.is_empty() { Vec::new() } else { memcomparable::encode(end) };
    (memcomparable::encode(start), end)
}

/// Returns the lower and the upper bound of a scan.
fn scan_bounds(m: &kv::ScanRequest) -> (&Bytes, &Bytes) {
    if m.reverse { (&m.end_key, &m.start_key) } else { (&m.start_key, &m.end_key) }
}

kinds! {
    BatchGet BatchGetResponse |m| covering_range(&m.keys),
    Get GetResponse |m| covering_range([&m.key]),
    Scan ScanResponse |m| range(scan_bounds(m).0, scan_bounds(m).1),
    // An atomic write has no mutations.
    Prewrite PrewriteResponse |m| match m.mutations.is_empty() {
        true => covering_range([&m.primary_lock]),
        false => covering_range(m.mutations.iter().map(|it| &it.key)),
    },
    Commit CommitResponse |m| covering_range(&m.keys),
    BatchRollback BatchRollbackResponse |m| covering_range(&m.keys),
    PessimisticLock PessimisticLockResponse |m| covering_range(m.mutations.iter().map(|it| &it.key)),
    PessimisticRollback PessimisticRollbackResponse |m| covering_range(&m.keys),
    TxnHeartBeat TxnHeartBeatResponse |m| covering_range([&m.primary_lock]),
    CheckTxnStatus CheckTxnStatusResponse |m| covering_range([&m.primary_key]),
    CheckSecondaryLocks CheckSecondaryLocksResponse |m| covering_range(&m.keys),
    ResolveLock ResolveLockResponse |m| covering_range(&m.keys),
    ScanLock ScanLockResponse |m| range(&m.start_key, &m.end_key),
}
