//! Passwords, and the tokens that they buy (`docs/design/etcd.md#passwords`).
//!
//! A token holds a name and a time, signed with the secret of that name's password. So every gateway
//! can check it, and a new password ends it. As in etcd, each use extends its life on the server
//! that sees the use. The only clock is placement's, which arrives with the passwords.

use std::collections::BTreeMap;
use std::sync::Arc;

use argon2::{Argon2, PasswordHash, PasswordHasher as _, PasswordVerifier as _};
use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use parking_lot::Mutex;
use quorate_proto::wire::access::{Password, PasswordList};

/// Maximum length of a password.
pub const MAX_PASSWORD_BYTES: usize = 1_024;

/// Hashes a password with Argon2id and the library's default cost, which is OWASP's advice.
pub fn hash(password: &str, salt: [u8; 16]) -> String {
    let hash = Argon2::default().hash_password_with_salt(password.as_bytes(), &salt);
    hash.expect("the default parameters are valid").to_string()
}

/// A name with its password.
pub struct Account {
    password: Password,
    /// Signs the tokens.
    key: [u8; 32],
    /// A quick hash of the password, once a login has shown it. etcd's Go client logs in for every
    /// stream, so after a gateway's restart thousands of logins repeat the same password.
    proved: Mutex<Option<blake3::Hash>>,
}

impl Account {
    /// Returns the account's name.
    pub fn name(&self) -> &str {
        &self.password.name
    }

    /// Checks a password. Blocks for tens of milliseconds, unless it was right before.
    pub fn verify(&self, password: &str) -> bool {
        let key = blake3::derive_key("quorate etcd proved password", &self.key);
        let quick = Some(blake3::keyed_hash(&key, password.as_bytes()));
        let is_right = *self.proved.lock() == quick;
        let is_right = is_right || self.matches_hash(password);
        if is_right {
            *self.proved.lock() = quick;
        }
        is_right
    }

    /// Checks a password against the slow hash.
    pub fn matches_hash(&self, password: &str) -> bool {
        PasswordHash::new(&self.password.hash)
            .is_ok_and(|hash| Argon2::default().verify_password(password.as_bytes(), &hash).is_ok())
    }

    fn sign(&self, issued: [u8; 8]) -> blake3::Hash {
        blake3::keyed_hash(&self.key, &[&issued, self.name().as_bytes()].concat())
    }
}

/// A token that has been accepted.
#[derive(Clone)]
pub struct Login {
    /// The account at that time.
    pub account: Arc<Account>,
    signature: [u8; 32],
}

impl Login {
    /// Returns true if both have the same token and account.
    pub fn is_same(&self, other: &Self) -> bool {
        self.signature == other.signature && Arc::ptr_eq(&self.account, &other.account)
    }
}

/// Why a token is not accepted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BadToken {
    /// It is malformed or has expired.
    Invalid,
    /// No known password has signed it. A newer one may have.
    Unknown,
}

/// The passwords that a gateway knows, and the tokens that it has seen in use.
#[derive(Default)]
pub struct Passwords {
    revision: u64,
    now_ms: u64,
    accounts: BTreeMap<String, Arc<Account>>,
    /// When each used token expires, by its signature.
    expiries_ms: BTreeMap<[u8; 32], u64>,
}

impl Passwords {
    /// Returns the revision to pass to placement.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Adopts placement's response. Returns whether the passwords have changed.
    pub fn update(&mut self, PasswordList { revision, passwords, now_ms }: PasswordList) -> bool {
        self.now_ms = now_ms;
        self.expiries_ms.retain(|_, expiry_ms| *expiry_ms > now_ms);
        if std::mem::replace(&mut self.revision, revision) == revision {
            return false;
        }
        let mut before = std::mem::take(&mut self.accounts);
        // Without its secret, anyone could sign the tokens of a password.
        for password in passwords.into_iter().filter(|it| !it.secret.is_empty()) {
            let kept = before.remove(&password.name).filter(|it| it.password == password);
            let account = kept.unwrap_or_else(|| {
                let key = blake3::derive_key("quorate etcd token", &password.secret);
                Arc::new(Account { password, key, proved: Mutex::default() })
            });
            self.accounts.insert(account.name().to_owned(), account);
        }
        true
    }

    /// Returns the account of a name.
    pub fn account(&self, name: &str) -> Option<Arc<Account>> {
        self.accounts.get(name).cloned()
    }

    /// Returns some account, or `None` if there are no passwords.
    pub fn any_account(&self) -> Option<Arc<Account>> {
        self.accounts.values().next().cloned()
    }

    /// Returns a new token.
    pub fn issue(&self, account: &Account) -> String {
        let issued = self.now_ms.to_be_bytes();
        let signature = account.sign(issued);
        let parts = [&issued, &signature.as_bytes()[..], account.name().as_bytes()];
        BASE64_URL_SAFE_NO_PAD.encode(parts.concat())
    }

