//! Who has made a call, and how long they wait for its writes.

use std::sync::OnceLock;
use std::time::Duration;

use quorate_budgets::ClientId;
use quorate_proto::access::Principal;
use quorate_proto::is_sdk_user_agent;
use quorate_server::listen::Caller;
use tonic::codegen::http::{HeaderMap, header};

use crate::core::request::Sender;
use crate::core::request::write_queue::WriteInfo;

/// The client of one call or batched stream.
#[derive(Debug)]
pub(crate) struct CallOrigin {
    pub(crate) caller: Caller,
    /// Whether the client is Quorate's own SDK.
    pub(crate) is_sdk: bool,
    pub(crate) grpc_timeout: Option<Duration>,
    id: OnceLock<ClientId>,
}

impl CallOrigin {
    pub(crate) fn new(caller: Caller, headers: &HeaderMap) -> Self {
        let agent = headers.get(header::USER_AGENT);
        let is_sdk = agent.is_some_and(|agent| is_sdk_user_agent(agent.as_bytes()));
        let grpc_timeout = quorate_server::grpc_timeout(headers);
        Self { caller, is_sdk, grpc_timeout, id: OnceLock::new() }
    }

    /// Returns the names of the client and its connection.
    pub(crate) fn id(&self) -> &ClientId {
        self.id.get_or_init(|| self.caller.client_id())
    }

    /// Describes the client under the current roles.
    pub(crate) fn sender(&self) -> Sender {
        let is_node = *self.caller.principal() == Principal::Node;
        Sender { id: self.id().clone(), is_node, has_roles: self.caller.security().has_roles() }
    }

    /// Returns how long the client waits for a write.
    pub(crate) fn timeout(&self, write: &WriteInfo) -> Option<Duration> {
        write.timeout().into_iter().chain(self.grpc_timeout).min()
    }
}
