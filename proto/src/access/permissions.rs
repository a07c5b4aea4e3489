//! Permission checks for one principal under one revision of the access rules.

use super::{AccessRole, AccessRules, Principal, Requirement, RoleGrant};
use crate::{KeyRange, key};

/// Maximum bytes of a key shown in an error.
const SHOWN_BYTES: usize = 64;

/// The reason that access is denied.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AccessDenial {
    /// The caller is not authenticated.
    #[error("{0}")]
    Unauthenticated(&'static str),
    /// The caller lacks a permission. The message names the caller and the permission.
    #[error("{FORBIDDEN}{0}")]
    Forbidden(String),
    /// The server has not received the access rules yet. The request can be retried.
    #[error("this process has not received the roles from placement yet; try again")]
    Pending,
}

const FORBIDDEN: &str = "permission denied: ";

impl AccessDenial {
    /// Returns true if an error message reports a missing permission. TiKV's responses carry such
    /// errors only as text.
    pub fn is_denial_message(message: &str) -> bool {
        message.starts_with(FORBIDDEN)
    }
}

/// The permissions of one principal.
#[derive(Clone, Debug)]
pub struct Permissions {
    pub(super) principal: Principal,
    scope: PermissionScope,
}

#[derive(Clone, Debug)]
enum PermissionScope {
    /// Unrestricted access, as for nodes.
    Everything,
    /// Every permission that a client can have.
    Admin,
    /// The permissions of specific grants. The ranges are sorted, disjoint and not adjacent.
    Granted {
        read: Vec<KeyRange>,
        write: Vec<KeyRange>,
        monitor: bool,
    },
    Nothing(AccessDenial),
}

impl Permissions {
    /// Computes the permissions of `principal`. `rules` is `None` if the server has not received
    /// them yet.
    pub fn new(principal: Principal, rules: Option<&AccessRules>) -> Self {
        let unauthenticated =
            |message| PermissionScope::Nothing(AccessDenial::Unauthenticated(message));
        let scope = match (&principal, rules) {
            (Principal::Plain, Some(rules)) if !rules.is_empty() => unauthenticated(
                "this cluster has roles, so it requires TLS: give certificates to its nodes and clients",
            ),
            (Principal::Plain | Principal::Node, _) => PermissionScope::Everything,
            (Principal::LacksTls, _) => unauthenticated(
                "this cluster requires TLS: connect with its CA and a client certificate \
                 (--tls-ca, --tls-cert, --tls-key)",
            ),
            (Principal::LacksCertificate, _) => unauthenticated(
                "this cluster requires a client certificate (--tls-cert, --tls-key): \
                 create one with `quorate cert client`",
            ),
            (Principal::Client(_), None) => PermissionScope::Nothing(AccessDenial::Pending),
            (Principal::Client(names), Some(rules)) => {
                let grants: Vec<&RoleGrant> =
                    names.iter().flat_map(|name| rules.grants_of(name)).collect();
                let has_role = |role| grants.iter().any(|grant| grant.role == role);
                match rules.is_empty() || has_role(AccessRole::Admin) {
                    true => PermissionScope::Admin,
                    false => PermissionScope::Granted {
                        read: ranges(&grants, AccessRole::Read),
                        write: ranges(&grants, AccessRole::Write),
                        monitor: has_role(AccessRole::Monitor),
                    },
                }
            }
        };
        Self { principal, scope }
    }

    /// Returns the principal that has these permissions.
    pub fn principal(&self) -> &Principal {
        &self.principal
    }

    /// Returns true if the principal has `role` on all keys.
    pub fn has(&self, role: AccessRole) -> bool {
        self.covers(role, b"", b"")
    }

    /// Checks the requirement of an RPC or an HTTP page.
    ///
    /// # Errors
    /// Returns a denial that names the missing permission.
    pub fn check(&self, requirement: Requirement) -> Result<(), AccessDenial> {
        let (is_met, missing) = match requirement {
            Requirement::Connected => (self.principal != Principal::LacksTls, "TLS"),
            Requirement::Authenticated => (
                !matches!(self.scope, PermissionScope::Nothing(AccessDenial::Unauthenticated(_))),
                "a certificate",
            ),
            Requirement::AnyRole => (
                self.has(AccessRole::Monitor) || !self.readable().is_empty(),
                "a role: read, write, monitor or admin",
            ),
            Requirement::Reader => {
                (self.has(AccessRole::Read) || !self.readable().is_empty(), "the role read")
            }
            Requirement::WriteAll => (self.has(AccessRole::Write), "the role write on all keys"),
            Requirement::Monitor => (self.has(AccessRole::Monitor), "the role monitor"),
            Requirement::Admin => (self.has(AccessRole::Admin), "the role admin"),
            Requirement::Node => {
                (matches!(self.scope, PermissionScope::Everything), "a node's certificate")
            }
        };
        if is_met { Ok(()) } else { Err(self.forbidden(missing)) }
    }

