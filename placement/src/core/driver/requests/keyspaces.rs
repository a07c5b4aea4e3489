//! Keyspaces: clients of API V2 look them up, and administrators list and change them.

use quorate_proto::keyspace::MAX_NAME_BYTES;
use quorate_proto::wire::keyspacepb::{self, KeyspaceMeta, KeyspaceState};
use quorate_proto::wire::pdpb;
use quorate_proto::wire::placement::keyspace_entry::State;
use quorate_proto::wire::placement::{
    KeyspaceChange, KeyspaceChangeResponse, KeyspaceEntry, ListKeyspacesRequest,
    ListKeyspacesResponse,
};

use super::RequestResult;
use super::audit::AdminAction;
use super::once::{AdminChange, BeginResult, ChangeResult};
use super::routes::error;
use crate::core::driver::{
    LeaderContext, LeaderRequest, PlacementRefusal, RefusalKind, RequestStep,
};
use crate::core::replicated::command::Command;

impl LeaderRequest for keyspacepb::LoadKeyspaceRequest {
    type Response = keyspacepb::LoadKeyspaceResponse;

    fn evaluate(&mut self, ctx: &mut LeaderContext<'_>) -> RequestResult<Self> {
        let name = truncate_name(&self.name);
        // The Go and Rust clients ignore a keyspace's state, so return an error if it is disabled.
        let found = match ctx.state.keyspaces().named(&self.name) {
            Some(entry) if entry.state() == State::Enabled => Ok(meta(entry)),
            Some(_) => Err(format!("keyspace {name:?} is being removed")),
            None => Err(format!("keyspace {name:?} does not exist; see `quorate keyspace list`")),
        };
        let (header, keyspace) = match (ctx.check_header(self.header.as_ref()), found) {
            (Some(refused), _) => (Some(refused), None),
            (None, Err(reason)) => (Some(error(ctx.state, pdpb::ErrorType::Unknown, reason)), None),
            (None, Ok(keyspace)) => (ctx.header(), Some(keyspace)),
        };
        Ok(RequestStep::Response(Self::Response { header, keyspace }))
    }
}

impl LeaderRequest for keyspacepb::GetAllKeyspacesRequest {
    type Response = keyspacepb::GetAllKeyspacesResponse;

    fn evaluate(&mut self, ctx: &mut LeaderContext<'_>) -> RequestResult<Self> {
        if let Some(refused) = ctx.check_header(self.header.as_ref()) {
            return Ok(RequestStep::Response(Self::Response {
                header: Some(refused),
                keyspaces: Vec::new(),
            }));
        }
        let limit = if self.limit == 0 { usize::MAX } else { self.limit as usize };
        let entries = ctx.state.keyspaces().starting_at(self.start_id);
        let existing = entries.filter(|entry| entry.state() != State::Removed);
        let keyspaces = existing.take(limit).map(meta).collect();
        Ok(RequestStep::Response(Self::Response { header: ctx.header(), keyspaces }))
    }
}

impl LeaderRequest for ListKeyspacesRequest {
    type Response = ListKeyspacesResponse;

    fn evaluate(&mut self, ctx: &mut LeaderContext<'_>) -> RequestResult<Self> {
        let keyspaces = ctx.state.keyspaces().starting_at(0).cloned().collect();
        Ok(RequestStep::Response(ListKeyspacesResponse { keyspaces }))
    }
}

impl AdminChange for KeyspaceChange {
    type Response = KeyspaceChangeResponse;
    type Memo = ();

    fn begin(&mut self, ctx: &mut LeaderContext<'_>) -> BeginResult<Self> {
        let refusal = |reason| PlacementRefusal::new(RefusalKind::FailedPrecondition, reason);
        // Keeps invalid changes out of the log. Applying the command checks again.
        ctx.state.keyspaces().validate_change(self).map_err(refusal)?;
        // The rule would miss the keys of a new keyspace with this name, which has another id.
        if self.state() == State::Removing
            && let Some(rule) = ctx.state.rules()?.for_keyspace(self.id)
        {
            return Err(refusal(format!(
                "the placement rule `{rule}` names this keyspace; first remove it from \
                 `placement.rules`"
            )));
        }
        self.at_ms = ctx.clock_ms();
        Ok((Command::ChangeKeyspace(self.clone()).into(), ()))
    }

    fn complete(&mut self, (): (), ctx: &mut LeaderContext<'_>) -> ChangeResult<Self> {
        let keyspace = ctx.state.keyspaces().get(self.id).cloned();
        Ok(RequestStep::Response(KeyspaceChangeResponse { keyspace, behind_store_ids: Vec::new() }))
    }
}

impl AdminAction for KeyspaceChange {
    fn description(&self) -> String {
        let verb = match self.state() {
            State::Enabled => "create",
            State::Removing => "remove",
            State::Removed => "finish removing",
        };
        format!("{verb} the keyspace {:?} (id {})", truncate_name(&self.name), self.id)
    }
}

/// Truncates an unvalidated name for use in a message.
fn truncate_name(name: &str) -> String {
    name.chars().take(MAX_NAME_BYTES + 1).collect()
}

/// Describes a keyspace as PD does. PD's `config` field is omitted, which clients take to mean
/// cluster-wide garbage collection.
fn meta(entry: &KeyspaceEntry) -> KeyspaceMeta {
    let state = match entry.state() {
        State::Enabled => KeyspaceState::Enabled,
        State::Removing => KeyspaceState::Archived,
        State::Removed => KeyspaceState::Tombstone,
    };
    let seconds = |ms: u64| (ms / 1_000).cast_signed();
    KeyspaceMeta {
        id: entry.id,
        name: entry.name.clone(),
        state: state.into(),
        created_at: seconds(entry.created_ms),
        state_changed_at: seconds(entry.state_changed_ms),
    }
}
