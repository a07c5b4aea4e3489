//! The access service: distribution of role bindings to stores, and the audit log.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use quorate_proto::StoreId;
use quorate_proto::access::{AccessRole, Permissions, Principal};
use quorate_proto::change_id::{CHANGE_ID, CHANGE_REFUSED, ChangeId};
use quorate_proto::identity::Recipient;
use quorate_proto::wire::access::access_client::AccessClient;
use quorate_proto::wire::access::access_server::Access;
use quorate_proto::wire::access::{
    RoleBindings, RoleChange, RolesRequest, RolesResponse, TransportRequest, TransportStatus,
};
use quorate_proto::wire::placement::StoreOrders;
use quorate_server::listen::Caller;
use tonic::metadata::MetadataValue;
use tonic::{Code, Request, Response, Status};

use super::GrpcResult;
use super::context::ServiceContext;
use crate::core::driver::requests::audit::{AdminAction, AuditEntry};
use crate::core::driver::requests::once::{AdminChange, Once, recorded_refusal};
use crate::core::driver::{PlacementRefusal, RefusalKind};

/// Maximum time that a role change waits for the stores and the other placement members to confirm
/// it.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(3);
/// Interval at which another member is polled for the revision of its role bindings.
const MEMBER_POLL: Duration = Duration::from_millis(20);

/// The transport status (TLS state and revision of role bindings) that each store last reported to
/// this member.
pub(crate) type StoreTransports = BTreeMap<StoreId, TransportStatus>;

/// Implements the `Access` gRPC service.
pub(crate) struct AccessService(pub(crate) Arc<ServiceContext>);

#[tonic::async_trait]
impl Access for AccessService {
    async fn roles(&self, request: Request<RolesRequest>) -> GrpcResult<RolesResponse> {
        let rules = Some(self.0.execute(request.into_inner()).await?);
        Ok(Response::new(RolesResponse { rules, ..RolesResponse::default() }))
    }

    async fn change_roles(&self, request: Request<RoleChange>) -> GrpcResult<RolesResponse> {
        // Once a role is granted, plaintext connections are rejected. TLS must therefore already be
        // required, or the grant could cut off a process that still uses plaintext.
        if !self.0.security.requires_tls() && !request.get_ref().grant.is_empty() {
            let message =
                "granting roles needs tls.mode=require to identify callers; switch TLS on first";
            return Err(Status::failed_precondition(message));
        }
        self.check_first_grant(&request)?;
        let rules = self.0.administer(request, |change| change).await?.into_inner();
        let (behind_store_ids, ()) =
            tokio::join!(self.0.distribute_roles(&rules), self.0.await_members(rules.revision));
        Ok(Response::new(RolesResponse { rules: Some(rules), behind_store_ids }))
    }

    async fn transport(&self, _: Request<TransportRequest>) -> GrpcResult<TransportStatus> {
        Ok(Response::new(self.0.security.status()))
    }
}

impl AccessService {
    /// Rejects a first grant that would leave the caller without the admin role.
    fn check_first_grant(&self, request: &Request<RoleChange>) -> Result<(), Status> {
        let rules = self.0.state.read().roles().cloned().filter(|rules| rules.is_empty());
        let Some(Ok(after)) = rules.map(|rules| rules.changed(request.get_ref())) else {
            return Ok(());
        };
        let principal = Caller::of(request.extensions())?.principal();
        if Permissions::new(principal.clone(), Some(&after)).has(AccessRole::Admin) {
            return Ok(());
        }
        Err(Status::failed_precondition(format!(
            "this first grant would lock {principal} out; grant admin to that name too"
        )))
    }
}

