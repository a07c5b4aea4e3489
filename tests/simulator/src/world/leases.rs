//! Checks that no process holds a lease on a region that has a newer leader.
//!
//! A history of client operations reveals such a lease only if a read and a write happen to run
//! before it expires, so the leases are compared directly, each on its process's clock.

use std::collections::BTreeMap;

use quorate_proto::{NodeId, RegionId, Term};

use super::World;
use crate::event_queue::MS;
use crate::placement::GROUP;

const CHECK_INTERVAL: u64 = 2 * MS;

impl World {
    pub(super) fn compare_leases(&mut self) {
        if self.cx.now() < self.next_lease_check {
            return;
        }
        self.next_lease_check = self.cx.now() + CHECK_INTERVAL;
        let mut leases = Vec::new();
        let mut leaders: BTreeMap<RegionId, (Term, NodeId)> = BTreeMap::new();
        for process in self.processes.values() {
            let Some(up) = &process.up else { continue };
            let now = process.local_time(&self.cx);
            let replicas = up.role.store().into_iter().flat_map(|store| store.directory.all());
            let mut views: Vec<_> = replicas.map(|local| local.view().clone()).collect();
            views.extend(up.role.member().and_then(|_| up.role.view(GROUP)));
            for view in views.iter().filter(|view| view.is_leader()) {
                let (group, leadership) = (view.group(), (view.term(), process.id));
                let newest = leaders.entry(group).or_insert(leadership);
                *newest = leadership.max(*newest);
                leases.extend(view.holds_lease(now).then_some((group, leadership)));
            }
        }
        for (group, (term, node)) in leases {
            let (newer, leader) = leaders[&group];
            if newer > term {
                let message = || format!("{node} has a lease on {group}, which {leader} now leads");
                self.cx.checks.fail(message);
            }
        }
    }
}
