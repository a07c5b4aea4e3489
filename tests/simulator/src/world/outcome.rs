//! Runs a simulation and collects its result and statistics.

use std::collections::BTreeMap;

use super::{DisasterOutcome, World};
use crate::checks::Transfers;
use crate::event_queue::MS;
use crate::transactor::TxnClientDriver;

/// The result of one run. The counters exclude the final scripted scenario.
#[derive(Debug, Clone)]
pub struct SeedOutcome {
    /// A hash of every event; equal for equal seeds.
    pub hash: u64,
    /// Lines of the trace.
    pub lines: u64,
    /// The first invariant violation.
    pub violation: Option<String>,
    /// Completed client operations.
    pub completed: u64,
    /// How often each kind of client activity occurred, by its name.
    pub client_events: BTreeMap<&'static str, u64>,
    /// Completed stale reads.
    pub stale_reads: u64,
    /// Requests redirected by a store with a stalled disk.
    pub redirected: u64,
    /// Transactional reads that a follower served.
    pub follower_reads: u64,
    /// Transactions that committed.
    pub transactions: u64,
    /// Transactions aborted by deadlock detection.
    pub deadlocks: u64,
    /// One-phase commits that used the commit timestamp proposed by their client.
    pub client_commit_ts_used: u64,
    /// Changes that the change feed delivered.
    pub feed_changes: u64,
    /// Old versions that were removed, over all replicas.
    pub collected_versions: u64,
    /// Entries applied over all replicas.
    pub applied: u64,
    /// Elections won.
    pub elections: u64,
    /// Number of regions after convergence.
    pub regions: u64,
    /// Puts that were staged on all replicas as SST files for ingestion.
    pub ingested: u64,
    /// Regions that were split by load.
    pub load_splits: u64,
    /// Writes that waited while a store was under pressure.
    pub delayed_writes: u64,
    /// Replicas that were taken out of service because their data was corrupt.
    pub quarantined: u64,
    /// Consistency checks that compared two or more checksums.
    pub consistency_checks: u64,
    /// Injected differences between replicas that a consistency check found.
    pub divergences: u64,
    /// Snapshots installed.
    pub installs: u64,
    /// Snapshot transfer counters.
    pub transfers: Transfers,
    /// Regions that were merged into a neighbour.
    pub merges: u64,
    /// Regions that applied `PrepareMerge`.
    pub merge_freezes: u64,
    /// Merges that were rolled back.
    pub rollbacks: u64,
    /// Faults aimed at a critical step of a merge or membership change.
    pub targeted_faults: u64,
    /// Faults that hit a leader at the moment of its election.
    pub election_faults: u64,
    /// Partitions into two groups.
    pub partitions: u64,
    /// Steps of the wall clock of placement's leader.
    pub clock_steps: u64,
    /// Applied changes of the placement rules.
    pub rule_changes: u64,
    /// Operators that scatter requests started.
    pub scatter_operators: u64,
    /// Appended log entries whose proposals were refused.
    pub refused_entries: u64,
    /// Proposals that their leader found overwritten when it was elected again.
    pub overwritten_proposals: u64,
    /// The longest failover in virtual milliseconds, if the case measures it.
    pub failover_ms: u64,
    /// Distinct region configurations.
    pub configurations: u64,
    /// Stores that were removed.
    pub removals: u64,
    /// Stores and placement members that were permanently lost and replaced.
    pub lost_processes: u64,
    /// Voters that joined placement after bootstrap.
    pub joined_voters: u64,
    /// Polls by stores that waited for the floor.
    pub floor_polls: u64,
    /// Statistics of the unsafe recovery, if any.
    pub recovered: DisasterOutcome,
}

impl World {
    /// Runs the simulation and all final checks.
    pub(crate) fn run(mut self) -> SeedOutcome {
        self.run_phases();
        // Count first, so that the statistics measure the random fault phase only.
        let statistics = self.statistics();
        let settings = &self.cx.settings;
        (settings.final_scenario && !settings.disaster && self.cx.checks.violation.is_none())
            .then(|| self.run_final_scenario());
        self.cx.checks.violation.is_none().then(|| self.check_history());
        self.cx.checks.violation.is_none().then(|| self.check_transactions());
        // Finally crash every process, to check that all acknowledged state is durable.
        self.processes.values_mut().for_each(|process| process.crash(&mut self.cx));
        let (hash, lines) = (self.cx.trace.hash(), self.cx.trace.lines());
        SeedOutcome { hash, lines, violation: self.cx.checks.violation, ..statistics }
    }

    fn statistics(&self) -> SeedOutcome {
        let checks = &self.cx.checks;
        SeedOutcome {
            hash: 0,
            lines: 0,
            violation: None,
            completed: self.clients.iter().map(|client| client.completed).sum(),
            client_events: self.cx.client_events.clone(),
            stale_reads: self.clients.iter().map(|client| client.stale_reads).sum(),
            transactions: self.txn_clients.iter().map(TxnClientDriver::committed).sum(),
            client_commit_ts_used: self
                .txn_clients
                .iter()
                .map(TxnClientDriver::client_commit_ts_used)
                .sum(),
            deadlocks: self.txn_clients.iter().map(TxnClientDriver::deadlocks).sum(),
            feed_changes: self.txn_clients.iter().map(TxnClientDriver::feed_changes).sum(),
            collected_versions: checks.txn_guarantees.collected,
            redirected: checks.redirected,
            follower_reads: checks.follower_reads,
            applied: checks.applied,
            elections: checks.elections,
            regions: checks.regions().count() as u64,
            ingested: self.cx.ingested,
            load_splits: self.cx.load_splits,
            delayed_writes: self.cx.delayed_writes,
            quarantined: self.cx.quarantined,
            consistency_checks: self.cx.consistency.compared,
            divergences: self.cx.consistency.divergences_found,
            installs: checks.installs,
            transfers: checks.transfers,
            merges: checks.merges,
            merge_freezes: checks.merge_freezes.len() as u64,
            rollbacks: checks.merge_freezes.values().filter(|rolled_back| **rolled_back).count()
                as u64,
            targeted_faults: checks.targeted_faults,
            election_faults: checks.election_faults,
            partitions: checks.partitions,
            clock_steps: checks.clock_steps,
            rule_changes: checks.rule_changes,
            scatter_operators: checks.scatter_operators.len() as u64,
            refused_entries: checks.proposals.refused(),
            overwritten_proposals: checks.proposals.overwritten,
            failover_ms: self.longest_failover / MS,
            configurations: checks.configurations,
            removals: checks.lifecycle.removals(),
            lost_processes: checks.lifecycle.losses(),
            floor_polls: self.floor_polls,
            recovered: self.recovered,
            joined_voters: self.joined_voters(),
        }
    }
}
