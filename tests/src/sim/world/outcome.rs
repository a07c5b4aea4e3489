//! What became of a seed, counted when its story is over.

use super::{DisasterOutcome, World};
use crate::sim::checks::Transfers;
use crate::sim::transactor::Transactor;

/// What became of a seed. What is counted does not include its last act.
#[derive(Debug, Clone)]
pub struct SeedOutcome {
    /// Of every event; equal for equal seeds.
    pub hash: u64,
    /// Lines of the trace.
    pub lines: u64,
    /// The first broken promise.
    pub broken: Option<String>,
    /// Operations of clients that were answered.
    pub completed: u64,
    /// Those of them that were stale reads.
    pub stale: u64,
    /// Requests that a store with a stalled disk sent elsewhere.
    pub sent_away: u64,
    /// Transactional reads that a follower served.
    pub follower_reads: u64,
    /// Transactions that committed.
    pub transactions: u64,
    /// Transactions that gave up since they waited for each other.
    pub deadlocks: u64,
    /// Commits at the timestamp that their client offered.
    pub offers_taken: u64,
    /// Old versions that were removed, over all replicas.
    pub collected: u64,
    /// Entries applied over all replicas.
    pub applied: u64,
    /// Elections won.
    pub elections: u64,
    /// Regions when all was at rest.
    pub regions: u64,
    /// Puts that were staged as files on all replicas.
    pub ingested: u64,
    /// Replicas that were quarantined because of damage.
    pub quarantined: u64,
    /// Consistency checks that compared two or more checksums.
    pub compared: u64,
    /// Injected divergences that a check found.
    pub divergences: u64,
    /// Snapshots installed.
    pub installs: u64,
    /// What became of snapshots on their way.
    pub transfers: Transfers,
    /// Regions that were merged into a neighbour.
    pub merges: u64,
    /// Regions that were stopped for a merge.
    pub stops: u64,
    /// Those of them that went on.
    pub rollbacks: u64,
    /// Steps of merges, and of changes of members, that were struck at.
    pub spoiled: u64,
    /// Configurations of regions, one after the other.
    pub configurations: u64,
    /// Stores that left.
    pub removals: u64,
    /// Stores and members of placement that were lost for good, where others took their place.
    pub lost: u64,
    /// Members of placement that joined while it ran, and vote.
    pub grown: u64,
    /// After a lost majority.
    pub recovered: DisasterOutcome,
}

impl World {
    /// Lives through the seed's whole story.
    pub(crate) fn run(mut self) -> SeedOutcome {
        self.story();
        // Counted first: what a last act brings about says nothing of the bad times.
        let counted = self.counted();
        let settings = &self.cx.settings;
        (settings.last_act && !settings.disaster && self.cx.checks.broken.is_none())
            .then(|| self.last_act());
        (self.cx.checks.broken.is_none() && !self.recovered.lossy).then(|| self.check_history());
        self.cx.checks.broken.is_none().then(|| self.check_transactions());
        // In the end everybody loses power: what was promised is on the disks.
        self.processes.values_mut().for_each(|process| process.crash(&mut self.cx));
        let (hash, lines) = (self.cx.trace.hash(), self.cx.trace.lines());
        SeedOutcome { hash, lines, broken: self.cx.checks.broken, ..counted }
    }

    fn counted(&self) -> SeedOutcome {
        let checks = &self.cx.checks;
        SeedOutcome {
            hash: 0,
            lines: 0,
            broken: None,
            completed: self.clients.iter().map(|client| client.completed).sum(),
            stale: self.clients.iter().map(|client| client.stale).sum(),
            transactions: self.transactors.iter().map(Transactor::committed).sum(),
            offers_taken: self.transactors.iter().map(Transactor::offers_taken).sum(),
            deadlocks: self.transactors.iter().map(Transactor::deadlocks).sum(),
            collected: checks.promises.collected,
            sent_away: checks.sent_away,
            follower_reads: checks.follower_reads,
            applied: checks.applied,
            elections: checks.elections,
            regions: checks.regions().count() as u64,
            ingested: self.cx.ingested,
            quarantined: self.cx.quarantined,
            compared: self.cx.consistency.compared,
            divergences: self.cx.consistency.found,
            installs: checks.installs,
            transfers: checks.transfers,
            merges: checks.merges,
            stops: checks.stops.len() as u64,
            rollbacks: checks.stops.values().filter(|went_on| **went_on).count() as u64,
            spoiled: checks.spoiled,
            configurations: checks.configurations,
            removals: checks.lives.removals(),
            lost: checks.lives.losses(),
            recovered: self.recovered,
            grown: self.grown_voters(),
        }
    }
}
