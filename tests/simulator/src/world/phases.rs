//! The phases of a run: startup, load, faults, healing and convergence.

use quorate_tests::linearize::DEFAULT_BUDGET;
use quorate_tests::linearize::kv::{KvVerdict, check_kv_within};

use super::{Fault, World};
use crate::client::SimClient;
use crate::event_queue::MS;
use crate::messages::{ClientOp, ClientWake, SimEvent};

/// Minimum number of completed operations, to rule out a vacuous pass.
const MIN_OPERATIONS: u64 = 10;

impl World {
    pub(super) fn run_phases(&mut self) {
        if let Some(script) = self.cx.settings.script {
            return self.run_script(script);
        }
        self.start_clients(1_000 * MS);
        for ts_client in &mut self.timestamp_clients {
            ts_client.send_request(&mut self.cx);
        }
        for client in 1..=self.txn_clients.len() as u64 {
            self.cx.schedule_after(1_000 * MS, SimEvent::TxnClient { client, call: 0 });
        }
        if !self.wait_or_fail(30_000 * MS, "a first write of each client", |world| {
            let mut unpinned = world.clients.iter().filter(|client| client.follows_leader());
            unpinned.all(|client| client.written > 0 || client.completed > 20)
        }) {
            return;
        }
        if let Some(fault) = self.cx.settings.link_fault.clone() {
            self.check_link_fault(&fault);
            if let Some(violation) = &mut self.cx.checks.violation {
                *violation = format!("{violation}, with {fault:?}");
            }
            return;
        }
        if self.cx.settings.nodes {
            return self.grow_and_shrink_nodes();
        }
        if let Some(overload) = self.cx.settings.overload {
            return self.check_overload(overload);
        }
        if self.cx.settings.busy_keys.is_some() {
            return self.check_scale_out();
        }
        self.cx.net.faulty = true;
        if self.cx.settings.opens_old_data() {
            self.reopen_below_floor();
        }
        self.cx.schedule_after(0, SimEvent::Nemesis);
        self.cx.schedule_after(0, SimEvent::Move);
        self.cx.schedule_after(0, SimEvent::Merge);
        if self.cx.settings.provocations.1 > 0 {
            self.perform(Fault::Provoke);
        }
        if self.cx.settings.down_ms > 0 {
            self.begin_growth();
            self.perform(Fault::Administer);
        }
        self.run_for(self.cx.settings.fault_phase);
        if self.cx.settings.disaster {
            return self.run_disaster();
        }
        self.heal();
        // Wait until the delayed packets of cut links have arrived, since they can delay elections.
        self.run_for(self.cx.net.late_until.saturating_sub(self.cx.now()));
        if !self.check_progress() {
            return;
        }
        self.end_transactions();
        // A store that is still shutting down could fail one of the final reads.
        self.wait_or_fail(20_000 * MS, "graceful shutdowns to finish", |world| {
            world.stores().all(|store| !store.is_stopping)
        });
        self.read_all_keys();
        self.converge();
        self.check_sizes();
        if self.cx.settings.consistency && self.cx.checks.violation.is_none() {
            self.check_divergence_is_repaired();
        }
        if self.cx.settings.fault_weights.disk > 0 && self.cx.checks.violation.is_none() {
            self.check_single_disk_fault();
        }
        if self.cx.settings.slow_disks && self.cx.checks.violation.is_none() {
            self.check_slow_disks();
        }
        if self.cx.settings.address_changes && self.cx.checks.violation.is_none() {
            self.check_address_changes();
        }
        if self.cx.settings.restored_copies && self.cx.checks.violation.is_none() {
            self.check_repair_without_majority();
            self.check_restored_copies();
        }
        if self.cx.settings.failover && self.cx.checks.violation.is_none() {
            self.check_failover();
        }
    }

    pub(super) fn start_clients(&mut self, after: u64) {
        for (client, it) in (1..).zip(&mut self.clients) {
            it.stopped = false;
            self.cx.schedule_after(after, SimEvent::Client { client, wake: ClientWake::Next });
        }
    }

