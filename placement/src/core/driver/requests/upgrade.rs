//! Ensures that every process supports the cluster's `cluster_version`. The version cannot be
//! raised while an older binary runs, and afterwards older binaries cannot join.

use std::collections::BTreeMap;

use quorate_proto::NodeId;
use quorate_proto::limits::OPERATIONS_SINCE;
use quorate_proto::wire::placement as wire;

use super::{EvaluationResult, LOOK, REPLICATED};
use crate::core::command::{CLUSTER_VERSION, CommandOutcome, Joining};
use crate::core::driver::{Evaluation, LeaderRequest, Leading, PlacementRefusal, RefusalKind};

/// Maximum number of processes that one error lists.
const NAMED: usize = 8;

impl Leading<'_> {
    fn cluster_version(&self) -> u32 {
        self.state.cluster().map_or(0, |cluster| cluster.version)
    }

    /// Refuses a process that supports only versions up to `known`. Binaries report that from
    /// [`OPERATIONS_SINCE`] on.
    pub(super) fn check_program(&self, known: u32) -> Result<(), PlacementRefusal> {
        let version = self.cluster_version();
        if known >= version || version < OPERATIONS_SINCE {
            return Ok(());
        }
        let words = format!(
            "this program is too old for a cluster with cluster_version {version}, whose data it \
             would misread; start the newer version of quorate that the others run"
        );
        Err(PlacementRefusal::new(RefusalKind::FailedPrecondition, words))
    }
}

impl LeaderRequest for wire::JoinRequest {
    type Answer = wire::JoinResponse;

    fn answer(&mut self, led: &mut Leading<'_>) -> EvaluationResult<Self> {
        led.check_program(self.known_version)?;
        Joining::from(self.clone()).answer(led)
    }

    fn applied(
        &mut self,
        answer: &CommandOutcome,
        led: &mut Leading<'_>,
    ) -> EvaluationResult<Self> {
        led.check_program(self.known_version)?;
        Joining::from(self.clone()).applied(answer, led)
    }
}

/// A request to check whether `cluster_version` may be raised. Lost stores are ignored.
#[derive(Debug)]
pub struct CheckUpgrade {
    /// The new version.
    pub version: u32,
    /// The newest version supported by each placement member that responded to a recent probe.
    pub members: BTreeMap<NodeId, u32>,
}

impl LeaderRequest for CheckUpgrade {
    type Answer = ();

    fn answer(&mut self, led: &mut Leading<'_>) -> EvaluationResult<Self> {
        let (state, heard) = (led.state, led.leader.stores());
        // Anything other than a valid increase is left to the normal validation of settings.
        if self.version <= led.cluster_version() || self.version > CLUSTER_VERSION {
            return Ok(Evaluation::Answer(()));
        }
        let others = led.local.members(state).filter(|member| member.id != led.local.me.id);
        let mut programs: Vec<_> = others
            .map(|member| (member.name.clone(), self.members.get(&member.id).copied()))
            .collect();
        for store in state.stores().values().filter(|store| !heard.is_lost(store, led.at.now)) {
            // A report from the store's previous process may describe another binary.
            let last = heard.last(store.id).filter(|last| last.incarnation == store.incarnation);
            match last.map(|last| last.stats.known_version) {
                None if led.waited < REPLICATED => return Ok(Evaluation::Wait(LOOK)),
                known => programs.push((store.id.to_string(), known)),
            }
        }
        let obstacles = programs.into_iter().filter_map(|(name, known)| match known {
            Some(known) if known >= self.version => None,
            Some(_) => Some(format!("{name} runs an older program")),
            None => Some(format!("{name} does not respond")),
        });
        let obstacles: Vec<String> = obstacles.take(NAMED).collect();
        if obstacles.is_empty() {
            return Ok(Evaluation::Answer(()));
        }
        let words = format!(
            "cluster_version stays {}: {}; upgrade those processes, or replace the dead ones",
            led.cluster_version(),
            obstacles.join(", ")
        );
        Err(PlacementRefusal::new(RefusalKind::FailedPrecondition, words))
    }
}
