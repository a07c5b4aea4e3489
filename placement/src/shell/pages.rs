//! The HTTP status pages of a member: health, readiness and metrics.

use std::sync::Arc;

use axum::Router;
use futures::future::BoxFuture;
use quorate_engine::Engine;
use quorate_proto::tls::Dialer;
use quorate_server::metrics::Exposition;
use quorate_server::status::{RaftStart, StatusPages};
use serde_json::{Value, json};

use super::context::ServiceContext;
use super::metrics;
use crate::core::replicated::command::PlacementMember;

/// Builds additional pages for a member's status address.
pub type ExtraPages = fn(&PlacementMember, Dialer) -> Router;

/// The sources of the status pages.
pub(crate) struct MemberPages {
    pub(crate) context: Arc<ServiceContext>,
    pub(crate) engine: Arc<dyn Engine>,
    pub(crate) extra: ExtraPages,
    pub(crate) start: RaftStart,
}

impl StatusPages for MemberPages {
    fn health(&self, _regions: bool) -> Value {
        let context = &self.context;
        let (me, view) = (&context.local.me, &context.local.view);
        let leader = context.with_driver(|driver, state, _| driver.leader(state));
        let role = match &leader {
            Some(leader) if leader.id == me.id => "leader",
            Some(_) => "follower",
            None => "looking for a leader",
        };
        let (stores, missing_stores, bootstrapped, saved) = {
            let state = context.state.read();
            let stores: Vec<Value> = state
                .stores()
                .values()
                .map(|store| json!({ "id": store.id.0, "address": store.address }))
                .collect();
            let bootstrapped = state.initial_regions().is_some();
            (stores, state.missing_stores(), bootstrapped, state.saved_regions().len())
        };
        let mut page = json!({
            "id": me.id.0,
            "name": me.name,
            "address": me.address,
            "cluster_id": context.cluster_id(),
            "role": role,
            "leader": leader.map(|leader| json!({
                "id": leader.id.0, "name": leader.name, "address": leader.address,
            })),
            "term": view.term().0,
            "committed": view.committed().0,
            "applied": view.applied().0,
            "lease": context.holds_lease(),
            "bootstrapped": bootstrapped,
            "missing_stores": missing_stores,
            "stores": stores,
            "regions": saved,
        });
        let leader_info = context.with_counts(|leader, state, at, counts, _| {
            let leader = leader?;
            let states = state.stores().values().map(|store| {
                let state_name = leader.state_name(store, at.now);
                (store.id.0.to_string(), Value::from(state_name))
            });
            let states: serde_json::Map<String, Value> = states.collect();
            Some((counts, states, leader.operators().iter().count()))
        });
        if let (Some((counts, states, operators)), Some(page)) = (leader_info, page.as_object_mut())
        {
            page.insert("regions".to_owned(), counts.regions.into());
            page.insert("under_replicated".to_owned(), counts.under_replicated.into());
            page.insert("leaderless".to_owned(), counts.leaderless.into());
            page.insert("without_quorum".to_owned(), counts.without_quorum.into());
            page.insert("unreported".to_owned(), counts.unreported.into());
            page.insert("reported_stores".to_owned(), counts.reported_stores.into());
            page.insert("reporting_stores".to_owned(), counts.reporting_stores.into());
            page.insert("store_states".to_owned(), Value::Object(states));
            page.insert("operators".to_owned(), operators.into());
        }
        page
    }

    fn ready(&self) -> Result<(), String> {
        let context = &self.context;
        if *context.stopping.borrow() {
            return Err("stopping".to_owned());
        }
        if !context.is_attached() {
            let message = match context.local.data_id {
                0 => {
                    "the first start of a placement group waits for all of its members; later a \
                     majority is enough"
                }
                _ => "waiting for the group to confirm this member's membership",
            };
            return Err(message.to_owned());
        }
        let (leader, is_taking_over) = context.with_driver(|driver, state, _| {
            (driver.leader(state), driver.is_raft_leader() && !driver.is_leader())
        });
        if leader.is_none() {
            return Err("no placement leader is known; a majority of the members must be up".into());
        }
        if context.cluster_id() == 0 {
            return Err("the first placement leader is setting up the cluster".to_owned());
        }
        if is_taking_over {
            return Err("this member is taking over the leadership".to_owned());
        }
        Ok(())
    }

    fn ready_in_cluster(&self) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(super::readiness::check(&self.context, self.start))
    }

    fn may_block(&self) -> bool {
        true
    }

    fn routes(&self) -> Router {
        (self.extra)(&self.context.local.me, self.context.security.dialer())
    }

    fn metrics(&self, page: &mut Exposition) {
        metrics::write(&self.context, self.engine.as_ref(), page);
    }
}