    /// Checks that each client makes progress, then stops the raw clients.
    pub(super) fn check_progress(&mut self) -> bool {
        let before: Vec<u64> = self.clients.iter().map(|client| client.completed).collect();
        if !self.wait_or_fail(
            20_000 * MS,
            "progress of each client after all faults are healed",
            |world| {
                let mut clients = world.clients.iter().zip(&before);
                clients.all(|(client, before)| {
                    !client.follows_leader() || client.completed > before + 3
                })
            },
        ) {
            return false;
        }
        let before: Vec<u64> =
            self.timestamp_clients.iter().map(|ts_client| ts_client.received).collect();
        if !self.wait_or_fail(20_000 * MS, "timestamps after all faults are healed", |world| {
            let mut ts_clients = world.timestamp_clients.iter().zip(&before);
            ts_clients.all(|(ts_client, before)| {
                !ts_client.follows_leader() || ts_client.received > *before
            })
        }) {
            return false;
        }
        for client in &mut self.clients {
            client.stopped = true;
        }
        self.wait_or_fail(10_000 * MS, "the end of all operations", World::is_idle)
    }

    pub(super) fn read_all_keys(&mut self) {
        let settings = self.cx.settings.clone();
        let gets = (0..settings.keys).map(|number| ClientOp::Get { key: settings.key(number) });
        self.run_scripted_ops(gets);
    }

    /// Runs scripted operations on the first client. All must succeed.
    pub(crate) fn run_scripted_ops(&mut self, operations: impl Iterator<Item = ClientOp>) {
        let wanted = self.queue_scripted_ops(operations);
        self.wait_or_fail(30_000 * MS, "scripted operations to finish", World::is_idle);
        let failed = wanted - self.clients[0].completed;
        if failed > 0 {
            self.cx
                .checks
                .fail(|| format!("{failed} scripted operations failed in a healed cluster"));
        }
    }

    /// Queues operations on the first client. Returns the value that its `completed` counter will
    /// have once all of them have succeeded.
    pub(super) fn queue_scripted_ops(&mut self, operations: impl Iterator<Item = ClientOp>) -> u64 {
        self.clients[0].scripted_ops = operations.collect();
        self.cx.schedule_after(0, SimEvent::Client { client: 1, wake: ClientWake::Next });
        self.clients[0].completed + self.clients[0].scripted_ops.len() as u64
    }

    pub(super) fn is_idle(world: &World) -> bool {
        world.clients.iter().all(SimClient::is_idle)
    }

    pub(super) fn heal(&mut self) {
        self.cx.note(format_args!("all faults are healed"));
        self.cx.net.faulty = false;
        self.cx.heal_all();
        let now = self.cx.now();
        for process in self.processes.values_mut() {
            process.paused_until = process.paused_until.min(now);
            (process.hangs_until, process.full_until) = (0, 0);
            if process.up.is_none() {
                self.cx.schedule_after(0, SimEvent::Start(process.id));
            }
        }
    }

    /// Like [`World::wait`], but a timeout fails the run.
    pub(crate) fn wait_or_fail(
        &mut self,
        within: u64,
        what: &str,
        holds: impl Fn(&World) -> bool,
    ) -> bool {
        let was_reached = self.wait(within, holds);
        if !was_reached {
            self.cx
                .checks
                .fail(|| format!("timed out after {} ms waiting for {what}", within / MS));
        }
        was_reached
    }

    /// Runs events until `holds` is true. Returns false on a timeout or an invariant violation.
    pub(super) fn wait(&mut self, within: u64, holds: impl Fn(&World) -> bool) -> bool {
        let end = self.cx.now() + within;
        while !holds(self) {
            if self.cx.checks.violation.is_some() || !self.cx.events.is_due_by(end) {
                return false;
            }
            self.step();
        }
        true
    }

    pub(super) fn run_for(&mut self, time: u64) {
        self.wait(time, |_| false);
    }

    pub(super) fn check_history(&mut self) {
        let mut history = self.history.history();
        for client in &mut self.clients {
            history.append(&mut client.extra_history);
        }
        for (range, recovered_at) in &self.lossy_ranges {
            history.retain(|op| op.invoke < *recovered_at || !range.contains(&op.input.key));
        }
        // With a dozen clients on one key, one seed in thousands exceeds the linearizability
        // checker's default step limit.
        match check_kv_within(&history, 10 * DEFAULT_BUDGET) {
            KvVerdict::Linearizable => {}
            bad @ (KvVerdict::Illegal { .. } | KvVerdict::Unknown { .. }) => {
                self.cx.checks.fail(|| bad.to_string());
            }
        }
        let completed: u64 = self.clients.iter().map(|client| client.completed).sum();
        if completed < MIN_OPERATIONS {
            self.cx.checks.fail(|| format!("only {completed} operations were completed"));
        }
    }
}
