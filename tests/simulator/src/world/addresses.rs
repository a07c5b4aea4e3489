//! Address changes: any set of processes stops, and returns at new addresses or at each other's.
//! From then on, a process's Raft messages arrive only if it knows the receiver's current address.

use quorate_placement::core::driver::DriverEvent;
use quorate_proto::NodeId;

use super::World;
use crate::event_queue::MS;
use crate::placement::member_address;
use crate::process::role::SimRole;
use crate::store::store_address;

const ROUNDS: u64 = 4;

impl World {
    /// Checks that the cluster registers every new address and keeps its data. Odd rounds may be
    /// cut short by the next move, and the last round moves all processes.
    pub(super) fn check_address_changes(&mut self) {
        for round in 1..=ROUNDS {
            let mut movers: Vec<NodeId> = self.processes.keys().copied().collect();
            movers.retain(|_| round == ROUNDS || self.draw((0, 2)) > 0);
            let mut vacated: Vec<String> = movers.iter().map(|it| self.address_of(*it)).collect();
            vacated.extend((0..2).map(|number| format!("new-{round}-{number}:1")));
            for node in movers {
                let (from, to) = (self.address_of(node), self.draw((0, vacated.len() as u64 - 1)));
                let to = vacated.swap_remove(to as usize);
                self.cx.note(format_args!("{node} moves from {from} to {to}"));
                self.cx.moves.entry(node).or_insert_with(|| vec![from]).push(to);
                let down = self.draw((10 * MS, 3_000 * MS));
                self.kill(node, down);
            }
            if round % 2 == 1 {
                let pause = self.draw((0, 8_000 * MS));
                self.run_for(pause);
                continue;
            }
            self.wait_or_fail(
                60_000 * MS,
                "all new addresses to be registered",
                World::is_registered,
            );
            self.converge();
            self.read_all_keys();
            self.write_all_keys();
        }
    }

    /// Delivers a member's announced address with the first message of a connection.
    pub(super) fn announce_address(&mut self, from: NodeId, to: NodeId) {
        let Some((sender, receiver)) = self.processes.get(&from).zip(self.processes.get(&to))
        else {
            return;
        };
        if let Some(at) = sender.member().and_then(|member| member.driver.announced_address())
            && self.cx.announcements.insert([(from, sender.run_number), (to, receiver.run_number)])
            && let Some(receiver) = self.processes.get_mut(&to).filter(|it| it.up.is_some())
        {
            receiver.with_role(&mut self.cx, |role, host| {
                if let SimRole::Member(member) = role {
                    member.step_driver(DriverEvent::AddressAnnounced(from, at), host);
                }
            });
        }
    }

    fn address_of(&self, node: NodeId) -> String {
        match self.cx.is_member(node) {
            true => member_address(node, &self.cx),
            false => self.cx.moved_to(node).unwrap_or_else(|| {
                store_address(self.cx.data_ids.get(&node).copied().unwrap_or(node.0))
            }),
        }
    }

    /// Returns whether every member runs and has applied the current address of every process.
    fn is_registered(&self) -> bool {
        self.cx.members.iter().all(|node| {
            self.processes[node].member().map(|it| &it.state).is_some_and(|state| {
                let members = state.members().values().map(|it| (it.id, &it.address));
                let stores = state.stores().values().map(|it| (it.id.into(), &it.address));
                members.chain(stores).all(|(node, address)| *address == self.address_of(node))
            })
        })
    }
}
