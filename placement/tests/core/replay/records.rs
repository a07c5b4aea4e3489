//! Pins the bytes of every kind of record, in each variant that has another stamp.
//!
//! Consistency checks hash these bytes, so a member that writes others stops as diverged.
//! `records.txt` lists the key, stamp and bytes of each write, as 0.1.8 makes them. Its lines must
//! never change; add lines for a new kind of record at the end.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::ops::ControlFlow;

use prost::Message;
use quorate_engine::{Cf, Direction, Reader};
use quorate_proto::wire::access::Password;
use quorate_proto::wire::metapb::PeerRole::{DemotingVoter, IncomingVoter, Learner, Voter};
use quorate_proto::wire::metapb::{self, RegionEpoch};
use quorate_proto::wire::placement::keyspace_entry::State;
use quorate_proto::wire::placement::{Mention, Quota, QuotaKeys, QuotaUpdate};
use quorate_proto::wire::placement_state::{self as wire, StoreLife, command::Kind, goal};

use super::{
    change_keyspace, change_members, grant_roles, initialize, join_member, join_store, set,
};
use crate::support::TestState;

#[test]
fn records_have_the_bytes_that_earlier_releases_write() {
    let mut machine = TestState::default();
    let mut writes = String::new();
    for kind in [founding(), members(), stores(), plans(), administration()].concat() {
        let before = records(&machine);
        let outcome = machine.replay(kind.clone());
        let after = records(&machine);
        assert_ne!(before, after, "{kind:?} wrote nothing: {outcome:?}");
        for (key, value) in after.iter().filter(|(key, value)| before.get(*key) != Some(*value)) {
            let stamp = wire::Record::decode(&value[..]).unwrap().version;
            write!(writes, "{} {stamp} ", readable(key)).unwrap();
            value.iter().for_each(|byte| write!(writes, "{byte:02x}").unwrap());
            writes.push('\n');
        }
    }
    assert!(writes == include_str!("records.txt"), "the records differ:\n{writes}");
}

fn founding() -> Vec<Kind> {
    vec![
        initialize(5),
        join_store(11, "s:1"),
        Kind::ActivateStore(wire::ActivateStore { store_id: 1 }),
        Kind::Bootstrap(wire::Bootstrap {}),
        Kind::AllocateIds(wire::AllocateIds { count: 4 }),
        Kind::ExtendTime(wire::ExtendTime { ceiling_ms: 1_000 }),
        Kind::RaiseSafePoint(wire::RaiseSafePoint { safe_point: 7 }),
        merged_route(),
        set("store.down_ms", "60000"),
        set("cluster_version", "8"),
        set("cluster_version", "9"),
        set("cluster_version", "19"),
    ]
}

/// Saves a route that replaces both initial regions.
fn merged_route() -> Kind {
    let peer = metapb::Peer { id: 3, store_id: 1, ..Default::default() };
    let region = metapb::Region {
        id: 2,
        region_epoch: Some(RegionEpoch { conf_ver: 1, version: 3 }),
        peers: vec![peer],
        ..Default::default()
    };
    let route = wire::SavedRegion {
        region: Some(region),
        leader: Some(peer),
        term: 6,
        approximate_bytes: 70,
        approximate_keys: 8,
        gone: false,
    };
    Kind::SaveRegions(wire::SaveRegions { regions: vec![route] })
}

/// Replaces member 1 with member 10.
fn members() -> Vec<Kind> {
    vec![
        join_member(21, "p:2"),
        change_members(0, &[(1, Voter), (10, Learner)]),
        change_members(1, &[(1, DemotingVoter), (10, IncomingVoter)]),
        change_members(2, &[(1, Learner), (10, Voter)]),
        change_members(3, &[(10, Voter)]),
    ]
}

/// Adds store 11, which takes the address of store 1, and removes that one.
fn stores() -> Vec<Kind> {
    let change = |life: StoreLife, to_store_id| {
        Kind::ChangeStore(wire::ChangeStore { store_id: 1, life: life.into(), to_store_id })
    };
    let node = wire::RegisterNode { store_id: 11, address: "p:2".into(), member_id: 10 };
    let hold =
        wire::HoldLeader { store_id: 11, since_ms: 9, start_key: "a".into(), end_key: "b".into() };
    vec![
        join_store(12, "s:2"),
        join_store(12, "s:1"),
        change(StoreLife::Leaving, 0),
        change(StoreLife::Dead, 0),
        change(StoreLife::Dead, 11),
        change(StoreLife::Left, 0),
        Kind::RegisterNode(node),
        Kind::OfferSeat(wire::OfferSeat { store_id: 11, is_offered: true, replacing: Some(10) }),
        Kind::DrainStore(wire::DrainStore { store_id: 11, drained: true }),
        Kind::HoldLeader(hold),
    ]
}

