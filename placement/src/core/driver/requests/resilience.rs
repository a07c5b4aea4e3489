//! Reports the cluster status and the failures that it can tolerate, also for `quorate may-stop`.

use quorate_proto::StoreId;
use quorate_proto::wire::placement as wire;

use super::RequestResult;
use crate::core::driver::{LeaderContext, LeaderRequest, RequestStep};
use crate::core::leader::health_scan::{HealthScan, STEP_PAUSE};

/// A request for the status and the tolerated failures. The health scan is incremental, so the
/// request may be evaluated several times.
#[derive(Debug, Default)]
pub struct MeasureResilience(HealthScan);

impl LeaderRequest for MeasureResilience {
    type Response = wire::ResilienceResponse;

    fn evaluate(&mut self, ctx: &mut LeaderContext<'_>) -> RequestResult<Self> {
        let Some(health) = ctx.leader.scan_health(&mut self.0, ctx.state, ctx.at.now) else {
            return Ok(RequestStep::Wait(STEP_PAUSE));
        };
        let raft_progress = ctx.raft_progress();
        let builds = ctx.state.stores().values().map(|store| {
            let (version, commit) = store.version.split_once('+').unwrap_or((&store.version, ""));
            let (version, commit) = (version.to_owned(), commit.to_owned());
            wire::ProcessBuild { process: store.id.to_string(), version, commit }
        });
        let builds = builds.collect();
        let mut status = ctx.status(&health);
        for report in status.stores.iter_mut().filter_map(|store| store.last.as_mut()) {
            report.unreachable_members =
                ctx.leader.unreachable_members(StoreId(report.store_id), ctx.at.now);
        }
        Ok(RequestStep::Response(wire::ResilienceResponse {
            builds,
            zones: ctx.leader.zone_tolerance(
                &health.zone_risks,
                ctx.state,
                &raft_progress,
                ctx.at.now,
            ),
            revisions_used_percent: ctx.oracle.lock().used_percent(ctx.at.now),
            data: Some(ctx.leader.data_size()),
            unguarded_store_ids: ctx.leader.unguarded_stores(ctx.state),
            saturated: ctx.leader.saturated_stores(ctx.at.now),
            settling: Some(ctx.leader.settling(ctx.at.now)),
            nodes: ctx.leader.node_statuses(ctx.state),
            former_nodes: ctx.leader.former_nodes(ctx.state),
            outlooks: ctx.leader.outlooks(ctx.state, ctx.at.now),
            unexplained_learners: ctx.leader.unexplained_learners(ctx.state, None).len() as u64,
            rule_warnings: ctx.leader.rule_warnings(),
            fewest_ruled_voters: ctx.leader.fewest_ruled_voters().unwrap_or(0),
            full_regions: health.full_regions,
            status: Some(status),
            broken_links: health.broken_links,
            disconnected_regions: health.disconnected_regions,
            tolerated_store_failures: health.counts.tolerated_failures,
            needed_stores: health.needed_stores,
            lagging_member_ids: raft_progress.lagging_members().map(|member| member.0).collect(),
        }))
    }
}
