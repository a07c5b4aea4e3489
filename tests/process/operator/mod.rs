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

use self::fleet::{Fleet, Machine, TIMEOUT};
use crate::load::{LoadOptions, TestLoad};

#[derive(Clone, Copy, Debug)]
enum Step {
    Convert,
    Join,
    Kill,
    Lose,
    Wipe,
    Restart,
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
            Step::Join | Step::Lose | Step::Wipe | Step::Remove | Step::ChangeReplicas => {
                self.fleet.machines.iter().all(Machine::is_node)
            }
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
            Step::Join => fleet.add_node(&[format!("--join={}", fleet.machines[number].address)]),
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
            Step::Remove => fleet.remove(number),
            Step::FillDisk => fleet.machines[number].fill_disk(),
            Step::ChangeReplicas => {
                let replicas = if fleet.status().unwrap()["replicas"] == 3 { 5 } else { 3 };
                fleet.quorate(&format!("settings set replicas={replicas}")).with_code(0);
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
    steps.extend([Convert; 3].into_iter().filter(|_| seed.is_multiple_of(2)));
    steps.shuffle(&mut operator.random);
    while let Some(step) = steps.pop() {
        if !operator.take(step).await {
            steps.insert(0, step);
        }
    }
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
