//! An operator takes random steps under load, and repairs each fault only as the product advises.
//!
//! `QUORATE_TRIALS` sets the number of seeds, and `QUORATE_SEED` the first. An even seed starts from
//! six separate processes.

#![cfg(target_os = "linux")]

mod advice;
mod fleet;

use std::time::Duration;

use quorate_client::{Client, ClientOptions};
use quorate_test_support::{ClusterPermit, key_prefixes, until};
use rand::SeedableRng as _;
use rand::rngs::SmallRng;
use rand::seq::{IndexedRandom as _, SliceRandom as _};

use self::fleet::{Fleet, Machine, TIMEOUT, ZONES};
use crate::load::{LoadOptions, TestLoad};

#[derive(Clone, Copy, Debug)]
enum Step {
    Convert,
    Join,
    Kill,
    Lose,
    Wipe,
    Restart,
    ForgetFlags,
    MountLate,
    Remove,
    FillDisk,
    ChangeReplicas,
}

struct Operator {
    fleet: Fleet,
    load: TestLoad,
    random: SmallRng,
}

impl Operator {
    /// Takes a step and repairs the cluster. Returns false if the step is not possible yet.
    async fn take(&mut self, step: Step) -> bool {
        let is_possible = |machine: &Machine| match step {
            Step::Convert => !machine.is_node(),
            Step::Kill | Step::Restart | Step::FillDisk => true,
            Step::ForgetFlags
            | Step::MountLate
            | Step::Join
            | Step::Lose
            | Step::Wipe
            | Step::Remove
            | Step::ChangeReplicas => self.fleet.machines.iter().all(Machine::is_node),
        };
        let possible: Vec<usize> = self
            .fleet
            .running()
            .into_iter()
            .filter(|it| is_possible(&self.fleet.machines[*it]))
            .collect();
        let Some(&number) = possible.choose(&mut self.random) else { return false };
        eprintln!("{step:?} on machine {number}");
        let fleet = &mut self.fleet;
        match step {
            Step::Convert => {
                fleet.stop_when_safe(number);
                fleet.convert(number);
            }
            Step::Join => {
                // The operator forgets the labels.
                let Machine { zone, ref address, .. } = fleet.machines[number];
                let join = format!("--join={address}");
                fleet.add_node(zone, &[join]);
            }
            Step::Kill => fleet.machines[number].kill(),
            Step::Lose => fleet.machines[number].destroy(),
            Step::Wipe => {
                fleet.machines[number].wipe();
                fleet.machines[number].start();
            }
            Step::Restart => {
                fleet.stop_when_safe(number);
                fleet.machines[number].start();
            }
            Step::ForgetFlags => {
                fleet.stop_when_safe(number);
                fleet.machines[number].serve_with(&[]);
                let nodes = fleet.quorate("node list -o json").with_code(0).stdout;
                assert!(!nodes.contains(r#""zone":null"#), "{nodes}");
            }
            Step::MountLate => {
                let join = fleet.join_flag();
                fleet.stop_when_safe(number);
                fleet.machines[number].mount_late(join);
                fleet.follow_advice();
                self.check_may_stop(number).await;
            }
            Step::Remove => fleet.remove(number),
            Step::FillDisk => fleet.machines[number].fill_disk(),
            Step::ChangeReplicas => {
                let replicas = if fleet.status().unwrap()["replicas"] == 3 { 5 } else { 3 };
                fleet.quorate(&format!("settings set --yes replicas={replicas}")).with_code(0);
            }
        }
        if matches!(step, Step::Kill | Step::Lose | Step::FillDisk) {
            self.fleet.await_problem();
            self.await_writes().await;
        }
        self.fleet.follow_advice();
        self.await_writes().await;
        // A cluster that has shrunk to two nodes survives no further step.
        if self.fleet.running().len() < 3 {
            self.fleet.grow_as_advised();
        }
        true
    }

    async fn await_writes(&self) {
        self.load.wait_for_progress(&Vec::from_iter(key_prefixes()), 3, TIMEOUT).await;
    }

    /// Checks that `may-stop` is right about a machine while another one is stopped.
    async fn check_may_stop(&mut self, number: usize) {
        let other = self.fleet.running().into_iter().find(|it| *it != number).unwrap();
        self.fleet.stop_when_safe(other);
        self.fleet.await_problem();
        let line = format!("may-stop node/{}", self.fleet.machines[number].address);
        match self.fleet.quorate(&line) {
            answer if answer.code == 0 => self.fleet.machines[number].kill(),
            answer => drop(answer.with_code(2)),
        }
        self.await_writes().await;
        [other, number].into_iter().for_each(|it| self.fleet.machines[it].start());
    }

    /// Checks the claim of a repaired cluster that it survives the loss of a zone, on the largest.
    async fn lose_zone(&mut self) {
        let zones = ZONES.map(|zone| self.fleet.in_zone(zone));
        for number in zones.into_iter().max_by_key(Vec::len).unwrap() {
            self.fleet.machines[number].kill();
        }
        self.fleet.await_problem();
        self.await_writes().await;
        self.fleet.follow_advice();
    }

    /// Checks that there is one cluster, and that it survives as many failures as it claims.
    async fn check_claims(&mut self) {
        // Under load, a replica can be behind for a moment, which lowers the claim.
        let status = until("the cluster claims its full tolerance", TIMEOUT, || {
            let status = self.fleet.status()?;
            let full = status["replicas"].as_u64().map(|replicas| replicas / 2);
            let is_full = status["survives_node_failures"].as_u64() == full;
            if is_full { Ok(status) } else { Err(status.to_string()) }
        });
        let mut running = self.fleet.running();
        assert_eq!(status["nodes"].as_array().unwrap().len(), running.len(), "{status}");
        for number in &running {
            let own = self.fleet.status_through(&self.fleet.machines[*number].address).unwrap();
            assert_eq!(own["cluster_id"], status["cluster_id"]);
        }
        let survived = status["survives_node_failures"].as_u64().unwrap();
        running.shuffle(&mut self.random);
        running.iter().take(survived as usize).for_each(|it| self.fleet.machines[*it].kill());
        self.await_writes().await;
    }
}

async fn run(seed: u64) {
    eprintln!("seed {seed}");
    let mut fleet = Fleet::found(seed.is_multiple_of(2));
    fleet.follow_advice();
    fleet.quorate("settings set lifecycle.stable_ms=200").with_code(0);
    fleet
        .quorate(
            r"region split d\x00\x00\x00\x00\x00\x00\x00\xf8 h\x00\x00\x00\x00\x00\x00\x00\xf8",
        )
        .with_code(0);
    let client = Client::connect(&fleet.addresses(), ClientOptions::default()).await.unwrap();
    let load = TestLoad::start(
        &[client],
        LoadOptions { contenders: 2, pause: Duration::from_millis(100) },
    );
    let mut operator = Operator { fleet, load, random: SmallRng::seed_from_u64(seed) };

    use Step::{ChangeReplicas, Convert, FillDisk, Join, Kill, Lose, Remove, Restart, Wipe};
    let mut steps = vec![Join, Kill, Lose, Wipe, Restart, Remove, FillDisk, ChangeReplicas];
    steps.extend([Step::ForgetFlags, Step::MountLate]);
    steps.extend([Convert; 3].into_iter().filter(|_| seed.is_multiple_of(2)));
    steps.shuffle(&mut operator.random);
    while let Some(step) = steps.pop() {
        if !operator.take(step).await {
            steps.insert(0, step);
        }
    }
    operator.lose_zone().await;
    operator.check_claims().await;
    operator.load.stop().await.check(100);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root: scripts/test.sh --ci"]
async fn an_operator_who_follows_the_advice_keeps_the_cluster_healthy() {
    let _permit = ClusterPermit::take();
    if let Err(error) = fleet::check_mounts() {
        return crate::skip(format!("cannot mount a tmpfs without root: {error}"));
    }
    let number = |name, default| std::env::var(name).map_or(default, |it| it.parse().unwrap());
    let first = number("QUORATE_SEED", 0);
    for seed in first..first + number("QUORATE_TRIALS", 1) {
        run(seed).await;
    }
}
