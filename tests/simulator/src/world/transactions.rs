//! Finishes all transactions, checks their history for its isolation level, and compares the change
//! feed and the history of etcd's API with the committed versions.

use quorate_tests::serializability;
use quorate_tests::snapshot_isolation::{Transaction, check, resolve_unknown};

use super::World;
use crate::event_queue::MS;
use crate::transactor::TxnClientDriver;

impl World {
    /// Resolves the old locks that stores found during GC or while running a request.
    pub(super) fn end_old_transactions(&mut self) {
        let locks = std::mem::take(&mut self.cx.stale_locks);
        if let Some(lock_resolver) = self.txn_clients.last_mut() {
            lock_resolver.end_transactions(locks, &mut self.cx);
        }
    }

    /// Lets all clients finish, then reads all accounts (the workload's keys) to resolve the locks
    /// of crashed clients.
    pub(super) fn end_transactions(&mut self) {
        let newest = self.cx.checks.versions.iter().map(|version| version.commit_ts).max();
        if let Some(newest) = newest.filter(|_| self.cx.settings.retention_ms > 0) {
            // The timeout is long because an earlier placement leader's clock may have been ahead,
            // and the safe point advances only once the current leader's clock has caught up.
            let is_collected =
                |world: &World| world.cx.checks.txn_guarantees.collected_up_to >= newest;
            self.wait_or_fail(
                120_000 * MS,
                "GC of the versions from the fault phase",
                is_collected,
            );
        }
        self.txn_clients.iter().for_each(TxnClientDriver::stop);
        // Stop advancing the GC safe point, or regions would never become quiescent.
        self.cx.settings.retention_ms = 0;
        let is_idle = |world: &World| world.txn_clients.iter().all(TxnClientDriver::is_idle);
        if !self.wait_or_fail(60_000 * MS, "the end of all transactions", is_idle) {
            return;
        }
        if let Some(run) = self.txn_clients.first().and_then(TxnClientDriver::take_etcd_run) {
            match run.check(&self.cx.checks.versions) {
                Ok(coverage) => self.cx.client_events.extend(coverage),
                Err(violation) => self.cx.checks.fail(|| violation),
            }
        } else if let Some(first) =
            self.txn_clients.first_mut().filter(|_| self.cx.settings.single_writers == 0)
        {
            first.sweep(self.cx.settings.accounts, &mut self.cx);
            self.wait_or_fail(60_000 * MS, "the final read of all accounts", is_idle);
        }
    }

    pub(super) fn check_transactions(&mut self) {
        let mut history: Vec<Transaction> =
            self.txn_clients.iter().flat_map(TxnClientDriver::history).collect();
        if history.is_empty() {
            return;
        }
        let versions = &self.cx.checks.versions;
        let checked = resolve_unknown(&mut history, versions).and_then(|()| check(&history));
        if let Err(violations) = checked {
            let message: Vec<String> = violations.iter().take(5).map(ToString::to_string).collect();
            self.cx.checks.fail(|| message.join("; "));
        } else if self.cx.settings.serializable
            && let Err(violation) = serializability::check(&history)
        {
            self.cx.checks.fail(|| violation.to_string());
        }
        if let Err(violation) = self.cx.checks.txn_guarantees.check_history(&history) {
            self.cx.checks.fail(|| violation);
        }
        for feed in self.txn_clients.iter().flat_map(TxnClientDriver::take_feeds) {
            if let Err(violation) = feed.check(&self.cx.checks.versions) {
                self.cx.checks.fail(|| violation);
            }
        }
    }
}
