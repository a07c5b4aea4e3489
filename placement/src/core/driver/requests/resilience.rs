//! The request behind "survives N failures" and `quorate may-stop`.

use quorate_consensus::multi_raft::MAX_BEHIND;
use quorate_proto::wire::placement as wire;

use super::EvaluationResult;
use crate::core::driver::{Evaluation, LeaderRequest, Leading};

impl LeaderRequest for wire::ResilienceRequest {
    type Answer = wire::ResilienceResponse;

    fn answer(&mut self, led: &mut Leading<'_>) -> EvaluationResult<Self> {
        let counts = led.leader.counts(led.state, led.at.now);
        let standing = led.standing();
        let lagging = standing.others.iter().filter(|other| {
            other.snapshot.is_some() || other.matched.0 + MAX_BEHIND < standing.last.0
        });
        let builds = led.state.stores().values().map(|store| {
            let (version, commit) = store.version.split_once('+').unwrap_or((&store.version, ""));
            let (version, commit) = (version.to_owned(), commit.to_owned());
            wire::ProcessBuild { process: store.id.to_string(), version, commit }
        });
        Ok(Evaluation::Answer(wire::ResilienceResponse {
            builds: builds.collect(),
            status: Some(led.status(counts)),
            tolerated_store_failures: counts.tolerated_failures,
            needed_stores: led.leader.needed_stores(led.state, led.at.now),
            lagging_member_ids: lagging.map(|other| other.member.0).collect(),
        }))
    }
}