    /// Checks a token, and extends its life.
    pub fn accept(&mut self, token: &[u8]) -> Result<Login, BadToken> {
        let token = BASE64_URL_SAFE_NO_PAD.decode(token).map_err(|_| BadToken::Invalid)?;
        let (issued, rest) = token.split_first_chunk().ok_or(BadToken::Invalid)?;
        let (signature, name) = rest.split_first_chunk().ok_or(BadToken::Invalid)?;
        let account = self.account(&String::from_utf8_lossy(name));
        // The comparison of two hashes takes constant time.
        let account = account.filter(|it| it.sign(*issued) == blake3::Hash::from(*signature));
        let account = account.ok_or(BadToken::Unknown)?;
        let age_ms = self.now_ms.saturating_sub(u64::from_be_bytes(*issued));
        if age_ms >= account.password.token_ttl_ms && !self.expiries_ms.contains_key(signature) {
            return Err(BadToken::Invalid);
        }
        let login = Login { account, signature: *signature };
        self.extend(&login);
        Ok(login)
    }

    /// Extends the life of a token for a further use.
    pub fn extend(&mut self, Login { account, signature }: &Login) {
        let expiry_ms = self.now_ms.saturating_add(account.password.token_ttl_ms);
        self.expiries_ms.insert(*signature, expiry_ms);
    }

    /// Returns false if the password of a login has changed or is removed.
    pub fn is_current(&self, login: &Login) -> bool {
        self.accounts.get(login.account.name()).is_some_and(|it| Arc::ptr_eq(it, &login.account))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TTL_MS: u64 = 300;

    /// Returns a list with these names and the bytes of their secrets.
    fn list(revision: u64, now_ms: u64, secrets: &[(&str, u8)]) -> PasswordList {
        let password = |(name, secret): &(&str, u8)| Password {
            name: (*name).to_owned(),
            secret: vec![*secret; 32].into(),
            token_ttl_ms: TTL_MS,
            ..Password::default()
        };
        PasswordList { revision, passwords: secrets.iter().map(password).collect(), now_ms }
    }

    fn gateway(secrets: &[(&str, u8)]) -> Passwords {
        let mut passwords = Passwords::default();
        assert!(passwords.update(list(1, 1_000, secrets)));
        passwords
    }

    fn token(passwords: &Passwords, name: &str) -> Vec<u8> {
        passwords.issue(&passwords.account(name).unwrap()).into()
    }

    #[test]
    fn a_token_works_on_every_gateway_and_lives_on_where_it_is_used() {
        let [mut busy, mut other] = [(); 2].map(|()| gateway(&[("app", 1)]));
        let token = token(&other, "app");
        for now_ms in [1_299, 1_598, 1_897] {
            assert!(!busy.update(list(1, now_ms, &[])));
            assert_eq!(busy.accept(&token).unwrap().account.name(), "app");
        }
        other.update(list(1, 1_300, &[]));
        assert_eq!(other.accept(&token).err(), Some(BadToken::Invalid));
        busy.update(list(1, 1_897 + TTL_MS, &[]));
        assert_eq!(busy.accept(&token).err(), Some(BadToken::Invalid));
    }

    #[test]
    fn a_new_password_ends_only_the_tokens_of_its_name() {
        let mut passwords = gateway(&[("a", 1), ("b", 2), ("c", 3)]);
        let tokens = ["a", "b", "c"].map(|name| token(&passwords, name));
        let logins = tokens.clone().map(|token| passwords.accept(&token).unwrap());
        passwords.update(list(2, 1_001, &[("a", 1), ("b", 4)]));
        assert_eq!(logins.map(|login| passwords.is_current(&login)), [true, false, false]);
        let unknown = Some(BadToken::Unknown);
        assert_eq!(tokens.map(|token| passwords.accept(&token).err()), [None, unknown, unknown]);
    }

    #[test]
    fn a_changed_or_shortened_token_is_refused() {
        // Even an equal secret does not let one name's token pass for another's.
        let mut passwords = gateway(&[("b", 1), ("c", 1)]);
        let bytes = BASE64_URL_SAFE_NO_PAD.decode(token(&passwords, "b")).unwrap();
        for index in 0..bytes.len() {
            let mut changed = bytes.clone();
            changed[index] ^= 1;
            for bad in [&changed[..], &bytes[..index]] {
                assert!(passwords.accept(BASE64_URL_SAFE_NO_PAD.encode(bad).as_bytes()).is_err());
            }
        }
    }

    #[test]
    fn only_the_right_password_matches_its_salted_hash() {
        assert_ne!(hash("sésame", [1; 16]), hash("sésame", [2; 16]));
        let mut list = list(1, 0, &[("app", 1)]);
        list.passwords[0].hash = hash("sésame", [1; 16]);
        let mut passwords = Passwords::default();
        passwords.update(list);
        let account = passwords.account("app").unwrap();
        let tries = ["", "sésame", "sésame ", "sésame"];
        assert_eq!(tries.map(|it| account.verify(it)), [false, true, false, true]);
    }
}
