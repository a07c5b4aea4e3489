//! Requests that list and change passwords.

use bytes::Bytes;
use quorate_proto::wire::access::{Password, PasswordChange, PasswordList, PasswordsRequest};

use super::RequestResult;
use super::audit::AdminAction;
use super::once::{AdminChange, BeginResult, ChangeResult};
use crate::core::driver::{
    LeaderContext, LeaderRequest, PlacementRefusal, RefusalKind, RequestStep,
};
use crate::core::replicated::command::Command;

/// A request for the passwords. Only a node's gets their hashes and secrets.
#[derive(Debug)]
pub struct ListPasswords {
    /// The message.
    pub request: PasswordsRequest,
    /// Whether the caller has a node's certificate.
    pub is_node: bool,
}

impl LeaderRequest for ListPasswords {
    type Response = PasswordList;

    fn evaluate(&mut self, ctx: &mut LeaderContext<'_>) -> RequestResult<Self> {
        let PasswordList { revision, passwords, .. } = ctx.state.passwords();
        let visible = |password: &Password| match self.is_node {
            true => password.clone(),
            false => Password { hash: String::new(), secret: Bytes::new(), ..password.clone() },
        };
        let is_known = self.request.known_revision == *revision;
        let passwords = if is_known { Vec::new() } else { passwords.iter().map(visible).collect() };
        Ok(RequestStep::Response(PasswordList {
            revision: *revision,
            passwords,
            now_ms: ctx.clock_ms(),
        }))
    }
}

impl AdminChange for PasswordChange {
    type Response = PasswordList;
    type Memo = ();

    fn begin(&mut self, ctx: &mut LeaderContext<'_>) -> BeginResult<Self> {
        let refusal = |reason| PlacementRefusal::new(RefusalKind::FailedPrecondition, reason);
        let password =
            Password { set_ms: ctx.clock_ms(), ..self.password.clone().unwrap_or_default() };
        // Applying the command checks again.
        ctx.state.check_password(&password).map_err(refusal)?;
        Ok((Command::ChangePassword(password).into(), ()))
    }

    fn complete(&mut self, (): (), ctx: &mut LeaderContext<'_>) -> ChangeResult<Self> {
        ListPasswords { request: PasswordsRequest::default(), is_node: false }.evaluate(ctx)
    }
}

impl AdminAction for PasswordChange {
    fn description(&self) -> String {
        let Password { name, hash, .. } = self.password.clone().unwrap_or_default();
        let verb = if hash.is_empty() { "remove" } else { "set" };
        format!("{verb} the password of {:?}", format!("{name:.255}"))
    }
}
