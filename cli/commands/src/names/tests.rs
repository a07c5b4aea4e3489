//! What names mean, and that printed names mean what they were printed for.

use quorate_proto::phrase;
use quorate_proto::wire::metapb::Store;
use quorate_proto::wire::placement::{Mention, StoreStatus};
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;

use super::Intent::{Destroy, Operate};
use super::*;

/// Builds a cluster from each process's kind, address and state. Ids count from 1.
fn cluster(processes: &[(&str, &str, &str)]) -> Names {
    let (mut status, mut nodes, mut former) = (StatusResponse::default(), Vec::new(), Vec::new());
    for (id, &(kind, name, state)) in (1..).zip(processes) {
        let (address, is_node) = (node_address(name), matches!(kind, "node" | "voter"));
        // Members are numbered apart from stores.
        let member_id =
            if matches!(kind, "node" | "store") || state == "Left" { 0 } else { id + 1 };
        status.members.extend((member_id != 0).then(|| MemberStatus {
            id: member_id,
            name: kind.strip_prefix("member ").map_or(format!("placement-{member_id}"), Into::into),
            address: address.clone(),
            healthy: state == "Up",
            ..Default::default()
        }));
        if is_node || kind == "store" {
            // A displaced store counts as up until its silence is noticed.
            let (address, state) = match state {
                "Displaced" => (String::new(), "Up"),
                _ => (store_address(&address).unwrap(), state),
            };
            let store = Some(Store { id, address, ..Default::default() });
            status.stores.push(StoreStatus { store, state: state.into(), ..Default::default() });
        }
        let list = if state == "Left" { &mut former } else { &mut nodes };
        let node = NodeStatus { store_id: id, address, member_id, ..Default::default() };
        list.extend(is_node.then_some(node));
    }
    Names::new(&status, &nodes, &former)
}

fn meaning(names: &Names, text: &str, intent: Intent) -> String {
    names.process(text, intent).map_or_else(|failure| failure.message, |it| it.to_string())
}

