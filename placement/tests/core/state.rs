//! The replicated state: bootstrap, joining, ids, saved routes, reload.

use quorate_placement::core::cluster::safe_points::{
    SafePointChange, SafePoints, ServiceSafePoint,
};
use quorate_placement::core::cluster::stores::PersistedStoreState;
use quorate_placement::core::cluster::tree::SavedRegion;
use quorate_placement::core::leader::ids::IdRange;
use quorate_placement::core::replicated::command::{
    BadCommand, Command, CommandOutcome, JoinRefusal, StoreJoinRequest,
};
use quorate_placement::core::replicated::state::ClusterState;
use quorate_proto::limits::SENTINEL_START;
use quorate_proto::version::KNOWN_VERSION;
use quorate_proto::{Epoch, RegionId, StoreId, Term, Tso};

use crate::support::{TestState, initialize, region, status_led_by, store_join_request};

/// Compares the replicated state, ignoring the process-local generation counters.
fn assert_same(left: &ClusterState, right: &ClusterState) {
    assert_eq!(left.cluster(), right.cluster());
    assert_eq!(left.members(), right.members());
    assert_eq!(left.stores(), right.stores());
    assert_eq!(left.counters(), right.counters());
    assert_eq!(left.initial_regions(), right.initial_regions());
    assert_eq!(left.saved_regions(), right.saved_regions());
    assert_eq!(
        (left.safe_points(), left.service_safe_points()),
        (right.safe_points(), right.service_safe_points())
    );
}

#[test]
fn cluster_is_initialised_once() {
    let mut machine = TestState::default();
    assert_eq!(machine.apply(initialize(77, 3)), CommandOutcome::Initialized(77));
    assert_eq!(machine.apply(initialize(99, 5)), CommandOutcome::Initialized(77));
    let cluster = machine.state.cluster().unwrap();
    assert_eq!((cluster.id, cluster.initial_stores, cluster.replicas), (77, 3, 3));
    assert_eq!(machine.state.members().len(), 3);
}

#[test]
fn bootstrap_waits_for_the_initial_stores_and_happens_once() {
    let mut machine = TestState::cluster(3, 2);
    assert_eq!(machine.state.missing_stores(), 1);
    assert_eq!(machine.apply(Command::Bootstrap), CommandOutcome::Bootstrapped(false));
    machine.apply(Command::JoinStore(store_join_request(3)));
    assert_eq!(machine.apply(Command::Bootstrap), CommandOutcome::Bootstrapped(true));

    let first = machine.state.initial_regions().unwrap().to_vec();
    assert_eq!(first.len(), 2);
    assert_eq!(first[0].range.start, "");
    assert_eq!(first[0].range.end, SENTINEL_START);
    assert_eq!(first[1].range.start, SENTINEL_START);
    assert_eq!(first[1].range.end, "");
    for region in &first {
        assert_eq!(region.epoch, Epoch { conf_ver: 1, version: 1 });
        let stores: Vec<u64> = region.peers.iter().map(|peer| peer.store.0).collect();
        assert_eq!(stores, [1, 2, 3]);
    }
    let mut ids: Vec<u64> = first
        .iter()
        .flat_map(|region| region.peers.iter().map(|peer| peer.id.0).chain([region.id.0]))
        .collect();
    ids.sort_unstable();
    assert_eq!(ids, (4..=11).collect::<Vec<_>>(), "region and peer ids must follow the store ids");

    machine.apply(Command::JoinStore(store_join_request(4)));
    assert_eq!(machine.apply(Command::Bootstrap), CommandOutcome::Bootstrapped(true));
    assert_eq!(machine.state.initial_regions().unwrap(), first);
    assert_eq!(machine.state.saved_regions().len(), 2);
}

#[test]
fn first_regions_have_an_odd_number_of_voters() {
    for (stores, voters) in [(1, 1), (2, 1), (3, 3), (4, 3), (5, 3)] {
        let machine = TestState::cluster(stores as u32, stores);
        for region in machine.state.initial_regions().unwrap() {
            assert_eq!(region.peers.len(), voters, "with {stores} initial stores");
        }
    }
}

#[test]
fn rejoining_returns_the_same_store_id() {
    let mut machine = TestState::cluster(1, 1);
    // The response was lost, so the store has no id yet.
    assert_eq!(
        machine.apply(Command::JoinStore(store_join_request(1))),
        CommandOutcome::Joined(StoreId(1))
    );
    // The store restarts with its id, at another address.
    let restarted = StoreJoinRequest {
        cluster_id: 77,
        store: Some(StoreId(1)),
        address: "127.0.0.1:30000".to_owned(),
        incarnation: 2,
        ..store_join_request(1)
    };
    assert_eq!(machine.apply(Command::JoinStore(restarted)), CommandOutcome::Joined(StoreId(1)));
    assert_eq!(machine.state.stores().len(), 1);
    let store = &machine.state.stores()[&StoreId(1)];
    assert_eq!((store.address.as_str(), store.incarnation), ("127.0.0.1:30000", 2));
}