fn plans() -> Vec<Kind> {
    let operator = |id, kind| wire::Operator {
        id,
        region_id: 2,
        epoch: Some(RegionEpoch { conf_ver: 1, version: 3 }),
        goal: Some(wire::Goal { kind: Some(kind) }),
        by: "b".into(),
        reason: "r".into(),
        began_ms: 8,
        deadline_ms: 9,
    };
    let operators = vec![
        operator(1, goal::Kind::MoveReplica(goal::MoveReplica { from: 1, to: 11 })),
        // A split by load into three parts.
        operator(2, goal::Kind::Split(goal::Split { keys: vec!["".into(), "".into()] })),
        operator(3, goal::Kind::MergeInto(goal::MergeInto { target: 4, start: "a".into() })),
        operator(4, goal::Kind::RollBackMerge(goal::RollBackMerge { target: 4, start: "".into() })),
    ];
    let operator = Some(operators[0].clone());
    let outcome = wire::EndedOperator { operator, at_ms: 9, ..Default::default() };
    let event = wire::News {
        at_ms: 9,
        kind: "k".into(),
        text: "s1".into(),
        mentions: vec![Mention { start: 0, end: 2, node_id: 1, placement: false }],
        ..Default::default()
    };
    let mut plans = vec![
        wire::SavePlan { operators, ..Default::default() },
        wire::SavePlan { ended: vec![1], notes: vec![outcome], ..Default::default() },
        wire::SavePlan { term: 6, first_news: 1, news: vec![event], ..Default::default() },
    ];

    let learner = || wire::Lifecycle { node_id: 11, peer_id: 12, ..Default::default() };
    let span = wire::RecordedSpan { start_key: "a".into(), end_key: "b".into(), version: 3 };
    for member in [
        learner(),
        wire::Lifecycle { was_ready_ms: 7, lapsed_ms: 8, ..learner() },
        wire::Lifecycle { was_ready_ms: 7, lapsed_ms: 8, is_for_rule: true, ..learner() },
        wire::Lifecycle { purpose: wire::LearnerPurpose::ForRule.into(), ..learner() },
        wire::Lifecycle { span: Some(span), is_for_rule: true, ..learner() },
    ] {
        let members = vec![wire::Lifecycle { node_id: 1, peer_id: 3, ..learner() }, member];
        let lifecycles = vec![wire::GroupLifecycle { region_id: 2, members }];
        plans.push(wire::SavePlan { lifecycles, ..Default::default() });
    }

    let slow =
        wire::SlowStore { store_id: 1, fsync_us: 9, peers_fsync_us: 2, ..Default::default() };
    let fault = wire::StoreFault::Crash.into();
    let failing = wire::SlowStore { store_id: 11, relapses: 1, fault, ..Default::default() };
    for stores in [vec![slow], vec![slow, failing], vec![]] {
        let slow_stores = Some(wire::SlowStores { stores });
        plans.push(wire::SavePlan { slow_stores, ..Default::default() });
    }
    plans.into_iter().map(Kind::SavePlan).collect()
}

fn administration() -> Vec<Kind> {
    let service =
        wire::ServiceSafePoint { name: "s".into(), safe_point: 30, until_ms: 99, owner: None };
    let safe_points = |service| {
        let service = Some(service);
        let change =
            wire::ChangeSafePoints { now_ms: 9, txn_safe_point: 20, gc_safe_point: 10, service };
        Kind::ChangeSafePoints(change)
    };
    let era = wire::BeginEra { tag: 1, start_ms: 2_000, ceiling_ms: 3_000, ..Default::default() };
    let password = Password {
        name: "a".into(),
        hash: "$argon2".into(),
        secret: "s".into(),
        token_ttl_ms: 8,
        set_ms: 9,
    };
    let quota = |limits_live_data| {
        let keys = Some(QuotaKeys { prefix: "a".into(), ..Default::default() });
        let put = vec![Quota { keys, limit_bytes: 99, limits_live_data, ..Default::default() }];
        Kind::UpdateQuotas(QuotaUpdate { put, at_ms: 9, ..Default::default() })
    };
    let once = |nonce, kind| {
        let receipt = Some(wire::ChangeReceipt { nonce, memo: "m".into(), ..Default::default() });
        let command = wire::Command { version: 13, kind: Some(kind) };
        let command = command.encode_length_delimited_to_vec().into();
        Kind::ApplyOnce(wire::ApplyOnce { receipt, command })
    };
    let dispute =
        wire::DisputeKeys { start_key: "a".into(), end_key: "b".into(), is_disputed: true };
    vec![
        safe_points(service.clone()),
        safe_points(wire::ServiceSafePoint { owner: Some("o".into()), ..service }),
        Kind::BeginEra(era),
        Kind::BeginEra(wire::BeginEra { tag: 2, min_epoch_version: 9, ..era }),
        change_keyspace(State::Enabled),
        grant_roles(),
        Kind::ChangePassword(password),
        quota(false),
        quota(true),
        change_keyspace(State::Removing),
        Kind::DisputeKeys(dispute),
        once(1, Kind::PauseScheduler(wire::PauseScheduler { name: "n".into(), paused: true })),
        once(2, set("replicas", "2")),
    ]
}

fn records(machine: &TestState) -> BTreeMap<Vec<u8>, Vec<u8>> {
    let mut records = BTreeMap::new();
    let mut collect = |key: &[u8], value: &[u8]| {
        records.insert(key.to_vec(), value.to_vec());
        ControlFlow::Continue(())
    };
    machine.engine.scan(Cf::Data, b"", b"", Direction::Forward, &mut collect).unwrap();
    records
}

/// Shows a key with its big-endian id in decimal, such as `store/11`.
fn readable(key: &[u8]) -> String {
    match key.split_last_chunk::<8>() {
        Some((name, id)) if name.ends_with(b"/") => {
            format!("{}{}", name.escape_ascii(), u64::from_be_bytes(*id))
        }
        Some(_) | None => key.escape_ascii().to_string(),
    }
}
