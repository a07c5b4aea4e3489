//! Reports how many failures the cluster can tolerate, for the status and `quorate may-stop`.

use quorate_consensus::multi_raft::MAX_BEHIND;
use quorate_proto::wire::placement as wire;

use super::RequestResult;
use crate::core::driver::{LeaderContext, LeaderRequest, RequestStep};

impl LeaderRequest for wire::ResilienceRequest {
    type Response = wire::ResilienceResponse;

    fn response(&mut self, ctx: &mut LeaderContext<'_>) -> RequestResult<Self> {
        let counts = ctx.leader.counts(ctx.state, ctx.at.now);
        let raft_progress = ctx.raft_progress();
        let lagging = raft_progress.others.iter().filter(|other| {
            other.snapshot.is_some()
                || other.stalled
                || other.matched.0 + MAX_BEHIND < raft_progress.last.0
        });
        let builds = ctx.state.stores().values().map(|store| {
            let (version, commit) = store.version.split_once('+').unwrap_or((&store.version, ""));
            let (version, commit) = (version.to_owned(), commit.to_owned());
            wire::ProcessBuild { process: store.id.to_string(), version, commit }
        });
        Ok(RequestStep::Response(wire::ResilienceResponse {
            builds: builds.collect(),
            status: Some(ctx.status(counts)),
            tolerated_store_failures: counts.tolerated_failures,
            needed_stores: ctx.leader.needed_stores(ctx.state, ctx.at.now),
            lagging_member_ids: lagging.map(|other| other.member.0).collect(),
        }))
    }
}
