//! What one principal may do under the rules of one moment.

use super::{AccessRole, AccessRules, Principal, Requirement, RoleGrant};
use crate::{KeyRange, key};

/// Bytes of a key that a refusal shows.
const SHOWN_BYTES: usize = 64;

/// Why something is not allowed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AccessDenial {
    /// Nobody knows who asks.
    #[error("{0}")]
    Unauthenticated(&'static str),
    /// Who lacks which right.
    #[error("{FORBIDDEN}{0}")]
    Forbidden(String),
    /// Asking again helps.
    #[error("this process has not learnt the roles from placement yet; try again")]
    Pending,
}

const FORBIDDEN: &str = "permission denied: ";

impl AccessDenial {
    /// Whether the error of an answer tells of a missing right: TiKV's answers have only a text for that.
    pub fn is_told_by(words: &str) -> bool {
        words.starts_with(FORBIDDEN)
    }
}

/// See the module.
#[derive(Clone, Debug)]
pub struct Permissions {
    pub(super) who: Principal,
    reach: PermissionScope,
}

#[derive(Clone, Debug)]
enum PermissionScope {
    /// What nodes may.
    Everything,
    /// All that clients can be allowed.
    Admin,
    /// The ranges are in order, with gaps between them.
    Granted {
        read: Vec<KeyRange>,
        write: Vec<KeyRange>,
        monitor: bool,
    },
    Nothing(AccessDenial),
}

impl Permissions {
    /// Without `rules`, the process does not know whether there are any.
    pub fn new(who: Principal, rules: Option<&AccessRules>) -> Self {
        let unknown = |words| PermissionScope::Nothing(AccessDenial::Unauthenticated(words));
        let reach = match (&who, rules) {
            (Principal::Plain, Some(rules)) if !rules.is_empty() => unknown(
                "this cluster has roles, so it requires TLS: give certificates to its nodes and clients",
            ),
            (Principal::Plain | Principal::Node, _) => PermissionScope::Everything,
            (Principal::LacksTls, _) => unknown(
                "this cluster requires TLS: connect with its authority and a certificate \
                 (--tls-ca, --tls-cert, --tls-key)",
            ),
            (Principal::LacksCertificate, _) => unknown(
                "this cluster requires a client certificate (--tls-cert, --tls-key): \
                 `quorate cert client` makes one",
            ),
            (Principal::Client(_), None) => PermissionScope::Nothing(AccessDenial::Pending),
            (Principal::Client(names), Some(rules)) => {
                let grants: Vec<&RoleGrant> =
                    names.iter().flat_map(|name| rules.of(name)).collect();
                let has = |role| grants.iter().any(|grant| grant.role == role);
                match rules.is_empty() || has(AccessRole::Admin) {
                    true => PermissionScope::Admin,
                    false => PermissionScope::Granted {
                        read: ranges(&grants, AccessRole::Read),
                        write: ranges(&grants, AccessRole::Write),
                        monitor: has(AccessRole::Monitor),
                    },
                }
            }
        };
        Self { who, reach }
    }

    /// True where it has a role on all keys.
    pub fn has(&self, role: AccessRole) -> bool {
        self.covers(role, b"", b"")
    }

    /// Whether a call or a page is allowed.
    ///
    /// # Errors
    /// What is missing.
    pub fn check(&self, requirement: Requirement) -> Result<(), AccessDenial> {
        let (is_met, missing) = match requirement {
            Requirement::Connected => (self.who != Principal::LacksTls, "TLS"),
            Requirement::Authenticated => (
                !matches!(self.reach, PermissionScope::Nothing(AccessDenial::Unauthenticated(_))),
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
                (matches!(self.reach, PermissionScope::Everything), "a node's certificate")
            }
        };
        if is_met { Ok(()) } else { Err(self.lacks(missing)) }
    }

    /// Whether a key may be read, or written.
    ///
    /// # Errors
    /// What is missing.
    pub fn check_key(&self, role: AccessRole, key: &[u8]) -> Result<(), AccessDenial> {
        match self.end_of(role, key) {
            Some(_) => Ok(()),
            None => Err(self.lacks(&format!("the role {} on the key {}", role.name(), shown(key)))),
        }
    }

    /// The same for all keys from `start` up to `end`, which is not among them; empty: no end.
    ///
    /// # Errors
    /// What is missing.
    pub fn check_range(
        &self,
        role: AccessRole,
        start: &[u8],
        end: &[u8],
    ) -> Result<(), AccessDenial> {
        if self.covers(role, start, end) {
            return Ok(());
        }
        let end = if end.is_empty() { "the end".to_owned() } else { shown(end) };
        Err(self.lacks(&format!(
            "the role {} on some keys from {} to {end}",
            role.name(),
            shown(start)
        )))
    }

    /// What its grants of `read` and `write` cover.
    pub fn readable(&self) -> &[KeyRange] {
        if let PermissionScope::Granted { read, .. } = &self.reach { read } else { &[] }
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

    /// Where the role ends that it has on `key`; empty: nowhere.
    fn end_of(&self, role: AccessRole, key: &[u8]) -> Option<&[u8]> {
        let ranges = match &self.reach {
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

    fn lacks(&self, missing: &str) -> AccessDenial {
        if let PermissionScope::Nothing(denial) = &self.reach {
            return denial.clone();
        }
        AccessDenial::Forbidden(format!("{} lacks {missing}; see `quorate role --help`", self.who))
    }
}

fn ranges(grants: &[&RoleGrant], role: AccessRole) -> Vec<KeyRange> {
    let granted = grants.iter().filter(|grant| grant.role.includes(role));
    let mut prefixes: Vec<&[u8]> = granted.map(|grant| grant.prefix.as_ref()).collect();
    prefixes.sort_unstable();
    let mut ranges: Vec<KeyRange> = Vec::new();
    for next in prefixes.into_iter().map(KeyRange::with_prefix) {
        match ranges.last_mut() {
            // Of two prefixes one holds the other, or they are apart.
            Some(last) if last.contains(&next.start) => {}
            Some(last) if last.end == next.start => last.end = next.end,
            Some(_) | None => ranges.push(next),
        }
    }
    ranges
}

fn shown(key: &[u8]) -> String {
    let more = if key.len() > SHOWN_BYTES { "…" } else { "" };
    format!("\"{}{more}\"", key::display(&key[..key.len().min(SHOWN_BYTES)]))
}
