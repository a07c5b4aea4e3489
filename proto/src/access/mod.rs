//! Who may do what. Plain values: placement replicates the [`AccessRules`], and every process asks them
//! for the [`Permissions`] of whoever is at the other end of a connection
//! (`docs/adr/0048-certificate-roles.md`).

mod hold;
mod permissions;
mod rules;
mod table;
#[cfg(test)]
mod tests;

use std::fmt;

pub use hold::{BACKUP_HOLD, BACKUP_SERVICE, authorize_hold};
pub use permissions::{AccessDenial, Permissions};
pub use rules::{AccessRole, AccessRules, MAX_GRANTS, RoleGrant};
pub use table::{Requirement, audited_as, page_requirement, rpc_requirement};

/// The name of whoever shows no certificate.
pub const ANONYMOUS: &str = "anonymous";

/// Who is at the other end of a connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Principal {
    /// Anybody, without TLS, where that is allowed.
    Plain,
    /// Anybody, without TLS, where it is required.
    LacksTls,
    /// Anybody, without a certificate, where one is required.
    LacksCertificate,
    /// The names in a client's certificate, or [`ANONYMOUS`].
    Client(Vec<String>),
    /// A store or a member of placement.
    Node,
}

impl fmt::Display for Principal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Plain | Self::LacksTls => f.write_str("a client without TLS"),
            Self::LacksCertificate => f.write_str("a client without a certificate"),
            // Quoted: a certificate may hold any text.
            Self::Client(names) => write!(f, "{:?}", names.first().map_or("", String::as_str)),
            Self::Node => f.write_str("a node"),
        }
    }
}