impl ServiceContext {
    /// Like [`ServiceContext::handle`], for a request that changes the cluster. The audit entry is
    /// written first, because afterwards the caller may have disconnected or leadership may be
    /// lost.
    ///
    /// # Errors
    /// See [`ServiceContext::execute`].
    pub(crate) async fn administer<A: AdminAction, R>(
        &self,
        request: Request<A>,
        into: impl FnOnce(A) -> R,
    ) -> GrpcResult<R::Response>
    where
        R: AdminChange + Send,
        R::Response: Send,
    {
        self.check_leader()?;
        let (metadata, extensions, action) = request.into_parts();
        let (caller, message) = (Caller::of(&extensions)?, action.description());
        let id = metadata.get(CHANGE_ID).map(|id| id.to_str().ok().and_then(ChangeId::parse));
        if id == Some(None) {
            return Err(Status::invalid_argument(format!("{CHANGE_ID} must be NUMBER-NUMBER")));
        }
        let id = id.flatten();
        let receipt = || self.state.read().receipts().get(id?.nonce).cloned();
        // A retry is audited too, because nothing proves that it repeats the same request.
        let again = if receipt().is_some() { " again" } else { "" };
        if let Err(status) = self.audit(caller, format!("asked{again} to {message}")).await {
            // Whatever became of the audit entry, this attempt has changed nothing.
            return Err(PlacementRefusal::new(RefusalKind::Unavailable, status.message()).into());
        }
        let mut status = match self.execute(Once::new(id, into(action))).await {
            Ok(response) => return Ok(Response::new(response)),
            Err(status) => status,
        };
        if receipt().as_ref().and_then(recorded_refusal).is_some() {
            status.metadata_mut().insert(CHANGE_REFUSED, MetadataValue::from_static("1"));
        }
        let is_unknown = matches!(status.code(), Code::Aborted | Code::DeadlineExceeded);
        let failed = if is_unknown { "may have failed" } else { "failed" };
        // Ignore an audit failure: the caller must get the original error.
        let _ = self.audit(caller, format!("{failed} to {message}: {}", status.message())).await;
        Err(status)
    }

    async fn audit(&self, caller: &Caller, act: String) -> Result<(), Status> {
        tracing::info!(target: "audit", %caller, act);
        // A plaintext caller has no identity to record.
        if *caller.principal() == Principal::Plain {
            return Ok(());
        }
        self.execute(AuditEntry(format!("{caller} {act}"))).await
    }

    /// Records a store's transport status. Returns the role bindings if the store's are outdated.
    pub(super) fn rules_for(
        &self,
        store: StoreId,
        status: TransportStatus,
    ) -> Option<RoleBindings> {
        let revision = status.rules_revision;
        self.transports.send_modify(|all| drop(all.insert(store, status)));
        let rules = self.state.read().roles().cloned()?;
        (revision < Some(rules.revision())).then(|| rules.as_ref().into())
    }

    /// Waits until the other members enforce `revision`. They apply it after the leader does, and
    /// until then authorize requests for their status pages and settings by the old bindings. An
    /// unreachable member is skipped.
    async fn await_members(&self, revision: u64) {
        let members = self.state.read().members().clone().into_values();
        let others = members.filter(|member| member.id != self.local.me.id);
        let confirmations = others.map(|member| async move {
            let channel = self.security.dialer().dial(&member.address).await.ok()?;
            let mut client = AccessClient::new(channel);
            let recipient = Recipient::member(self.cluster_id(), member.id);
            loop {
                let request = recipient.request(TransportRequest {});
                let status = client.transport(request).await.ok()?.into_inner();
                if status.rules_revision >= Some(revision) {
                    return Some(());
                }
                tokio::time::sleep(MEMBER_POLL).await;
            }
        });
        let _ = tokio::time::timeout(CONFIRM_TIMEOUT, join_all(confirmations)).await;
    }

    /// Pushes new role bindings to all stores. Returns the stores that do not confirm them in time.
    pub(super) async fn distribute_roles(&self, rules: &RoleBindings) -> Vec<u64> {
        let stores = self.state.read().stores().clone().into_values();
        let mut behind: Vec<StoreId> =
            stores.filter(|it| !it.persisted_state.is_gone()).map(|it| it.id).collect();
        for store in &behind {
            // If the push fails, the bindings are sent in the next heartbeat response.
            self.streams
                .push(*store, StoreOrders { rules: Some(rules.clone()), ..StoreOrders::default() });
        }
        let confirmed = |all: &StoreTransports| {
            behind.retain(|store| {
                all.get(store).and_then(|it| it.rules_revision) < Some(rules.revision)
            });
            behind.is_empty()
        };
        let _ =
            tokio::time::timeout(CONFIRM_TIMEOUT, self.transports.subscribe().wait_for(confirmed))
                .await;
        behind.into_iter().map(StoreId::get).collect()
    }
}
