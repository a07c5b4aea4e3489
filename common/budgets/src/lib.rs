//! How the clients of a server share what is scarce (`docs/design/overload.md`).
//!
//! [`FairOrder`] decides whose turn it is. A [`Budget`] bounds an amount, and serves those who wait
//! for it in that order. Neither reads a clock or does IO, so cores and the simulator use them too.

mod budget;
mod fair;
#[cfg(test)]
mod tests;

use std::sync::Arc;

pub use self::budget::{Budget, Reservation, Shortage};
pub use self::fair::{FairOrder, Flow};

/// Names a client. Callers get equal shares, and each divides its own among its connections.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ClientId {
    /// The name in the client's certificate.
    pub caller: Arc<str>,
    /// The address of its connection, after the caller's name if it has one.
    pub connection: Arc<str>,
}

impl ClientId {
    /// Returns the id of a connection that is a caller of its own.
    pub fn of_connection(connection: Arc<str>) -> Self {
        Self { caller: Arc::clone(&connection), connection }
    }

    /// Returns the id under which the client gets its share. Without roles, applications need not
    /// have certificates of their own, so each connection is a caller.
    #[must_use]
    pub fn for_sharing(&self, has_roles: bool) -> Self {
        if has_roles { self.clone() } else { Self::of_connection(Arc::clone(&self.connection)) }
    }
}
