//! Faults that hit a leader at the moment of its election, before it has sent anything.
//!
//! Several of them in a row leave conflicting, uncommitted entries of different terms in a group's
//! logs, as in Figure 8 of the Raft paper.

use quorate_proto::{NodeId, RegionId};

use super::World;
use super::faults::Fault;
use crate::event_queue::MS;
use crate::placement::GROUP;
use crate::random::Span;

/// An isolation long enough for the other voters to elect a leader.
const ISOLATION: Span = (1_500 * MS, 2_500 * MS);

impl World {
    /// Separates a leader from its majority while clients still reach it, and waits for its
    /// successor. With five voters, one follower may stay with it and receive its last entries.
    pub(super) fn depose_a_leader(&mut self) {
        let region = self.random_region().filter(|_| self.draw((0, 7)) > 0);
        let group = region.as_ref().map_or(GROUP, |region| region.id);
        let Some(leader) = self.leader_of(group) else { return };
        let mut minority = vec![leader];
        if let Some(region) = region.filter(|region| region.voters().1 >= 5) {
            minority.push(self.one_of(&region.peers).store.into());
        }
        self.partition(&minority, ISOLATION);
        self.await_successor(group, leader);
    }

    fn await_successor(&mut self, group: RegionId, leader: NodeId) {
        let up = self.processes.get(&leader).and_then(|process| process.up.as_ref());
        if let Some(view) = up.and_then(|up| up.role.view(group)) {
            self.cx.awaited_elections.insert(group, (view.term(), leader));
        }
    }

    /// Keeps `winner` from committing anything, and brings back its predecessor `former`.
    pub(super) fn disrupt_new_leader(&mut self, group: RegionId, winner: NodeId, former: NodeId) {
        self.cx.note(format_args!("a fault follows the election of {winner} in {group}"));
        self.cx.checks.election_faults += 1;
        if self.draw((0, 2)) == 0 {
            self.await_successor(group, winner);
        }
        self.perform(Fault::Reconnect { node: former });
        let round = self.cx.settings.delay.1 + self.cx.settings.sync.1;
        match self.draw((0, 5)) {
            0 => {
                let (after, down) = (self.draw((0, round)), self.draw((5 * MS, 1_500 * MS)));
                self.schedule_fault(after, Fault::Kill { node: winner, down });
            }
            1 => self.cut_off_for(winner, ISOLATION),
            // The winner's first entry reaches only the former leader. It overwrites that peer's
            // proposals, and makes it the likely winner of the next election.
            _ => {
                self.cut_off_for(winner, ISOLATION);
                self.perform(Fault::HealLink { from: winner, to: former });
                self.schedule_fault(round + 20 * MS, Fault::Cut { from: winner, to: former });
            }
        }
    }
}
