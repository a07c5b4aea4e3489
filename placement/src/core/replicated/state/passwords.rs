//! The replicated passwords. Invariant: there are passwords only while there are roles, because
//! without roles every name would be an administrator's.

use quorate_engine::WriteBatch;
use quorate_proto::access::{ANONYMOUS, AccessRole, MAX_GRANTS, RoleGrant};
use quorate_proto::wire::access::{Password, PasswordList, RoleBinding};

use super::ClusterState;
use crate::core::replicated::command::CommandOutcome;
use crate::core::replicated::record::StoredRecord;

/// Maximum length of a hash, which keeps the list within one message.
const MAX_HASH_BYTES: usize = 160;

impl ClusterState {
    /// Returns the passwords, with their hashes and secrets.
    pub fn passwords(&self) -> &PasswordList {
        &self.passwords
    }

    /// Checks that `password` may be set, or removed if it has no hash.
    pub(crate) fn check_password(&self, password: &Password) -> Result<(), String> {
        let Password { name, hash, token_ttl_ms, .. } = password;
        let role = AccessRole::Read.name().to_owned();
        RoleGrant::try_from(RoleBinding { name: name.clone(), role, ..RoleBinding::default() })?;
        let exists = self.password_index(name).is_ok();
        let reason = if hash.is_empty() {
            (!exists).then(|| format!("{name:?} has no password; see `quorate password list`"))
        } else if self.roles.is_empty() {
            Some(
                "passwords need TLS and roles: give the nodes certificates (see `quorate cert \
                 --help`), and then run `quorate role grant admin=admin NAME=write:etcd:`"
                    .to_owned(),
            )
        } else if name == ANONYMOUS {
            Some(format!(
                "{ANONYMOUS} names the clients without a certificate; choose another name"
            ))
        } else if !hash.starts_with("$argon2") || hash.len() > MAX_HASH_BYTES || *token_ttl_ms == 0
        {
            Some("a password needs an Argon2 hash and a lifetime for its tokens".to_owned())
        } else {
            let is_full = !exists && self.passwords.passwords.len() >= MAX_GRANTS;
            is_full.then(|| format!("too many passwords (at most {MAX_GRANTS}); remove some"))
        };
        reason.map_or(Ok(()), Err)
    }

    pub(super) fn change_password(
        &mut self,
        password: Password,
        batch: &mut WriteBatch,
    ) -> CommandOutcome {
        if let Err(reason) = self.check_password(&password) {
            return CommandOutcome::Refused(reason);
        }
        let (found, list) = (self.password_index(&password.name), &mut self.passwords);
        list.revision = password.set_ms.max(list.revision + 1);
        match found {
            Ok(index) if password.hash.is_empty() => drop(list.passwords.remove(index)),
            Ok(index) => list.passwords[index] = password,
            Err(index) => list.passwords.insert(index, password),
        }
        StoredRecord::Passwords(list.clone()).put(batch);
        CommandOutcome::Done
    }

    fn password_index(&self, name: &str) -> Result<usize, usize> {
        self.passwords.passwords.binary_search_by(|known| known.name.as_str().cmp(name))
    }
}
