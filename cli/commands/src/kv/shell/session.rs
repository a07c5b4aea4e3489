//! What the shell keeps between commands: the selected kind of keys, and the open transaction.
//!
//! A transaction keeps its writes in memory and takes no lock before `commit`. So one that is left
//! open blocks nobody, and dropping it rolls it back.

use quorate_client::Isolation;

use crate::exit::{CliFailure, CliResult, Code};
use crate::kv::{Kv, KvKind, LazyClient, TXN_TIMEOUT};

/// The state of a shell.
pub(super) struct Session<'a> {
    cluster: &'a LazyClient,
    /// The kind that `use` has named, if any.
    kind: Option<KvKind>,
    state: State,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    /// Each command takes effect by itself.
    Idle,
    Open,
    /// A script's transaction has failed. Its remaining commands must not run without it.
    Failed,
}

impl<'a> Session<'a> {
    pub(super) fn new(cluster: &'a LazyClient, kind: Option<KvKind>) -> Self {
        KvKind::imply(kind);
        Self { cluster, kind, state: State::Idle }
    }

    pub(super) fn prompt(&self) -> &'static str {
        match (self.state, self.kind) {
            (State::Idle, None | Some(KvKind::Raw)) => "quorate",
            (State::Idle, Some(KvKind::Transactional)) => "txn",
            (State::Open | State::Failed, _) => "txn*",
        }
    }

    pub(super) fn is_open(&self) -> bool {
        self.state == State::Open
    }

    /// Runs `use`.
    pub(super) fn select(&mut self, kind: KvKind) -> CliResult {
        self.check_idle()?;
        self.kind = Some(kind);
        KvKind::imply(self.kind);
        Ok(())
    }

    /// Fails if the command cannot run in this state.
    pub(super) fn admit(&self, command: &Kv) -> CliResult {
        let is_raw_only = matches!(command, Kv::Ttl { .. } | Kv::Operation { .. });
        let refusal = match self.state {
            State::Failed => "skipped, because the transaction has failed".to_owned(),
            _ if is_raw_only && KvKind::implied() == KvKind::Transactional => {
                format!("this command is only for raw keys: {}", KvKind::Raw.advice())
            }
            State::Open if !command.can_join_transaction() => {
                "a transaction can only get, put, delete, cas, incr, scan and ls: `commit` or \
                 `rollback` first"
                    .to_owned()
            }
            State::Idle | State::Open => return Ok(()),
        };
        Err(CliFailure::error(refusal))
    }

    pub(super) async fn begin(&mut self) -> CliResult {
        self.check_idle()?;
        let deadline = self.cluster.connection.given_timeout().unwrap_or(TXN_TIMEOUT);
        let client = self.cluster.client().await?.with_deadline(deadline).awaiting_lock_release();
        let transaction = client.with_isolation(Isolation::Serializable).begin().await?;
        self.cluster.transaction.replace(Some(transaction));
        self.enter(State::Open);
        Ok(())
    }

    pub(super) async fn commit(&mut self) -> CliResult {
        let transaction = self.cluster.transaction();
        self.rollback()?;
        let transaction = transaction
            .ok_or_else(|| CliFailure::error("not committed: the transaction has failed"))?;
        transaction.commit().await.map(drop).map_err(|error| {
            let mut failure = CliFailure::from(error);
            if failure.code != Code::Degraded {
                failure.message.insert_str(0, "not committed: ");
            }
            failure
        })
    }

    pub(super) fn rollback(&mut self) -> CliResult {
        if self.state == State::Idle {
            return Err(CliFailure::error("no transaction is open: `begin` starts one"));
        }
        self.enter(State::Idle);
        Ok(())
    }

    /// Discards the transaction's writes, and refuses commands until `commit` or `rollback`.
    pub(super) fn fail(&mut self) {
        self.enter(State::Failed);
    }

    fn enter(&mut self, state: State) {
        self.state = state;
        if state != State::Open {
            self.cluster.transaction.take();
        }
        let kind = if state == State::Idle { self.kind } else { Some(KvKind::Transactional) };
        KvKind::imply(kind);
    }

    fn check_idle(&self) -> CliResult {
        match self.state {
            State::Idle => Ok(()),
            State::Open | State::Failed => {
                Err(CliFailure::error("a transaction is open: `commit` or `rollback` first"))
            }
        }
    }
}
