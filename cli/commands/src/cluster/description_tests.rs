//! Tests that `cluster.toml` round-trips and stays compatible across formats.

use super::*;

fn cluster() -> ClusterDescription {
    let member = |role, number, process| ProcessDescription {
        role,
        number,
        address: format!("127.0.0.1:{number}"),
        status_address: "127.0.0.1:9".to_owned(),
        process,
    };
    let process = ProcessIdentity { pid: 7, started: "8@b".to_owned() };
    ClusterDescription::new(
        false,
        vec![member(ProcessRole::Placement, 1, Some(process)), member(ProcessRole::Store, 1, None)],
    )
}

#[test]
fn description_round_trips() {
    let dir = tempfile::tempdir().unwrap();
    assert_eq!(ClusterDescription::load(dir.path()).unwrap(), None);
    cluster().save(dir.path()).unwrap();
    assert_eq!(ClusterDescription::load(dir.path()).unwrap(), Some(cluster()));
    assert_eq!(cluster().placement_addresses(), ["127.0.0.1:1"]);
}

#[test]
fn members_of_placement_that_joined_later_are_found() {
    let dir = tempfile::tempdir().unwrap();
    cluster().save(dir.path()).unwrap();
    fs::write(dir.path().join(members::FILE), "127.0.0.1:1\nhost:2\n\n[::1]:3\n").unwrap();
    let cluster = ClusterDescription::load(dir.path()).unwrap().unwrap();
    assert_eq!(cluster.placement_addresses(), ["127.0.0.1:1", "host:2", "[::1]:3"]);
    assert!(cluster.has_external_members() && cluster.may_be_reachable());
    assert_eq!(cluster.founders(), ["1=127.0.0.1:1"], "later members are not initial members");
}

#[test]
fn a_removed_members_directory_is_not_reused() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = cluster();
    assert_eq!(cluster.next_number(dir.path(), ProcessRole::Store), 2);
    for leftover in ["store-2", "store-3", "placement-2"] {
        fs::create_dir(dir.path().join(leftover)).unwrap();
    }
    assert_eq!(cluster.next_number(dir.path(), ProcessRole::Store), 4);
    assert_eq!(cluster.next_number(dir.path(), ProcessRole::Placement), 3);
    cluster.members.push(ProcessDescription::on_port(ProcessRole::Store, 7, 70));
    assert_eq!(cluster.next_number(dir.path(), ProcessRole::Store), 8);
}

#[test]
fn a_cluster_of_the_first_format_keeps_its_replicas_when_it_grows() {
    let dir = tempfile::tempdir().unwrap();
    let text = "format = 1\nephemeral = false\n\n[[member]]\nrole = \"store\"\nnumber = 1\n\
                address = \"127.0.0.1:7\"\nstatus_address = \"127.0.0.1:8\"\n";
    fs::write(dir.path().join(FILE), text).unwrap();
    let mut cluster = ClusterDescription::load(dir.path()).unwrap().unwrap();
    assert_eq!(cluster.replicas(), 1);
    cluster.members.extend(
        (2..5).map(|number| ProcessDescription::on_port(ProcessRole::Store, number, 10 * number)),
    );
    cluster.save(dir.path()).unwrap();
    let again = ClusterDescription::load(dir.path()).unwrap().unwrap();
    assert_eq!(again.replicas(), 1, "the initial replica count is kept");
    assert_eq!(again.members[0].ports().collect::<Vec<_>>(), [7, 8]);
}

#[test]
fn a_placement_group_is_bootstrapped_once() {
    let dir = tempfile::tempdir().unwrap();
    let text = "format = 2\nephemeral = false\n\n[[member]]\nrole = \"placement\"\nnumber = 1\n\
                address = \"127.0.0.1:7\"\nstatus_address = \"127.0.0.1:8\"\n";
    let load = || ClusterDescription::load(dir.path()).unwrap().unwrap();
    fs::write(dir.path().join(FILE), text).unwrap();
    let alone = load();
    assert_eq!(alone.founders(), ["1=127.0.0.1:7"]);
    let data = ClusterDescription::data_dir_of(dir.path(), &alone.members[0]);
    assert!(
        !alone.would_bootstrap_again(dir.path(), &alone.members[0]),
        "a first start may bootstrap"
    );

    fs::write(dir.path().join(members::FILE), "host:2\nhost:3\n").unwrap();
    let grown = load();
    assert!(grown.founders().is_empty(), "the initial members are unknown");
    assert!(
        grown.would_bootstrap_again(dir.path(), &grown.members[0]),
        "a member that lost its data would bootstrap a second group"
    );
    fs::create_dir(&data).unwrap();
    assert!(grown.would_bootstrap_again(dir.path(), &grown.members[0]));
    fs::write(data.join("CURRENT"), "").unwrap();
    assert!(!grown.would_bootstrap_again(dir.path(), &grown.members[0]));
}

#[test]
fn a_newer_format_is_distinguished_from_a_damaged_file() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join(FILE), "format = 4\nsurprise = 1\n").unwrap();
    assert!(ClusterDescription::load(dir.path()).unwrap_err().message.contains("newer quorate"));
    fs::write(dir.path().join(FILE), "format = \n").unwrap();
    assert!(ClusterDescription::load(dir.path()).unwrap_err().message.contains("damaged"));
}
