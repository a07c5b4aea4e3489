//! The manual's procedures for repairs, recovery and upgrades, run from the pages' own commands on
//! nodes whose schedulers are on.

mod machines;

use std::path::PathBuf;
use std::process::Command;

use quorate_engine::Cf;
use quorate_proto::version::KNOWN_VERSION;
use quorate_test_support::program;

use self::machines::Machines;
use crate::consistency::{alter, other_settings};

const DAMAGE: &str = include_str!("../../../docs/damage.md");
const RECOVERY: &str = include_str!("../../../docs/recovery.md");
const UPGRADES: &str = include_str!("../../../docs/upgrades.md");

impl Machines {
    fn stdout(&self, line: &str) -> String {
        self.run(line).with_code(0).stdout
    }

    /// Writes the key `k`, and waits until all replicas have applied that.
    fn with_data(self) -> Self {
        self.stdout("quorate kv put k right");
        self.await_consistency();
        self
    }

    fn await_consistency(&self) {
        self.await_output("quorate region check all && echo agreed", |it| it.ends_with("agreed\n"));
    }

    /// Restarts a node with another value in the engine of its `store` or `placement`.
    fn tamper(&mut self, host: usize, part: &str, key: &[u8], value: &[u8]) {
        self.stop(host);
        alter(&self.data(host).join(part), Cf::Data, key, Some(value));
        self.give_to_service(host);
        self.start(host);
    }

    fn assert_serves(&self) {
        assert_eq!(self.stdout("quorate kv get k --timeout 50"), "right\n");
        self.stdout("quorate kv put other value --timeout 50");
    }
}

#[test]
fn a_repair_keeps_the_chosen_replica_and_saves_the_others() {
    let nodes = Machines::found(&program());
    let long = "x".repeat(2_000);
    for change in ["put t old", &format!("put t {long}"), "put u gone", "delete u"] {
        nodes.stdout(&format!("quorate kv {change} --txn"));
    }
    let mut nodes = nodes.with_data();
    nodes.tamper(2, "store", b"k", b"wrong\0");
    nodes.tamper(3, "store", b"k", b"cannot be decoded");
    let check = "quorate region check --key k";
    nodes.await_output(check, |it| it.contains("unresolved"));
    let region = nodes.stdout("quorate region show --key k | sed -n 1p | cut -f1");
    let region = region.trim();
    let export = nodes.run(&format!("quorate region export {region} --from db3")).with_code(0);
    assert!(export.stdout.is_empty() && export.stderr.contains("1 record"), "{export:?}");

    // Neither a restart of every node nor a later majority settles the dispute.
    nodes.tamper(3, "store", b"k", b"wrong\0");
    for host in [1, 2] {
        nodes.stop(host);
        nodes.start(host);
    }
    nodes.start(4);
    nodes.await_status(&format!("differ without a majority ({region})"));
    nodes.await_output(check, |it| it.contains("unresolved") && !it.contains("has no checksum"));
    let repair = |flags: &str| nodes.run(&format!("quorate region repair {region} {flags}"));
    repair("--from db1").assert_fails(1, &["add --yes"]);
    repair("--from db4 --yes").assert_fails(1, &["has no replica"]);
    let unsaved = repair("--from db2 --yes --save 1.toml --timeout 50").with_code(1);
    assert!(unsaved.stderr.contains("--save"), "{unsaved:?}");

    nodes.follow(&DAMAGE.replace("r17", region), "Replicas differ without a majority");
    assert_eq!(nodes.stdout("cat db1.tsv db2.tsv"), "k\tright\nk\twrong\n");
    assert_eq!(nodes.stdout("cat overwritten/*/raw.tsv"), "k\twrong\n".repeat(2));
    assert_eq!(nodes.stdout("cat overwritten/*/txn.tsv"), format!("t\t{long}\n").repeat(2));
    nodes.stdout("grep -q gone overwritten/*/stored.tsv");
    nodes.await_consistency();
    nodes.assert_serves();
}

#[test]
fn a_node_replaces_its_diverged_placement_member() {
    let mut nodes = Machines::found(&program()).with_data();
    nodes.tamper(2, "placement", b"settings", &other_settings());
    let check = "quorate region check placement; ls 2/node";
    nodes.await_output(check, |it| it.contains("placement-removed"));
    nodes.await_output("quorate events", |it| {
        it.contains("replica-diverged") && it.contains("seat-moving")
    });
    nodes.follow(DAMAGE, "A placement member diverges");
    nodes.await_status("survives 1");
    nodes.kill(1);
    nodes.assert_serves();
}