    /// Checks that the principal has `role` on `key`.
    ///
    /// # Errors
    /// Returns a denial that names the missing permission.
    pub fn check_key(&self, role: AccessRole, key: &[u8]) -> Result<(), AccessDenial> {
        match self.end_of(role, key) {
            Some(_) => Ok(()),
            None => Err(self.forbidden(&format!(
                "the role {} on the key {}",
                role.name(),
                display_key(key)
            ))),
        }
    }

    /// Checks that the principal has `role` on all keys of `[start, end)`. An empty `end` is
    /// unbounded.
    ///
    /// # Errors
    /// Returns a denial that names the missing permission.
    pub fn check_range(
        &self,
        role: AccessRole,
        start: &[u8],
        end: &[u8],
    ) -> Result<(), AccessDenial> {
        if self.covers(role, start, end) {
            return Ok(());
        }
        let end = if end.is_empty() { "the end".to_owned() } else { display_key(end) };
        Err(self.forbidden(&format!(
            "the role {} on some keys from {} to {end}",
            role.name(),
            display_key(start)
        )))
    }

    /// Returns the key ranges that the principal's `read` and `write` grants cover.
    pub fn readable(&self) -> &[KeyRange] {
        if let PermissionScope::Granted { read, .. } = &self.scope { read } else { &[] }
    }

    /// Returns true if these permissions allow reading every key that `other` allows.
    pub fn reads_all_of(&self, other: &Self) -> bool {
        let covers = |range: &KeyRange| self.covers(AccessRole::Read, &range.start, &range.end);
        self.has(AccessRole::Read)
            || (!other.has(AccessRole::Read) && other.readable().iter().all(covers))
    }

    fn covers(&self, role: AccessRole, start: &[u8], end: &[u8]) -> bool {
        self.end_of(role, start)
            .is_some_and(|limit| limit.is_empty() || (!end.is_empty() && end <= limit))
    }

    /// Returns the end of the range around `key` on which the principal has `role`. An empty end is
    /// unbounded.
    pub fn end_of(&self, role: AccessRole, key: &[u8]) -> Option<&[u8]> {
        let ranges = match &self.scope {
            PermissionScope::Everything | PermissionScope::Admin => return Some(&[]),
            PermissionScope::Nothing(_) => return None,
            PermissionScope::Granted { read, write, monitor } => match role {
                AccessRole::Read => read,
                AccessRole::Write => write,
                AccessRole::Monitor => return monitor.then_some(&[]),
                AccessRole::Admin => return None,
            },
        };
        let range = ranges[..ranges.partition_point(|range| range.start <= key)].last()?;
        range.contains(key).then_some(&range.end)
    }

    fn forbidden(&self, missing: &str) -> AccessDenial {
        if let PermissionScope::Nothing(denial) = &self.scope {
            return denial.clone();
        }
        AccessDenial::Forbidden(format!(
            "{} lacks {missing}; see `quorate role --help`",
            self.principal
        ))
    }
}

fn ranges(grants: &[&RoleGrant], role: AccessRole) -> Vec<KeyRange> {
    let granted = grants.iter().filter(|grant| grant.role.includes(role));
    let mut prefixes: Vec<&[u8]> = granted.map(|grant| grant.prefix.as_ref()).collect();
    prefixes.sort_unstable();
    let mut ranges: Vec<KeyRange> = Vec::new();
    for next in prefixes.into_iter().map(KeyRange::with_prefix) {
        match ranges.last_mut() {
            // The ranges of two prefixes are either nested or disjoint.
            Some(last) if last.contains(&next.start) => {}
            Some(last) if last.end == next.start => last.end = next.end,
            Some(_) | None => ranges.push(next),
        }
    }
    ranges
}

fn display_key(key: &[u8]) -> String {
    let more = if key.len() > SHOWN_BYTES { "…" } else { "" };
    format!("\"{}{more}\"", key::display(&key[..key.len().min(SHOWN_BYTES)]))
}
