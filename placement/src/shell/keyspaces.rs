//! The keyspace services: PD's for clients of API V2, and ours for administrators.

use std::sync::Arc;

use quorate_proto::wire::access::RoleBindings;
use quorate_proto::wire::keyspacepb;
use quorate_proto::wire::keyspacepb::keyspace_server::Keyspace;
use quorate_proto::wire::placement::keyspace_entry::State;
use quorate_proto::wire::placement::keyspaces_server::Keyspaces;
use quorate_proto::wire::placement::{
    KeyspaceChange, KeyspaceChangeResponse, ListKeyspacesRequest, ListKeyspacesResponse,
};
use quorate_server::listen::Caller;
use tonic::Request;

use super::GrpcResult;
use super::context::ServiceContext;

/// Implements the `Keyspace` and `Keyspaces` gRPC services.
pub(crate) struct KeyspaceService(pub(crate) Arc<ServiceContext>);

#[tonic::async_trait]
impl Keyspace for KeyspaceService {
    async fn load_keyspace(
        &self,
        request: Request<keyspacepb::LoadKeyspaceRequest>,
    ) -> GrpcResult<keyspacepb::LoadKeyspaceResponse> {
        super::key_encodings::mark_as_decoding_client(Caller::of(request.extensions())?);
        self.0.handle(request).await
    }

    async fn get_all_keyspaces(
        &self,
        request: Request<keyspacepb::GetAllKeyspacesRequest>,
    ) -> GrpcResult<keyspacepb::GetAllKeyspacesResponse> {
        self.0.handle(request).await
    }
}

#[tonic::async_trait]
impl Keyspaces for KeyspaceService {
    async fn list(
        &self,
        request: Request<ListKeyspacesRequest>,
    ) -> GrpcResult<ListKeyspacesResponse> {
        self.0.handle(request).await
    }

    async fn change(&self, request: Request<KeyspaceChange>) -> GrpcResult<KeyspaceChangeResponse> {
        let begins_removal = request.get_ref().state() == State::Removing;
        let mut response = self.0.administer(request, |change| change).await?;
        if begins_removal {
            // The change has revoked the keyspace's grants. Push the new rules to the stores now,
            // so that they reject its writers before the caller deletes its data.
            let rules = self.0.state.read().roles().map(|it| RoleBindings::from(it.as_ref()));
            if let Some(rules) = rules.filter(|rules| !rules.bindings.is_empty()) {
                response.get_mut().behind_store_ids = self.0.distribute_roles(&rules).await;
            }
        }
        Ok(response)
    }
}