#[test]
fn joins_that_would_mix_up_stores_are_refused() {
    let mut machine = TestState::cluster(2, 2);
    let before = machine.state.clone();
    let mut refused = |joining: StoreJoinRequest| match machine.apply(Command::JoinStore(joining)) {
        CommandOutcome::JoinRefused(refusal) => refusal,
        other => panic!("expected the join to be refused, got {other:?}"),
    };
    let copied = StoreJoinRequest { store: Some(StoreId(1)), data_id: 5, ..store_join_request(3) };
    let address = "127.0.0.1:20001".to_owned();
    assert_eq!(refused(copied), JoinRefusal::IdInUse { store: StoreId(1), address });
    let foreign = StoreJoinRequest { cluster_id: 78, ..store_join_request(3) };
    assert_eq!(refused(foreign), JoinRefusal::WrongCluster { theirs: 78, ours: 77 });
    let unknown = StoreJoinRequest { store: Some(StoreId(9)), ..store_join_request(3) };
    assert_eq!(refused(unknown), JoinRefusal::UnknownStore { store: StoreId(9) });
    let without_address = StoreJoinRequest { address: String::new(), ..store_join_request(3) };
    assert!(matches!(refused(without_address), JoinRefusal::Incomplete(_)));
    let without_data_id = StoreJoinRequest { data_id: 0, ..store_join_request(3) };
    assert!(matches!(refused(without_data_id), JoinRefusal::Incomplete(_)));
    assert_same(&machine.state, &before);
}

#[test]
fn an_address_belongs_to_the_last_store_that_joined_with_it() {
    let mut machine = TestState::cluster(2, 2);
    let replacement =
        StoreJoinRequest { address: store_join_request(1).address, ..store_join_request(3) };
    let CommandOutcome::Joined(newcomer) = machine.apply(Command::JoinStore(replacement)) else {
        panic!("the store failed to join")
    };
    assert_eq!(machine.state.stores()[&StoreId(1)].address, "");
    assert_eq!(machine.state.stores()[&newcomer].address, store_join_request(1).address);
}

#[test]
fn a_store_is_active_once_it_reported() {
    let mut machine = TestState::cluster(1, 1);
    assert_eq!(machine.state.stores()[&StoreId(1)].persisted_state, PersistedStoreState::Joining);
    machine.apply(Command::ActivateStore(StoreId(1)));
    machine.apply(Command::ActivateStore(StoreId(9)));
    assert_eq!(machine.state.stores()[&StoreId(1)].persisted_state, PersistedStoreState::Active);
    machine.apply(Command::JoinStore(store_join_request(1)));
    assert_eq!(machine.state.stores()[&StoreId(1)].persisted_state, PersistedStoreState::Active);
    assert_eq!(machine.state.stores().len(), 1);
}

#[test]
fn ids_are_never_handed_out_twice_across_leaders() {
    let mut machine = TestState::cluster(3, 3);
    let mut seen = std::collections::BTreeSet::new();
    for _leader in 0..4 {
        let CommandOutcome::Ids { first, count } =
            machine.apply(Command::AllocateIds { count: 10 })
        else {
            panic!("id allocation failed")
        };
        let mut range = IdRange::new(first, count);
        // The leader steps down with most of its reserved ids unused.
        for _ in 0..2 {
            let taken = range.take(3).unwrap();
            for id in taken..taken + 3 {
                assert!(seen.insert(id), "{id} was handed out twice");
            }
        }
        assert_eq!(range.take(5), None);
        machine.state = machine.reloaded();
        let CommandOutcome::Joined(store) =
            machine.apply(Command::JoinStore(store_join_request(50 + first)))
        else {
            panic!("the store failed to join")
        };
        assert!(seen.insert(store.0), "the id of {store} was already allocated");
    }
}

#[test]
fn counters_only_grow() {
    let mut machine = TestState::default();
    let raise = |ceiling_ms| Command::ExtendTime { ceiling_ms };
    let time = |previous_ms, ceiling_ms| CommandOutcome::Time { previous_ms, ceiling_ms };
    assert_eq!(machine.apply(raise(5_000)), time(0, 5_000));
    assert_eq!(machine.apply(raise(4_000)), time(5_000, 5_000));
    assert_eq!(machine.apply(raise(9_000)), time(5_000, 9_000));
}

