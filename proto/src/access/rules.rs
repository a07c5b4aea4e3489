//! A cluster's role grants. Invariant: there are either no grants, or at least one administrator.

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

use bytes::Bytes;

use super::ANONYMOUS;
use crate::key;
use crate::wire::access::{RoleBinding, RoleBindings, RoleChange};

/// Maximum grants per cluster. All of them are sent in one message of at most 2 MiB.
pub const MAX_GRANTS: usize = 4_000;
/// Maximum bytes of a name or a prefix.
const MAX_BYTES: usize = 255;

/// A set of permissions that can be granted to a client, identified by a name in its certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum AccessRole {
    /// Read and watch keys.
    Read,
    /// Read, watch and write keys.
    Write,
    /// View status, events, metrics and the console.
    Monitor,
    /// All other roles on all keys, and cluster administration.
    Admin,
}

impl AccessRole {
    /// Returns the role's name as written in a grant.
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

/// A role, bound to a client name. Written `NAME=ROLE` or `NAME=ROLE:PREFIX`.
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
        let role = role.ok_or("unknown role; the roles are read, write, monitor and admin")?;
        if !(1..=MAX_BYTES).contains(&name.len()) || name.contains(char::is_control) {
            return Err(format!(
                "a name must be 1 to {MAX_BYTES} bytes with no control characters"
            ));
        }
        if prefix.len() > MAX_BYTES {
            return Err(format!("a prefix must be at most {MAX_BYTES} bytes"));
        }
        if matches!(role, Monitor | Admin) && !prefix.is_empty() {
            return Err(format!("{} applies to the whole cluster; omit the prefix", role.name()));
        }
        if role == Admin && name == ANONYMOUS {
            return Err(
                "anonymous clients cannot be admin; use a name from a certificate".to_owned()
            );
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
            .ok_or("expected NAME=ROLE or NAME=ROLE:PREFIX, such as shop=write:shop/")?;
        let (role, prefix) = match rest.split_once(':') {
            // An empty prefix may come from an unset shell variable, and must not grant all keys.
            Some((_, "")) => {
                return Err("the prefix is empty; omit the colon to grant all keys".to_owned());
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

/// The role grants of a cluster, with their revision.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AccessRules {
    revision: u64,
    grants: BTreeSet<RoleGrant>,
}

impl AccessRules {
    /// Returns the revision, which increases with each change. It is based on the clock, so it
    /// keeps increasing after placement is rebuilt.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Returns true if there are no grants, in which case every client has full access.
    pub fn is_empty(&self) -> bool {
        self.grants.is_empty()
    }

    pub(super) fn grants_of<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a RoleGrant> {
        let first =
            RoleGrant { name: name.to_owned(), role: AccessRole::Read, prefix: Bytes::new() };
        self.grants.range(first..).take_while(move |grant| grant.name == name)
    }

    /// Returns the rules after applying `change`. Applying a change twice yields the same grants.
    ///
    /// # Errors
    /// Returns a message with the violated rule and the remedy.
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
                "too many grants (at most {MAX_GRANTS}); revoke some, or combine several under a \
                 common prefix"
            ));
        }
        let is_switched_off = change.clear && grants.is_empty();
        if !is_switched_off && grants.iter().all(|grant| grant.role != AccessRole::Admin) {
            let message = match self.is_empty() {
                true => {
                    "the first grant enables access control and denies everything else, so it must \
                     include an administrator: add NAME=admin"
                }
                false => {
                    "that would remove the last administrator; grant NAME=admin to another one first"
                }
            };
            return Err(message.to_owned());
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
