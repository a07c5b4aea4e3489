//! The `Backups` gRPC service.

use std::sync::Arc;

use quorate_proto::access::AccessRole;
use quorate_proto::limits::MAX_FRAME_BYTES;
use quorate_proto::wire::placement::backups_server::{Backups, BackupsServer};
use quorate_proto::wire::placement::{
    CheckRestoreRequest, CheckRestoreResponse, ConfigurationRequest, ConfigurationResponse,
    CountMisplacedRequest, CountMisplacedResponse, RestoreSettingsRequest, RestoreSettingsResponse,
};
use quorate_server::listen::Caller;
use tonic::{Request, Response, Status};

use super::GrpcResult;
use super::context::ServiceContext;
use crate::core::driver::requests::backups::CheckRestore;

/// Implements the `Backups` gRPC service.
pub(super) struct BackupService(Arc<ServiceContext>);

pub(super) fn server(context: &Arc<ServiceContext>) -> BackupsServer<BackupService> {
    BackupsServer::new(BackupService(Arc::clone(context)))
        .max_decoding_message_size(MAX_FRAME_BYTES)
}

#[tonic::async_trait]
impl Backups for BackupService {
    async fn configuration(
        &self,
        mut request: Request<ConfigurationRequest>,
    ) -> GrpcResult<ConfigurationResponse> {
        let permissions = Caller::of(request.extensions())?.permissions();
        permissions
            .check_range(AccessRole::Read, b"", b"")
            .map_err(|denial| Status::permission_denied(denial.to_string()))?;
        request.get_mut().with_hashes &= permissions.has(AccessRole::Admin);
        self.0.handle(request).await
    }

    async fn check_restore(
        &self,
        request: Request<CheckRestoreRequest>,
    ) -> GrpcResult<CheckRestoreResponse> {
        self.0.check_leader()?;
        let caller = Caller::of(request.extensions())?.principal().clone();
        let request = request.into_inner();
        if let Some(saved) = &request.configuration {
            let security = &self.0.security;
            if !saved.grants.is_empty() && !security.requires_tls() {
                return Err(Status::failed_precondition(
                    "the backup has roles, which this cluster cannot enforce without \
                     tls.mode=require: start its nodes with certificates",
                ));
            }
            let mut passwords = saved.passwords.iter().filter(|it| !it.hash.is_empty());
            if let Some(password) = passwords.find(|it| security.is_node_name(&it.name)) {
                return Err(Status::failed_precondition(format!(
                    "the backup has a password for {}, which is the name of this cluster's nodes: \
                     change tls.node_names",
                    password.name
                )));
            }
        }
        Ok(Response::new(self.0.execute(CheckRestore { request, caller }).await?))
    }

    async fn restore_settings(
        &self,
        request: Request<RestoreSettingsRequest>,
    ) -> GrpcResult<RestoreSettingsResponse> {
        self.0.administer(request, |change| change).await
    }

    async fn count_misplaced(
        &self,
        request: Request<CountMisplacedRequest>,
    ) -> GrpcResult<CountMisplacedResponse> {
        self.0.handle(request).await
    }
}
