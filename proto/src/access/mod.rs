//! Role-based access control, without IO. Placement replicates the [`AccessRules`], and every
//! server derives the [`Permissions`] of each connection's peer from them
//! (`docs/design/routing.md#roles`).

mod permissions;
mod rules;
mod safe_point;
mod table;
#[cfg(test)]
mod tests;

use std::fmt;

pub use permissions::{AccessDenial, Permissions};
pub use rules::{AccessRole, AccessRules, MAX_GRANTS, RoleGrant};
pub use safe_point::{BACKUP_HOLD, BACKUP_SERVICE, authorize_hold};
pub use table::{Requirement, audited_as, page_requirement, rpc_requirement};

/// The principal name given to a client that presents no certificate.
pub const ANONYMOUS: &str = "anonymous";

/// The identity of a connection's peer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Principal {
    /// A plaintext connection to a server that allows plaintext.
    Plain,
    /// A plaintext connection to a server that requires TLS.
    LacksTls,
    /// A connection without a client certificate to a server that requires one.
    LacksCertificate,
    /// The names in a client's certificate, or [`ANONYMOUS`].
    Client(Vec<String>),
    /// A store or a placement member.
    Node,
}

impl fmt::Display for Principal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Plain | Self::LacksTls => f.write_str("a client without TLS"),
            Self::LacksCertificate => f.write_str("a client without a certificate"),
            // Quote the name, because a certificate can contain any text.
            Self::Client(names) => write!(f, "{:?}", names.first().map_or("", String::as_str)),
            Self::Node => f.write_str("a node"),
        }
    }
}