#[test]
fn saved_routes_follow_epoch_rules_and_round_trip() {
    let mut machine = TestState::cluster(3, 3);
    let parent = machine.state.initial_regions().unwrap()[0].clone();
    let mut left = parent.clone();
    left.range.end = "m".into();
    left.epoch.version = 2;
    let mut right = region(500, "m", "", 2);
    right.range.end = parent.range.end.clone();
    let saved = |info: quorate_placement::core::cluster::tree::RegionStatus| info.to_saved();
    let routes = vec![saved(status_led_by(&right, 2, 7)), saved(status_led_by(&left, 1, 6))];
    machine.apply(Command::SaveRegions(routes));
    assert_eq!(machine.state.saved_regions().len(), 3);
    // A late report of the parent changes nothing.
    machine.apply(Command::SaveRegions(vec![saved(status_led_by(&parent, 3, 9))]));
    let tree = machine.state.saved_regions();
    assert_eq!(tree.find(b"a").unwrap().leader.unwrap().store, StoreId(1));
    assert_eq!(tree.find(b"x").unwrap().region.id, RegionId(500));
    assert_eq!(tree.find(b"x").unwrap().term, Term(7));
    assert!(!tree.find(b"x").unwrap().leader_reported, "a saved route must not count as reported");
    assert_same(&machine.reloaded(), &machine.state);
}

#[test]
fn a_newer_command_is_distinguished_from_corruption() {
    use prost::Message;
    use quorate_proto::wire::placement_state as wire;
    let newer = wire::Command { version: KNOWN_VERSION + 1, kind: None };
    let mut bytes = newer.encode_length_delimited_to_vec().into();
    let refused = Command::decode(&mut bytes);
    assert_eq!(refused, Err(BadCommand::Newer { found: KNOWN_VERSION + 1, known: KNOWN_VERSION }));
    let mut damaged = bytes::Bytes::from_static(&[5, 0xff, 0xff]);
    assert!(matches!(Command::decode(&mut damaged), Err(BadCommand::Decode(_))));
    let mut unbounded = Command::AllocateIds { count: u64::MAX }.encode();
    assert!(matches!(Command::decode(&mut unbounded), Err(BadCommand::Bound(_))));
}

mod random {
    use super::*;
    use proptest::prelude::*;

    fn commands() -> impl Strategy<Value = Command> {
        let route = (1u64..8, 0u64..9, 1u64..9, 1u64..6, 1u64..4, 1u64..6).prop_map(
            |(id, start, length, version, store, term)| -> SavedRegion {
                let key = |number: u64| format!("{number:02}");
                let region = region(id + 100, &key(start), &key(start + length), version);
                status_led_by(&region, store, term).to_saved()
            },
        );
        prop_oneof![
            (1u64..6, proptest::bool::ANY, 0u64..8).prop_map(|(number, known, address)| {
                let store = known.then_some(StoreId(number));
                let address = format!("127.0.0.1:{address}");
                Command::JoinStore(StoreJoinRequest {
                    store,
                    address,
                    ..store_join_request(number)
                })
            }),
            (1u64..6).prop_map(|store| Command::ActivateStore(StoreId(store))),
            Just(Command::Bootstrap),
            (1u64..50).prop_map(|count| Command::AllocateIds { count }),
            (0u64..9_000).prop_map(|ceiling_ms| Command::ExtendTime { ceiling_ms }),
            proptest::collection::vec(route, 1..4).prop_map(Command::SaveRegions),
            (0u64..50, 0u64..200, 0u64..200, proptest::option::of((0u64..4, 0u64..200, 0u64..80)))
                .prop_map(|(now_ms, txn, gc, service)| {
                    let service = service.map(|(name, safe_point, until_ms)| {
                        let safe_point = Tso(safe_point);
                        let owner = (name % 2 == 0).then(|| "client".to_owned());
                        (format!("s{name}"), ServiceSafePoint { safe_point, until_ms, owner })
                    });
                    let to = SafePoints { txn: Tso(txn), gc: Tso(gc) };
                    Command::ChangeSafePoints(SafePointChange { now_ms, to, service })
                }),
        ]
    }

    proptest! {
        /// A restart or snapshot restores the same state after any sequence of commands.
        #[test]
        fn a_restart_at_any_point_loads_what_was_applied(
            commands in proptest::collection::vec(commands(), 1..60),
            restart_every in 1usize..20,
        ) {
            let (mut uninterrupted, mut restarting) = (TestState::default(), TestState::default());
            uninterrupted.apply(initialize(7, 2));
            restarting.apply(initialize(7, 2));
            for (number, command) in commands.into_iter().enumerate() {
                let responses = (uninterrupted.apply(command.clone()), restarting.apply(command));
                prop_assert_eq!(responses.0, responses.1);
                if number % restart_every == 0 {
                    restarting.state = restarting.reloaded();
                    assert_same(&restarting.state, &uninterrupted.state);
                }
            }
        }
    }
}
