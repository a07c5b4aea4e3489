//! The rules of a cluster. Invariant: there are none, or one of them names an administrator.

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

use bytes::Bytes;

use super::ANONYMOUS;
use crate::key;
use crate::wire::access::{RoleBinding, RoleBindings, RoleChange};

/// Grants of a cluster: all of them travel in one message, of 2 MiB at most.
pub const MAX_GRANTS: usize = 4_000;
/// Bytes of a name, and of a prefix.
const MAX_BYTES: usize = 255;

/// What somebody may do.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum AccessRole {
    /// Read and watch keys.
    Read,
    /// That, and change them.
    Write,
    /// See status, events, metrics and the console.
    Monitor,
    /// All of those on all keys, and change the cluster.
    Admin,
}

impl AccessRole {
    /// As people write it.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Read => "read",
            Self::Write => "write",
            Self::Monitor => "monitor",
            Self::Admin => "admin",
        }
    }

    pub(super) fn includes(self, other: Self) -> bool {
        self == other || self == Self::Admin || (self, other) == (Self::Write, Self::Read)
    }
}

/// A role, bound to a name. Written `NAME=ROLE` or `NAME=ROLE:PREFIX`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RoleGrant {
    pub(super) name: String,
    pub(super) role: AccessRole,
    pub(super) prefix: Bytes,
}

impl TryFrom<RoleBinding> for RoleGrant {
    type Error = String;

    fn try_from(RoleBinding { name, role, prefix }: RoleBinding) -> Result<Self, String> {
        use AccessRole::{Admin, Monitor, Read, Write};
        let role = [Read, Write, Monitor, Admin].into_iter().find(|known| known.name() == role);
        let role = role.ok_or("the roles are read, write, monitor and admin")?;
        if !(1..=MAX_BYTES).contains(&name.len()) || name.contains(char::is_control) {
            return Err(format!("a name has 1 to {MAX_BYTES} bytes, and no control characters"));
        }
        if prefix.len() > MAX_BYTES {
            return Err(format!("a prefix has at most {MAX_BYTES} bytes"));
        }
        if matches!(role, Monitor | Admin) && !prefix.is_empty() {
            return Err(format!(
                "{} holds for the whole cluster; leave the prefix out",
                role.name()
            ));
        }
        if role == Admin && name == ANONYMOUS {
            return Err("an administrator needs a certificate; name one".to_owned());
        }
        Ok(Self { name, role, prefix })
    }
}

impl From<&RoleGrant> for RoleBinding {
    fn from(RoleGrant { name, role, prefix }: &RoleGrant) -> Self {
        Self { name: name.clone(), role: role.name().to_owned(), prefix: prefix.clone() }
    }
}

impl FromStr for RoleGrant {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (name, rest) = text
            .split_once('=')
            .ok_or("write NAME=ROLE or NAME=ROLE:PREFIX, such as shop=write:shop/")?;
        let (role, prefix) = match rest.split_once(':') {
            // As from a variable that is not set: it must not come to mean all keys.
            Some((_, "")) => {
                return Err("the prefix is empty; for all keys leave the colon out".to_owned());
            }
            Some(both) => both,
            None => (rest, ""),
        };
        let prefix = key::parse(prefix).map_err(|error| error.to_string())?.into();
        RoleBinding { name: name.to_owned(), role: role.to_owned(), prefix }.try_into()
    }
}

impl fmt::Display for RoleGrant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let colon = if self.prefix.is_empty() { "" } else { ":" };
        write!(f, "{}={}{colon}{}", self.name, self.role.name(), key::display(&self.prefix))
    }
}

/// See the module.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AccessRules {
    revision: u64,
    grants: BTreeSet<RoleGrant>,
}

impl AccessRules {
    /// Grows with each change. It follows the clock, so that it does so after placement was rebuilt, too.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// True while every client may do everything.
    pub fn is_empty(&self) -> bool {
        self.grants.is_empty()
    }

    pub(super) fn of<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a RoleGrant> {
        let first =
            RoleGrant { name: name.to_owned(), role: AccessRole::Read, prefix: Bytes::new() };
        self.grants.range(first..).take_while(move |grant| grant.name == name)
    }

    /// The rules after a change. Making it twice does no harm.
    ///
    /// # Errors
    /// What stands in the way, and what to do.
    pub fn changed(&self, change: &RoleChange) -> Result<Self, String> {
        let mut grants = if change.clear { BTreeSet::new() } else { self.grants.clone() };
        for revoked in &change.revoke {
            grants.remove(&revoked.clone().try_into()?);
        }
        for granted in &change.grant {
            grants.insert(granted.clone().try_into()?);
        }
        if grants.len() > MAX_GRANTS {
            return Err(format!(
                "a cluster has at most {MAX_GRANTS} grants; revoke some, or use shorter prefixes"
            ));
        }
        let is_switched_off = change.clear && grants.is_empty();
        if !is_switched_off && grants.iter().all(|grant| grant.role != AccessRole::Admin) {
            let words = match self.is_empty() {
                true => {
                    "the first grant refuses all that is not granted, so it has to name an administrator: add NAME=admin"
                }
                false => {
                    "that would remove the last administrator; grant NAME=admin to another one first"
                }
            };
            return Err(words.to_owned());
        }
        Ok(Self { revision: change.at_ms.max(self.revision + 1), grants })
    }
}

impl TryFrom<RoleBindings> for AccessRules {
    type Error = String;

    fn try_from(RoleBindings { revision, bindings }: RoleBindings) -> Result<Self, String> {
        Ok(Self {
            revision,
            grants: bindings.into_iter().map(RoleGrant::try_from).collect::<Result<_, _>>()?,
        })
    }
}

impl From<&AccessRules> for RoleBindings {
    fn from(rules: &AccessRules) -> Self {
        Self { revision: rules.revision, bindings: rules.grants.iter().map(Into::into).collect() }
    }
}
