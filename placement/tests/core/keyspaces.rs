//! Tests of the replicated keyspace registry: names, ids, and removal along with role grants.

use quorate_placement::core::replicated::command::{Command, CommandOutcome};
use quorate_placement::core::replicated::state::ClusterState;
use quorate_proto::access::RoleGrant;
use quorate_proto::keyspace::{MAX_ID, MAX_KEYSPACES};
use quorate_proto::version::KNOWN_VERSION;
use quorate_proto::wire::access::{RoleBindings, RoleChange};
use quorate_proto::wire::placement::KeyspaceChange;
use quorate_proto::wire::placement::keyspace_entry::State::{self, Enabled, Removed, Removing};

use crate::support::TestState;

fn command(name: &str, id: u32, state: State) -> Command {
    let name = name.to_owned();
    Command::ChangeKeyspace(KeyspaceChange { id, name, state: state.into(), at_ms: 5 })
}

/// Applies a change twice, as after a lost response, and checks that a restart keeps it.
#[track_caller]
fn change(machine: &mut TestState, name: &str, id: u32, state: State) {
    for _ in 0..2 {
        assert_eq!(machine.apply(command(name, id, state)), CommandOutcome::Done);
    }
    let loaded = ClusterState::load(&machine.engine).unwrap();
    assert_eq!(loaded.keyspaces(), machine.state.keyspaces());
    assert_eq!(loaded.roles(), machine.state.roles());
}

#[track_caller]
fn assert_refused(machine: &mut TestState, name: &str, id: u32, state: State, expected: &str) {
    let before = machine.state.keyspaces().clone();
    let outcome = machine.apply(command(name, id, state));
    let is_expected = matches!(&outcome, CommandOutcome::Refused(why) if why.contains(expected));
    assert!(is_expected, "{name:?} {id}: {outcome:?}");
    assert_eq!(*machine.state.keyspaces(), before);
}

#[test]
fn invalid_names_and_ids_are_refused() {
    let machine = &mut TestState::at_version(KNOWN_VERSION, 1);
    for name in ["", "-a", "a b", "a/b", "é", "a\n", &"a".repeat(65)] {
        assert_refused(machine, name, 1, Enabled, "1 to 64");
    }
    assert_refused(machine, "default", 1, Enabled, "reserved");
    assert_refused(machine, "DEFAULT", 0, Removing, "built in");
    for id in [0, MAX_ID + 1, u32::MAX] {
        assert_refused(machine, "a", id, Enabled, "between 1 and");
    }
    change(machine, &"a".repeat(64), MAX_ID, Enabled);
}

#[test]
fn a_keyspace_id_is_never_reused() {
    let machine = &mut TestState::at_version(KNOWN_VERSION, 1);
    assert_refused(machine, "shop", 2, Removing, "there is no keyspace");
    change(machine, "shop", 2, Enabled);
    assert_refused(machine, "shop", 3, Enabled, "exists already");
    assert_refused(machine, "bank", 2, Removing, "was given to the keyspace shop");
    assert_refused(machine, "shop", 2, Removed, "has not begun");
    change(machine, "shop", 2, Removing);
    assert_refused(machine, "shop", 2, Enabled, "is being removed");
    change(machine, "shop", 2, Removed);
    assert_eq!(machine.state.keyspaces().named("shop"), None);
    assert_refused(machine, "bank", 2, Enabled, "ids are not reused");

    // Neither delayed duplicates of the first removal nor its tombstone affect a new keyspace with
    // the same name.
    change(machine, "shop", 1, Enabled);
    change(machine, "shop", 2, Removing);
    change(machine, "shop", 2, Removed);
    let successor = machine.state.keyspaces().named("shop").unwrap();
    assert_eq!((successor.id, successor.state()), (1, Enabled));

    // A restore can recreate the first keyspace with its old id, once the name is free.
    assert_refused(machine, "shop", 2, Enabled, "exists already");
    change(machine, "shop", 1, Removing);
    change(machine, "shop", 1, Removed);
    change(machine, "shop", 2, Enabled);
}

#[test]
fn a_removal_revokes_the_grants_within_the_keyspace_only() {
    let machine = &mut TestState::at_version(KNOWN_VERSION, 1);
    let bindings = |texts: &[&str]| -> Vec<_> {
        texts.iter().map(|text| (&text.parse::<RoleGrant>().unwrap()).into()).collect()
    };
    let kept = bindings(&["a=admin", "b=read", r"c=read:r\x00\x00", r"d=write:x\x00\x00\x02"]);
    let in_keyspace = bindings(&[r"s=write:r\x00\x00\x01", r"s=read:x\x00\x00\x01news/"]);
    let grant = [kept.clone(), in_keyspace].concat();
    machine.apply(Command::ChangeRoles(RoleChange { grant, ..Default::default() }));
    let rules = |machine: &TestState| RoleBindings::from(machine.state.roles().unwrap().as_ref());
    let before = rules(machine);
    change(machine, "shop", 1, Enabled);
    assert_eq!(rules(machine), before);
    change(machine, "shop", 1, Removing);
    assert_eq!(rules(machine).bindings, kept);
    assert!(rules(machine).revision > before.revision, "stores ignore an unchanged revision");
}

#[test]
fn the_number_of_keyspaces_is_bounded() {
    let machine = &mut TestState::at_version(KNOWN_VERSION, 1);
    for id in 1..MAX_KEYSPACES as u32 {
        assert_eq!(machine.apply(command(&format!("k{id}"), id, Enabled)), CommandOutcome::Done);
    }
    assert_refused(machine, "more", MAX_ID, Enabled, "at most 10000");
    change(machine, "k1", 1, Removing);
    change(machine, "k1", 1, Removed);
    change(machine, "more", MAX_ID, Enabled);
}

#[test]
fn a_grant_that_follows_the_removal_of_its_keyspace_is_refused() {
    let grant = ["a=admin", r"s=write:r\x00\x00\x01"];
    let grant = grant.map(|text| (&text.parse::<RoleGrant>().unwrap()).into()).to_vec();
    let grant = RoleChange { grant, ..Default::default() };
    let machine = &mut TestState::at_version(KNOWN_VERSION, 1);
    for state in [Enabled, Removing, Removed, Enabled] {
        change(machine, "shop", 1, state);
        let outcome = machine.apply(Command::ChangeRoles(grant.clone()));
        assert_eq!(outcome == CommandOutcome::Done, state == Enabled);
    }
}
