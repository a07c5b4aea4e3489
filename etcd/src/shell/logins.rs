//! Checks passwords and tokens, against a copy of the passwords that placement keeps current.
//!
//! One password is checked at a time, so logins take one core at most, and guessing is as slow as
//! the hash. Addresses take turns, and so do the connections of each address.

use std::time::Duration;

use parking_lot::Mutex;
use quorate_budgets::ClientId;
use quorate_proto::wire::access::PasswordList;
use quorate_server::listen::Caller;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, timeout};

use crate::core::error::{Error, Result};
use crate::core::limits::Budget;
use crate::core::passwords::{BadToken, Login, Passwords};

/// The longest wait for a fresh copy of the passwords. The known one is used afterwards.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(1);

/// The passwords of a gateway.
pub(super) struct Logins {
    passwords: Mutex<Passwords>,
    /// Signals that they have changed.
    changes: watch::Sender<()>,
    /// Asks for the next fetch to begin early.
    pub(super) is_wanted: Notify,
    /// When the last successful fetch began. It is `None` in a gateway without TLS.
    pub(super) fetched: watch::Sender<Option<Instant>>,
    turn: Budget,
}

impl Logins {
    pub(super) fn new() -> Self {
        Self {
            passwords: Mutex::default(),
            changes: watch::Sender::default(),
            is_wanted: Notify::new(),
            fetched: watch::Sender::default(),
            turn: Budget::new(1),
        }
    }

    pub(super) fn revision(&self) -> u64 {
        self.passwords.lock().revision()
    }

    pub(super) fn update(&self, list: PasswordList) {
        if self.passwords.lock().update(list) {
            self.changes.send_replace(());
        }
    }

    /// Returns true if there are passwords, and the caller's connection may carry them.
    pub(super) fn apply_to(&self, caller: &Caller) -> bool {
        // The roles are fetched separately, and without them every name is an administrator's.
        caller.has_tls()
            && self.passwords.lock().any_account().is_some()
            && caller.security().has_roles()
    }

    /// Waits for a copy of the roles and passwords that has all changes up to now.
    pub(super) async fn refresh(&self) {
        let (now, mut fetched) = (Instant::now(), self.fetched.subscribe());
        self.is_wanted.notify_one();
        let fresh = fetched.wait_for(|began| began.is_none_or(|began| began >= now));
        timeout(REFRESH_TIMEOUT, fresh).await.ok();
    }

    /// Returns a token for the right password. An unknown name takes as long as a wrong password.
    /// Each `group` of connections gets equal turns.
    pub(super) async fn log_in(
        &self,
        caller: &Caller,
        group: String,
        name: &str,
        password: String,
        on_failure: impl FnOnce() + Send + 'static,
    ) -> Result<String> {
        let connection = caller.client_address().to_string().into();
        let turn = self.turn.acquire(&ClientId { caller: group.into(), connection }, 1).await?;
        let (account, other) = {
            let passwords = self.passwords.lock();
            (passwords.account(name), passwords.any_account())
        };
        let caller = caller.clone();
        // The task keeps the turn and records a failure even if the client cancels its call.
        let checked = tokio::task::spawn_blocking(move || {
            let _turn = turn;
            match &account {
                Some(known) if known.verify(&password) => return account,
                Some(_) => {}
                None => _ = std::hint::black_box(other.map(|it| it.matches_hash(&password))),
            }
            caller.security().record_failed_login(&caller, account.as_ref().map(|it| it.name()));
            on_failure();
            None
        });
        let account = checked.await.map_err(|_| Error::Stopped)?.ok_or(Error::AuthFailed)?;
        Ok(self.passwords.lock().issue(&account))
    }

    /// Checks a token. Returns `None` if passwords are not in use: etcd then ignores tokens too.
    pub(super) async fn accept(&self, caller: &Caller, token: &[u8]) -> Result<Option<Login>> {
        let token = token.strip_prefix(b"Bearer ").unwrap_or(token);
        let mut accepted = self.passwords.lock().accept(token);
        // Another gateway may have learned of a new password first.
        if matches!(accepted, Err(BadToken::Unknown)) {
            Box::pin(self.refresh()).await;
            accepted = self.passwords.lock().accept(token);
        }
        self.apply_to(caller).then(|| accepted.map_err(|_| Error::InvalidToken)).transpose()
    }

    /// Extends the life of a token, unless its password has changed.
    pub(super) fn extend(&self, login: &Login) -> Result<()> {
        let mut passwords = self.passwords.lock();
        passwords.is_current(login).then(|| passwords.extend(login)).ok_or(Error::InvalidToken)
    }

    pub(super) fn is_current(&self, login: &Login) -> bool {
        self.passwords.lock().is_current(login)
    }

    /// Waits until the password of a login changes.
    pub(super) async fn ended(&self, login: &Login) {
        self.changes.subscribe().wait_for(|()| !self.is_current(login)).await.ok();
    }
}