#[test]
fn an_accepted_copy_serves_with_a_lagging_node() {
    let mut nodes = Machines::found(&program()).with_data();
    nodes.stop(2);
    nodes.stdout("cp -a 2/node 2/copy");
    nodes.kill(3);
    nodes.start(2);
    nodes.stdout("quorate kv put k lost --timeout 50 && quorate region split m --timeout 50");
    nodes.kill(1);
    nodes.kill(2);
    nodes.stdout("rm -r 2/node && mv 2/copy 2/node");
    nodes.follow(DAMAGE, "Accept an older copy");
    nodes.assert_serves();
    nodes.start(1);
    nodes.await_status("HEALTHY");
    nodes.stdout("quorate region check all");
    nodes.assert_serves();
}

#[test]
fn one_of_three_nodes_is_recovered() {
    recover(RECOVERY);
}

#[test]
fn a_node_is_recovered_without_a_placement_directory() {
    assert!(RECOVERY.contains("replace `--from` with `--stores db1:2381`"));
    recover(&RECOVERY.replace("--from /var/lib/quorate/former", "--stores db1:2381"));
}

/// An orchestrator restarts the lost nodes under their names, with empty directories.
#[test]
fn lost_nodes_are_recovered_while_their_replacements_run() {
    let mut nodes = Machines::found(&program()).with_data();
    nodes.kill(2);
    nodes.kill(3);
    for host in [2, 3] {
        nodes.stdout(&format!("find {host}/node -mindepth 1 -delete"));
        nodes.start(host);
    }
    nodes.follow(RECOVERY, "Placement");
    nodes.await_output("quorate node list -o plain", |it| it.lines().count() == 3);
    let refusal = ["is alive", "holds this cluster's data"];
    nodes.run("quorate recover plan --lost db1,db2,db3").assert_fails(1, &refusal);
    nodes.follow(RECOVERY, "Regions");
    nodes.assert_serves();
    nodes.await_status("survives 1");
    nodes.run("quorate recover plan --lost db2").assert_fails(1, &refusal);
}

fn recover(page: &str) {
    let mut nodes = Machines::found(&program()).with_data();
    nodes.kill(2);
    nodes.kill(3);
    nodes.follow(page, "Placement");
    nodes.follow(page, "Regions");
    nodes.assert_serves();
    // The former member could be put back, as after a dry run.
    assert_eq!(nodes.stdout("find 1/former ! -user $(stat -c %u 1/node)"), "");
}

/// `scripts/upgrade.sh` provides an older program. Without one, only the commands are tested.
#[test]
fn an_upgrade_restarts_each_node_and_raises_the_version() {
    let mut nodes = Machines::found(&older_program()).with_data();
    for host in ["db1", "db2", "db3"] {
        nodes.follow(&UPGRADES.replace("db1", host), "Upgrade the nodes");
        nodes.assert_serves();
    }
    nodes.follow(UPGRADES, "Raise the cluster version");
    assert!(
        nodes
            .stdout("quorate settings list")
            .contains(&format!("cluster_version\t{KNOWN_VERSION}\t"))
    );
    nodes.await_consistency();
}

#[test]
#[ignore = "run by scripts/upgrade.sh"]
fn a_stopped_upgrade_keeps_the_right_one_of_differing_replicas() {
    let mut nodes = Machines::found(&older_program()).with_data();
    nodes.tamper(2, "store", b"k", b"wrong\0");
    nodes.tamper(3, "store", b"k", b"also wrong\0");
    let check = "quorate region check --key k";
    nodes.await_output(check, |it| it.contains("unresolved"));
    nodes.await_output("quorate events", |it| it.contains("replicas-differ"));
    let region = nodes.stdout("quorate region show --key k | sed -n 1p | cut -f1");
    let region = region.trim();
    nodes.follow(UPGRADES, "If replicas differ");
    for host in 1..=3 {
        nodes.stop(host);
    }
    for host in 1..=3 {
        nodes.install(host);
        nodes.start(host);
    }
    nodes.await_status(&format!("regions whose replicas differ without a majority ({region})"));
    nodes.tamper(3, "store", b"k", b"wrong\0");
    nodes.await_output(check, |it| it.contains("unresolved") && !it.contains("has no checksum"));
    nodes.follow(&UPGRADES.replace("HEALTHY", "DEGRADED"), "Raise the cluster version");
    nodes.run("quorate region check all").with_code(2);
    nodes.follow(&UPGRADES.replace("scheduler pause", "scheduler resume"), "If replicas differ");
    nodes.follow(&DAMAGE.replace("r17", region), "Replicas differ without a majority");
    nodes.assert_serves();
}

/// Returns the release to upgrade from, or this one if none with nodes is given.
fn older_program() -> PathBuf {
    let has_nodes =
        |it: &PathBuf| Command::new(it).args(["init", "--help"]).output().unwrap().status.success();
    let older = std::env::var_os("QUORATE_OLDER_PROGRAM").map(PathBuf::from).filter(has_nodes);
    older.unwrap_or_else(program)
}
