//! Decides whose share of the store a request uses.

use std::sync::Arc;

use quorate_budgets::ClientId;
use quorate_proto::wire::kvrpcpb::NamedClient;

/// Names are cut to this length, because they reach the status and the metrics.
const MAX_NAME_BYTES: usize = 256;

/// The process that has sent a request. A relay counts as the client that it has named.
#[derive(Debug, Clone, Default)]
pub struct Sender {
    /// Its own names.
    pub id: ClientId,
    /// Whether it has a node's certificate.
    pub is_node: bool,
    /// Whether the store enforces roles.
    pub has_roles: bool,
}

impl Sender {
    /// Returns the client that a request names, if this sender may speak for others.
    pub(super) fn believed<'a>(&self, named: Option<&'a NamedClient>) -> Option<&'a NamedClient> {
        named.filter(|_| self.is_node || !self.has_roles)
    }

    /// Returns the client whose share a request uses.
    pub fn client(&self, named: Option<&NamedClient>) -> ClientId {
        match self.believed(named).filter(|it| !it.connection.is_empty()) {
            Some(NamedClient { caller, connection, .. }) if self.has_roles => {
                ClientId { caller: text(caller), connection: text(connection) }
            }
            Some(named) => ClientId::of_connection(text(&named.connection)),
            None => self.id.for_sharing(self.has_roles),
        }
    }
}

fn text(name: &[u8]) -> Arc<str> {
    let name = String::from_utf8_lossy(&name[..name.len().min(MAX_NAME_BYTES)]);
    name.replace(char::is_control, "?").into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn with_roles_only_a_node_names_another_client() {
        let id = ClientId { caller: "own".into(), connection: "own at 1".into() };
        let (caller, connection) = ("other".into(), "other\u{1b} at 2".into());
        let named = NamedClient { caller, connection, is_urgent: true };
        for (is_node, has_roles, caller, connection) in [
            (true, true, "other", "other? at 2"),
            (false, true, "own", "own at 1"),
            (false, false, "other? at 2", "other? at 2"),
        ] {
            let sender = Sender { id: id.clone(), is_node, has_roles };
            let client = sender.client(Some(&named));
            assert_eq!((&*client.caller, &*client.connection), (caller, connection));
            assert_eq!(sender.believed(Some(&named)).is_some(), caller != "own");
            assert_eq!(&*sender.client(None).caller, if has_roles { "own" } else { "own at 1" });
        }
    }
}
