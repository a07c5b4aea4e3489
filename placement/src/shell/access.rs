//! Roles on their way to the stores, and the record of what administrators ask for.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use quorate_consensus::node::listen::Caller;
use quorate_proto::StoreId;
use quorate_proto::access::{AccessRole, Permissions, Principal};
use quorate_proto::wire::access::access_client::AccessClient;
use quorate_proto::wire::access::access_server::Access;
use quorate_proto::wire::access::{
    RoleBindings, RoleChange, RolesRequest, RolesResponse, TransportRequest, TransportStatus,
};
use quorate_proto::wire::placement::StoreOrders;
use tonic::{Request, Response, Status};

use super::GrpcResult;
use super::cluster::ServiceContext;
use crate::core::driver::LeaderRequest;
use crate::core::driver::requests::audit::{AdminAct, AuditEntry};

/// How long a change waits for the stores and the other members to confirm it.
const CONFIRMED: Duration = Duration::from_secs(3);
/// Pause between two queries for the rules that another member enforces.
const MEMBER_POLL: Duration = Duration::from_millis(20);

/// What each store has reported to this member last.
pub(crate) type StoreTransports = BTreeMap<StoreId, TransportStatus>;

/// The service.
pub(crate) struct AccessService(pub(crate) Arc<ServiceContext>);

#[tonic::async_trait]
impl Access for AccessService {
    async fn roles(&self, request: Request<RolesRequest>) -> GrpcResult<RolesResponse> {
        let rules = Some(self.0.ask(request.into_inner()).await?);
        Ok(Response::new(RolesResponse { rules, ..RolesResponse::default() }))
    }

    async fn change_roles(&self, request: Request<RoleChange>) -> GrpcResult<RolesResponse> {
        // Then all that it hears dial with TLS: rules, which end plain connections, cut nobody off.
        if !self.0.security.requires_tls() && !request.get_ref().grant.is_empty() {
            let words =
                "roles are bound to certificates: switch TLS on first, up to tls.mode=require";
            return Err(Status::failed_precondition(words));
        }
        self.check_first(&request)?;
        let rules = self.0.administer(request, |change| change).await?.into_inner();
        let (behind_store_ids, ()) =
            tokio::join!(self.0.spread(&rules), self.0.await_members(rules.revision));
        Ok(Response::new(RolesResponse { rules: Some(rules), behind_store_ids }))
    }

    async fn transport(&self, _: Request<TransportRequest>) -> GrpcResult<TransportStatus> {
        Ok(Response::new(self.0.security.status()))
    }
}

impl AccessService {
    /// A slip in the first grant must not lock out whoever makes it.
    fn check_first(&self, request: &Request<RoleChange>) -> Result<(), Status> {
        let rules = self.0.state.read().roles().cloned().filter(|rules| rules.is_empty());
        let Some(Ok(after)) = rules.map(|rules| rules.changed(request.get_ref())) else {
            return Ok(());
        };
        let who = Caller::of(request.extensions())?.principal();
        if Permissions::new(who.clone(), Some(&after)).has(AccessRole::Admin) {
            return Ok(());
        }
        Err(Status::failed_precondition(format!(
            "that would lock {who} out; grant admin to that name too"
        )))
    }
}

impl ServiceContext {
    /// [`ServiceContext::answer`] for what changes the cluster. It is recorded before it is done: afterwards
    /// the caller may have hung up, or another member lead.
    ///
    /// # Errors
    /// As there.
    pub(crate) async fn administer<A: AdminAct, R>(
        &self,
        request: Request<A>,
        into: impl FnOnce(A) -> R,
    ) -> GrpcResult<R::Answer>
    where
        R: LeaderRequest + Send,
        R::Answer: Send,
    {
        self.may_lead()?;
        let (_, extensions, act) = request.into_parts();
        let (caller, words) = (Caller::of(&extensions)?, act.words());
        self.audit(caller, format!("asked to {words}")).await?;
        let answer = self.ask(into(act)).await;
        if let Err(status) = &answer {
            // The caller is to hear the first error.
            let _ = self.audit(caller, format!("failed to {words}: {}", status.message())).await;
        }
        answer.map(Response::new)
    }

    async fn audit(&self, caller: &Caller, act: String) -> Result<(), Status> {
        tracing::info!(target: "audit", %caller, act);
        // Without TLS there is no name to tell.
        if *caller.principal() == Principal::Plain {
            return Ok(());
        }
        self.ask(AuditEntry(format!("{caller} {act}"))).await
    }

    /// Takes in what a store says of itself. Returns the rules where it lacks them.
    pub(super) fn rules_for(&self, store: StoreId, told: TransportStatus) -> Option<RoleBindings> {
        let revision = told.rules_revision;
        self.transports.send_modify(|all| drop(all.insert(store, told)));
        let rules = self.state.read().roles().cloned()?;
        (revision < Some(rules.revision())).then(|| rules.as_ref().into())
    }

    /// Waits until the other members enforce `revision`. They apply it after the leader does, and serve
    /// pages and settings on their own. A member that cannot be reached is skipped.
    async fn await_members(&self, revision: u64) {
        let members = self.state.read().members().clone().into_values();
        let others = members.filter(|member| member.id != self.local.me.id);
        let confirmations = others.map(|member| async move {
            let channel = self.security.dialer().dial(&member.address).await.ok()?;
            let mut client = AccessClient::new(channel);
            loop {
                let status = client.transport(TransportRequest {}).await.ok()?.into_inner();
                if status.rules_revision >= Some(revision) {
                    return Some(());
                }
                tokio::time::sleep(MEMBER_POLL).await;
            }
        });
        let _ = tokio::time::timeout(CONFIRMED, join_all(confirmations)).await;
    }

    /// Sends new rules to all stores. Returns those that do not confirm them in time.
    pub(super) async fn spread(&self, rules: &RoleBindings) -> Vec<u64> {
        let stores = self.state.read().stores().clone().into_values();
        let mut behind: Vec<StoreId> =
            stores.filter(|it| !it.life.is_gone()).map(|it| it.id).collect();
        for store in &behind {
            // What is not taken goes with the answer to the next report.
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
            tokio::time::timeout(CONFIRMED, self.transports.subscribe().wait_for(confirmed)).await;
        behind.into_iter().map(StoreId::get).collect()
    }
}