#[test]
fn every_printed_name_is_accepted_with_the_same_meaning() {
    let kinds = [
        "node",
        "voter",
        "voter",
        "store",
        "member",
        "member db1",
        "member s2",
        "member placement-3",
    ];
    let addresses = [
        "db1",
        "db1",
        "DB1",
        "db1:2381",
        "db1:3000",
        "db2",
        "s1",
        "s2",
        "s3:3000",
        "s99",
        "[::1]",
        "placement-2",
        "placement",
        "stores",
        "former",
    ];
    let states = ["Up", "Up", "Down", "Displaced", "Left"];
    for seed in 0..2_000 {
        let mut random = StdRng::seed_from_u64(seed);
        let mut pick = |all: &[&'static str]| *all.choose(&mut random).unwrap();
        let processes: Vec<_> =
            (0..=seed % 7).map(|_| (pick(&kinds), pick(&addresses), pick(&states))).collect();
        let names = cluster(&processes);
        for process in &names.processes {
            let member = process.member.as_ref().map(|it| Subject::Member(it.0));
            for subject in member.into_iter().chain([process.subject]) {
                let resolve = |text: &str, intent| match subject {
                    Subject::Store(_) => names.store(text, intent).map(Subject::Store),
                    Subject::Member(_) => names.member(text, intent).map(Subject::Member),
                };
                let (name, argument) = (names.name(subject), names.argument(subject));
                let context = format!("{subject} as {name:?} and {argument:?} in {processes:?}");
                for (text, intent) in [(&name, Operate), (&argument, Operate), (&argument, Destroy)]
                {
                    assert_eq!(resolve(text, intent), Ok(subject), "{context}");
                    assert_eq!(names.process(text, intent), Ok(process.subject), "{context}");
                    assert_eq!(names.server(text), Ok(subject), "{context}");
                }
                match resolve(&name, Destroy) {
                    Ok(found) => assert_eq!(found, subject, "{context}"),
                    Err(it) => assert!(it.message.contains(&names.describe(process)), "{context}"),
                }
            }
        }
    }
}

#[test]
fn a_name_means_the_running_node_whichever_is_newer() {
    for (states, running, abandoned) in [(["Up", "Displaced"], 1, 2), (["Displaced", "Up"], 2, 1)] {
        for name in ["db3", "db3:3000"] {
            let names = cluster(&states.map(|state| ("voter", name, state)));
            assert_eq!(names.name(StoreId(running)), name);
            assert_eq!(names.name(StoreId(abandoned)), format!("former {name}"));
            for text in [name, "node/db3", "DB3"] {
                assert_eq!(names.store(text, Operate), Ok(StoreId(running)));
                let refusal = meaning(&names, text, Destroy);
                assert!(refusal.contains(&format!("s{running} (running at db3:")), "{refusal}");
                assert!(refusal.contains(&format!("s{abandoned} (formerly at db3:")), "{refusal}");
            }
        }
    }
}

#[test]
fn a_host_that_is_spelled_like_another_nodes_id_is_not_mistaken_for_it() {
    let names = cluster(&["s2", "s1", "s3"].map(|host| ("voter", host, "Up")));
    assert_eq!([1, 2, 3].map(|id| names.name(StoreId(id))), ["s2:2379", "s1:2379", "s3"]);
    assert_eq!(names.store("s2", Operate), Ok(StoreId(2)));
    assert!(names.store("s2", Destroy).is_err_and(|it| it.message.contains("ambiguous")));
    for (text, id) in [("2", 2), ("store/2", 2), ("node/s2", 1), ("s2:2379", 1), ("s3", 3)] {
        assert_eq!(names.store(text, Destroy), Ok(StoreId(id)));
    }
    assert_eq!(meaning(&names, "node/s2", Destroy), "s1");
    assert_eq!(
        meaning(&names, "s2", Operate),
        "\"s2\" is ambiguous; write one of these ids: store/1 (running at s2:2379), store/2 \
         (running at s1:2379)"
    );
}

#[test]
fn a_member_is_not_removed_by_an_id_that_is_another_nodes_host() {
    for host in ["m2", "placement-2"] {
        let names = cluster(&[("member first", "db1", "Up"), ("voter", host, "Up")]);
        assert!(names.member(host, Destroy).is_err_and(|it| it.message.contains("ambiguous")));
        assert_eq!(names.member("2", Destroy), Ok(NodeId(2)));
    }
}

#[test]
fn separate_processes_do_not_make_a_stores_id_ambiguous() {
    let names = cluster(&[("store", "s2", "Up"), ("store", "s1", "Up"), ("member s1", "a", "Up")]);
    assert_eq!(names.store("s1", Destroy), Ok(StoreId(1)));
}

#[test]
fn a_host_with_two_nodes_is_not_guessed() {
    let first = |state| cluster(&[("node", "db1", state), ("node", "db1:3000", "Up")]);
    assert_eq!(meaning(&first("Up"), "db1", Destroy), "s1");
    assert!(meaning(&first("Down"), "db1", Operate).contains("ambiguous"));
    assert!(meaning(&first("Left"), "db1", Destroy).contains("ambiguous"));
    assert_eq!(meaning(&first("Left"), "db1", Operate), "s2");
}

#[test]
fn a_name_that_is_another_members_id_is_neither_printed_nor_removed() {
    let names = cluster(&[("member placement-1", "a", "Up"), ("member placement-2", "b", "Up")]);
    // `may-stop` takes it for the name, and `config` for the id.
    assert_eq!(names.process("placement-2", Operate), Ok(Subject::Member(NodeId(3))));
    assert_eq!(names.server("placement-2"), Ok(Subject::Member(NodeId(2))));
    assert_eq!(names.name(Subject::Member(NodeId(3))), "placement/3");
    assert!(names.member("placement-2", Destroy).is_err_and(|it| it.message.contains("ambiguous")));
    assert_eq!(names.member("placement/2", Destroy), Ok(NodeId(2)));
}

#[test]
fn an_ambiguous_lost_node_is_not_taken_for_a_fenced_store() {
    let names = cluster(&[("node", "db3", "Displaced"), ("node", "db3", "Down")]);
    let fenced = Names::of_stores([(StoreId(8), "db3:3001"), (StoreId(9), "db4:3001")].into_iter());
    assert!(names.lost_store("db3", &fenced).is_err_and(|it| it.message.contains("ambiguous")));
    assert_eq!(names.lost_store("db4", &fenced), Ok(StoreId(9)));
}

#[test]
fn only_mentions_are_replaced() {
    let names = cluster(&[("voter", "db1", "Up"), ("voter", "db2", "Up")]);
    let member = Subject::Member(NodeId(3));
    let text = phrase![StoreId(1), " → ", member, ", ", StoreId(9), ": zone=s1, /s1, s1.example"];
    assert_eq!(
        names.render(&text.text, &text.mentions),
        "db1 → placement on db2, s9: zone=s1, /s1, s1.example"
    );
    assert_eq!(names.annotate("r7/s2 waits for s1."), "r7/s2 waits for s1. (s1 is db1, s2 is db2)");
    for (start, end) in [(1, 2), (3, 0), (0, 99)] {
        assert_eq!(names.render("→", &[Mention { start, end, node_id: 1, placement: false }]), "→");
    }
}

#[test]
fn only_a_host_gets_the_default_port() {
    assert_eq!(
        ["db1", "node/db1", "[::1]"].map(node_address),
        ["db1:2379", "db1:2379", "[::1]:2379"]
    );
    for text in ["db1:1", "2379", "", "a b", "::1", "http://db1:1"] {
        assert_eq!(node_address(text), text);
    }
}
