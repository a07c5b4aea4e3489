//! Transfers leadership away before a graceful shutdown, so that clients need not wait for an
//! election.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_consensus::time::Instant;
use quorate_proto::{NodeId, RegionId, StoreId};

use super::{Agent, AgentEffect};
use crate::core::background::peers;
use crate::core::state::directory::RegionDirectory;

/// Time allowed for a transfer before another peer is tried.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of rounds, each of which tries to transfer every remaining leadership. If all
/// stores stop at once, they would otherwise pass leadership around until the deadline.
const MAX_ROUNDS: usize = 3;
/// Interval between progress checks.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// State of a leader drain.
#[derive(Debug)]
pub(super) struct LeaderDrain {
    deadline: Instant,
    /// Number of rounds started.
    round: usize,
    /// Start time of the next round.
    next_round: Instant,
    next_check: Instant,
}

impl LeaderDrain {
    pub(super) fn due(&self) -> Instant {
        self.next_check
    }
}

impl Agent {
    pub(super) fn stop(&mut self, deadline: Instant, now: Instant) {
        self.reports.mark_stopping();
        self.drain = Some(LeaderDrain { deadline, round: 0, next_round: now, next_check: now });
    }

    /// Advances the drain. Skips regions that have no other reachable, caught-up voter.
    pub(super) fn drain_leaders(&mut self, now: Instant) {
        let Some(drain) = self.drain.as_mut().filter(|drain| now >= drain.next_check) else {
            return;
        };
        let chosen = targets(&self.directory, drain.round);
        let rounds_exhausted = drain.round == MAX_ROUNDS && now >= drain.next_round;
        if chosen.is_empty() || rounds_exhausted || now >= drain.deadline {
            self.drain = None;
            let all = self.directory.all();
            let remaining_leaders = all.iter().filter(|local| local.view().is_leader()).count();
            return self.effects.push(AgentEffect::LeadersDrained(remaining_leaders));
        }
        drain.next_check = now + POLL_INTERVAL;
        if now >= drain.next_round {
            (drain.round, drain.next_round) = (drain.round + 1, now + TRANSFER_TIMEOUT);
            let transfer = |(region, to)| AgentEffect::TransferLeader(region, to);
            self.effects.extend(chosen.into_iter().map(transfer));
        }
    }
}

/// Picks a new leader for each locally led region: the remote voter whose store has been picked
/// least often in this call. Ties rotate with `round`, in case a voter is down.
fn targets(directory: &RegionDirectory, round: usize) -> Vec<(RegionId, NodeId)> {
    let local_store = directory.store();
    let mut transfers: BTreeMap<StoreId, usize> = BTreeMap::new();
    let mut chosen = Vec::new();
    for local in directory.all().iter().filter(|local| local.view().is_leader()) {
        let Some(region) = local.replicated_region() else { continue };
        let mut others: Vec<StoreId> = region
            .peers
            .iter()
            .filter(|peer| peer.store != local_store)
            .filter(|peer| peers::check_successor(&region, local.view(), peer).is_ok())
            .map(|peer| peer.store)
            .collect();
        if others.is_empty() {
            continue;
        }
        others.sort_unstable();
        let rotation = round % others.len();
        others.rotate_left(rotation);
        others.sort_by_key(|store| transfers.get(store).copied().unwrap_or(0));
        let store = others[0];
        *transfers.entry(store).or_default() += 1;
        chosen.push((region.id, store.into()));
    }
    chosen
}
