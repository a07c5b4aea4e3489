//! Executes operators in the model cluster, with delays: add a learner, copy the data to it,
//! promote it while demoting the old voter, and remove the old replica.

use std::time::Duration;

use quorate_placement::core::changes::operators::OperatorGoal;
use quorate_proto::{Peer, PeerId, RegionId, Role};

use super::model::{MIB, Model};

impl Model {
    pub fn advance(&mut self) {
        let due: Vec<RegionId> = self
            .running
            .iter()
            .filter(|(_, running)| running.next <= self.now)
            .map(|(region, _)| *region)
            .collect();
        for id in due {
            let mut running = self.running.remove(&id).unwrap();
            let bytes = self.actual_regions[&id].bytes;
            match self.take_step(id, &running.goal, running.steps_done) {
                false => {}
                true => {
                    // The copy runs at 50 MiB per second, on top of each step's delay.
                    let copy_ms =
                        if running.steps_done == 0 { bytes / (50 * MIB / 1_000) } else { 0 };
                    running.steps_done += 1;
                    let wait = 300 + copy_ms + self.random_below(700);
                    running.next = self.now + Duration::from_millis(wait);
                    self.running.insert(id, running);
                }
            }
        }
    }

    /// Executes an operator's next step. Returns false if it was the last.
    fn take_step(&mut self, id: RegionId, goal: &OperatorGoal, steps_done: usize) -> bool {
        self.next_peer += 1;
        let next_peer = PeerId(self.next_peer);
        let dead = self.dead.clone();
        let truth = self.actual_regions.get_mut(&id).unwrap();
        truth.changed = true;
        if let OperatorGoal::TransferLeader { from, to } = goal {
            if truth.leader == *from {
                assert!(truth.region.peer_on(*to).is_some_and(|p| p.role == Role::Voter));
                truth.leader = *to;
                truth.term += 1;
            }
            return false;
        }
        let (Some(from), Some(to)) = goal.moves_replica() else {
            panic!("the model does not support the goal: {goal}")
        };
        match steps_done {
            0 => {
                let peer = Peer { id: next_peer, store: to, role: Role::Learner };
                truth.region.peers.push(peer);
                truth.region.epoch.conf_ver += 1;
                truth.pending.push(next_peer);
                true
            }
            1 => {
                truth.pending.clear();
                if truth.leader == from {
                    let voters = truth.region.peers.iter().filter(|peer| {
                        peer.role == Role::Voter
                            && peer.store != from
                            && !dead.contains(&peer.store)
                    });
                    truth.leader = voters.map(|peer| peer.store).next().unwrap();
                    truth.term += 1;
                }
                for peer in &mut truth.region.peers {
                    if peer.store == from {
                        peer.role = Role::Learner;
                    } else if peer.store == to {
                        peer.role = Role::Voter;
                    }
                }
                truth.region.epoch.conf_ver += 2;
                true
            }
            _ => {
                self.disks.removed.push((from, truth.bytes, self.now));
                truth.region.peers.retain(|peer| peer.store != from);
                truth.region.epoch.conf_ver += 1;
                false
            }
        }
    }
}
