//! Nodes found a cluster while they are killed, emptied and cut off.
//!
//! The decisions are the shipped ones (`node_start` and `founding`). The network is reduced to who
//! hears whom, and a cluster to its id.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_consensus::time::Instant;
use quorate_placement::core::driver::founding::{Founding, ReceivedCall, listening_time};
use quorate_placement::core::driver::node_start::{NodeState, StartFlags};
use quorate_proto::identity::Recipient;
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};

const NODES: usize = 3;
/// The interval at which survivors call a silent address.
const STEP: Duration = Duration::from_millis(200);
const INIT: StartFlags = StartFlags { init: true, joins: false };
const JOIN: StartFlags = StartFlags { init: false, joins: true };

#[derive(Clone, Debug)]
struct Machine {
    flags: StartFlags,
    state: NodeState,
    /// The cluster in its data directory, or 0.
    cluster: u64,
    is_running: bool,
    is_cut_off: bool,
    /// The progress of its founding member, and when that started.
    founding: Option<(Founding, Instant)>,
}

struct Machines {
    all: Vec<Machine>,
    now: Instant,
    /// The number of clusters that have been founded, which is also the id of the last.
    founded: u64,
}

impl Machines {
    fn new(first: StartFlags) -> Self {
        let machine = |number| Machine {
            flags: if number == 0 { first } else { JOIN },
            state: NodeState::New,
            cluster: 0,
            is_running: false,
            is_cut_off: false,
            founding: None,
        };
        Self { all: (0..NODES).map(machine).collect(), now: Instant::from_millis(1), founded: 0 }
    }

    fn start(&mut self, number: usize) {
        let machine = &mut self.all[number];
        if !machine.is_running && machine.state.check(machine.flags, false).is_ok() {
            machine.is_running = true;
            if machine.flags.init {
                self.init(number);
            }
        }
    }

    fn init(&mut self, number: usize) {
        let machine = &mut self.all[number];
        if machine.state.may_found(machine.cluster != 0) {
            machine.state = NodeState::Founding;
        }
    }

    /// Returns a cluster, other than the node's own, of which it hears a process.
    fn foreign_cluster(&self, number: usize) -> Option<u64> {
        let own = &self.all[number];
        let heard = self.all.iter().filter(|it| it.is_running && !it.is_cut_off && !own.is_cut_off);
        heard.map(|it| it.cluster).find(|cluster| ![0, own.cluster].contains(cluster))
    }

    fn step(&mut self) {
        self.now = self.now + STEP;
        for number in 0..NODES {
            let (foreign, now) = (self.foreign_cluster(number), self.now);
            let machine = &mut self.all[number];
            if !machine.is_running {
                continue;
            }
            if machine.state.is_founding(machine.cluster != 0) {
                machine.founding.get_or_insert((Founding::Listening, now));
            }
            // Only the first cluster has a record of this address, and calls it.
            let call = foreign.filter(|cluster| *cluster == 1).map(|cluster| ReceivedCall {
                path: "/quorate.placement.Witness/Observe",
                recipient: Some(Recipient::any_member(cluster)),
                is_to_own_address: true,
            });
            match (machine.founding, call) {
                (Some((founding, _)), Some(call))
                    if founding.is_survivor(call, machine.cluster, now) =>
                {
                    (machine.state, machine.cluster) = (NodeState::Refused, 0);
                    (machine.is_running, machine.founding) = (false, None);
                }
                (Some((Founding::Listening, since)), _)
                    if now.since(since) >= listening_time(false) =>
                {
                    self.founded += 1;
                    machine.founding = Some((Founding::Founded(now), now));
                    (machine.state, machine.cluster) = (joined(), self.founded);
                }
                (None, _) if machine.flags.joins && machine.cluster == 0 && foreign.is_some() => {
                    (machine.state, machine.cluster) = (joined(), foreign.unwrap_or_default());
                }
                _ => {}
            }
        }
    }

    /// Applies a random fault. A node is emptied only while both others have the cluster's data.
    fn disturb(&mut self, random: &mut SmallRng) {
        let number = random.random_range(0..NODES);
        let may_wipe = self.all.iter().all(|it| it.cluster == 1);
        let machine = &mut self.all[number];
        match random.random_range(0..12) {
            0 if machine.cluster <= 1 => (machine.is_running, machine.founding) = (false, None),
            1 if may_wipe => {
                (machine.is_running, machine.founding) = (false, None);
                (machine.state, machine.cluster) = (NodeState::New, 0);
            }
            2 => machine.is_cut_off ^= true,
            3..=5 => self.start(number),
            _ => {}
        }
    }

    /// Heals the network, starts every node, and follows the advice to replace `--init`.
    fn settle(&mut self) -> BTreeSet<u64> {
        for _ in 0..50 {
            for number in 0..NODES {
                self.all[number].is_cut_off = false;
                if self.all[number].state == NodeState::Refused {
                    self.all[number].flags = JOIN;
                }
                self.start(number);
            }
            self.step();
        }
        self.all.iter().map(|machine| machine.cluster).collect()
    }
}

fn joined() -> NodeState {
    NodeState::Joined { members: Vec::new() }
}

/// Returns the number of clusters that were founded. All nodes must end in the first.
fn simulate(seed: u64, first: StartFlags) -> u64 {
    let (mut machines, mut random) = (Machines::new(first), SmallRng::seed_from_u64(seed));
    machines.start(0);
    machines.init(0);
    for _ in 0..600 {
        machines.disturb(&mut random);
        machines.step();
    }
    assert_eq!(machines.settle(), BTreeSet::from([1]), "seed {seed}: {:#?}", machines.all);
    machines.founded
}

#[test]
fn nodes_with_the_same_join_flag_never_found_a_second_cluster() {
    (0..500).for_each(|seed| assert_eq!(simulate(seed, JOIN), 1, "seed {seed}"));
}

#[test]
fn a_second_cluster_of_an_emptied_node_with_init_is_given_up() {
    let second_clusters = (0..500).filter(|seed| simulate(*seed, INIT) > 1).count();
    assert!(second_clusters > 0, "no seed emptied the founder while it was isolated");
}
