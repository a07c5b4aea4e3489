//! The `Passwords` gRPC service.

use std::sync::Arc;

use quorate_proto::access::Principal;
use quorate_proto::wire::access::passwords_server::Passwords;
use quorate_proto::wire::access::{PasswordChange, PasswordList, PasswordsRequest};
use quorate_server::listen::Caller;
use tonic::{Request, Response, Status};

use super::GrpcResult;
use super::context::ServiceContext;
use crate::core::driver::requests::passwords::ListPasswords;

/// Implements the `Passwords` gRPC service.
pub(crate) struct PasswordService(pub(crate) Arc<ServiceContext>);

#[tonic::async_trait]
impl Passwords for PasswordService {
    async fn list(&self, request: Request<PasswordsRequest>) -> GrpcResult<PasswordList> {
        let is_node = *Caller::of(request.extensions())?.principal() == Principal::Node;
        let request = request.into_inner();
        Ok(Response::new(self.0.execute(ListPasswords { request, is_node }).await?))
    }

    async fn change(&self, mut request: Request<PasswordChange>) -> GrpcResult<PasswordList> {
        let password = request.get_mut().password.get_or_insert_default();
        if !password.hash.is_empty() && self.0.security.is_node_name(&password.name) {
            return Err(Status::failed_precondition(format!(
                "{} is the name of nodes, which only a certificate can prove; choose another",
                password.name
            )));
        }
        password.secret = rand::random::<[u8; 32]>().to_vec().into();
        self.0.administer(request, |change| change).await
    }
}
