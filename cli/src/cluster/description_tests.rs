//! Tests that `cluster.toml` round-trips and stays compatible across formats.

#![allow(clippy::unwrap_used)]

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
fn what_is_saved_is_loaded() {
    let folder = tempfile::tempdir().unwrap();
    assert_eq!(ClusterDescription::load(folder.path()).unwrap(), None);
    cluster().save(folder.path()).unwrap();
    assert_eq!(ClusterDescription::load(folder.path()).unwrap(), Some(cluster()));
    assert_eq!(cluster().placement(), ["127.0.0.1:1"]);
}

#[test]
fn members_of_placement_that_joined_later_are_found() {
    let folder = tempfile::tempdir().unwrap();
    cluster().save(folder.path()).unwrap();
    fs::write(folder.path().join(members::FILE), "127.0.0.1:1\nhost:2\n\n[::1]:3\n").unwrap();
    let cluster = ClusterDescription::load(folder.path()).unwrap().unwrap();
    assert_eq!(cluster.placement(), ["127.0.0.1:1", "host:2", "[::1]:3"]);
    assert!(cluster.has_grown() && cluster.may_answer());
    assert_eq!(cluster.founders(), ["1=127.0.0.1:1"], "it was founded before they joined");
}

#[test]
fn nobody_gets_the_folder_of_one_that_left() {
    let folder = tempfile::tempdir().unwrap();
    let mut cluster = cluster();
    assert_eq!(cluster.next_number(folder.path(), ProcessRole::Store), 2);
    for left in ["store-2", "store-3", "placement-2"] {
        fs::create_dir(folder.path().join(left)).unwrap();
    }
    assert_eq!(cluster.next_number(folder.path(), ProcessRole::Store), 4);
    assert_eq!(cluster.next_number(folder.path(), ProcessRole::Placement), 3);
    cluster.members.push(ProcessDescription::at(ProcessRole::Store, 7, 70));
    assert_eq!(cluster.next_number(folder.path(), ProcessRole::Store), 8);
}

#[test]
fn a_cluster_of_the_first_format_keeps_its_replicas_when_it_grows() {
    let folder = tempfile::tempdir().unwrap();
    let text = "format = 1\nephemeral = false\n\n[[member]]\nrole = \"store\"\nnumber = 1\n\
                address = \"127.0.0.1:7\"\nstatus_address = \"127.0.0.1:8\"\n";
    fs::write(folder.path().join(FILE), text).unwrap();
    let mut cluster = ClusterDescription::load(folder.path()).unwrap().unwrap();
    assert_eq!(cluster.replicas(), 1);
    cluster.members.extend(
        (2..5).map(|number| ProcessDescription::at(ProcessRole::Store, number, 10 * number)),
    );
    cluster.save(folder.path()).unwrap();
    let again = ClusterDescription::load(folder.path()).unwrap().unwrap();
    assert_eq!(again.replicas(), 1, "the initial replica count is kept");
    assert_eq!(again.members[0].ports().collect::<Vec<_>>(), [7, 8]);
}

#[test]
fn a_group_is_founded_once() {
    let folder = tempfile::tempdir().unwrap();
    let text = "format = 2\nephemeral = false\n\n[[member]]\nrole = \"placement\"\nnumber = 1\n\
                address = \"127.0.0.1:7\"\nstatus_address = \"127.0.0.1:8\"\n";
    let load = || ClusterDescription::load(folder.path()).unwrap().unwrap();
    fs::write(folder.path().join(FILE), text).unwrap();
    let alone = load();
    assert_eq!(alone.founders(), ["1=127.0.0.1:7"]);
    let data = ClusterDescription::folder_of(folder.path(), &alone.members[0]);
    assert!(!alone.would_found_again(folder.path(), &alone.members[0]), "it is the first start");

    fs::write(folder.path().join(members::FILE), "host:2\nhost:3\n").unwrap();
    let grown = load();
    assert!(grown.founders().is_empty(), "the initial members are unknown");
    assert!(grown.would_found_again(folder.path(), &grown.members[0]), "its data is lost");
    fs::create_dir(&data).unwrap();
    assert!(grown.would_found_again(folder.path(), &grown.members[0]));
    fs::write(data.join("CURRENT"), "").unwrap();
    assert!(!grown.would_found_again(folder.path(), &grown.members[0]));
}

#[test]
fn a_newer_format_and_a_damaged_file_are_told_apart() {
    let folder = tempfile::tempdir().unwrap();
    fs::write(folder.path().join(FILE), "format = 4\nsurprise = 1\n").unwrap();
    assert!(ClusterDescription::load(folder.path()).unwrap_err().words.contains("newer quorate"));
    fs::write(folder.path().join(FILE), "format = \n").unwrap();
    assert!(ClusterDescription::load(folder.path()).unwrap_err().words.contains("damaged"));
}
