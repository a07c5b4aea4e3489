//! Tests that no network input causes a panic.
//!
//! One node of a three-voter group, in any role, receives messages whose numbers are close to its
//! own state or at the limits of their range.

use bytes::Bytes;
use proptest::collection::vec;
use proptest::option;
use proptest::prelude::*;
use quorate_consensus::api::RaftEvent;
use quorate_consensus::options::RaftOptions;
use quorate_consensus::worker::Lane;
use quorate_proto::wire::peer::{ConfState, Entry, Envelope, SnapshotMeta};
use quorate_proto::{NodeId, RegionId};

use crate::cluster::Cluster;
use crate::host::framed;

#[derive(Debug, Clone)]
enum Step {
    Message(Box<Envelope>),
    Tick,
    /// Run one iteration of the Raft worker's loop.
    Work,
    /// Complete the log write or snapshot installation in flight.
    Resume,
    Propose,
    /// Propose a membership change: a joint configuration if true, otherwise a new learner.
    Change(bool),
    Read,
    Transfer,
    /// Send the requested snapshots; false loses them in transit.
    SendSnapshots(bool),
}

fn number() -> impl Strategy<Value = u64> {
    prop_oneof![
        12 => 0..16u64,
        1 => Just(u64::MAX),
        1 => Just(1 << 62),
        1 => Just((1 << 62) + 1),
    ]
}

fn term() -> impl Strategy<Value = u64> {
    prop_oneof![6 => 5..9u64, 1 => number()]
}

fn entries() -> impl Strategy<Value = Vec<Entry>> {
    let arbitrary = vec((0..4u32, term(), number()), 0..4).prop_map(|entries| {
        let entry = |(kind, term, index)| Entry { kind, term, index, ..Entry::default() };
        entries.into_iter().map(entry).collect()
    });
    let in_order = (4..12u64, 5..8u64, 0..5u64).prop_map(|(first, term, count)| {
        let entry = |index| Entry { term, index, data: framed("x"), ..Entry::default() };
        (first..first + count).map(entry).collect()
    });
    prop_oneof![1 => arbitrary, 3 => in_order]
}

fn configuration() -> impl Strategy<Value = ConfState> {
    let ids = || vec(0..5u64, 0..4);
    let arbitrary = (ids(), ids(), ids(), ids(), any::<bool>()).prop_map(
        |(voters, learners, voters_outgoing, learners_next, auto_leave)| ConfState {
            voters,
            learners,
            voters_outgoing,
            learners_next,
            auto_leave,
        },
    );
    let plain = Just(ConfState { voters: vec![1, 2, 3], ..ConfState::default() });
    prop_oneof![3 => arbitrary, 1 => plain]
}

/// Returns the state machine's metadata for a snapshot.
fn state(index: u64, term: u64) -> Bytes {
    format!("{index} {term} 1 1,2,3 ").into()
}

fn snapshot() -> impl Strategy<Value = Option<Box<SnapshotMeta>>> {
    let name = prop_oneof![4 => "[a-c]", 1 => Just("../x".to_owned()), 1 => Just("y".repeat(150))];
    let meta = (name, number(), term(), option::weighted(0.9, configuration())).prop_map(
        |(id, index, term, conf)| SnapshotMeta { id, index, term, conf, state: state(index, term) },
    );
    option::weighted(0.3, meta.prop_map(Box::new))
}

prop_compose! {
    fn envelope()(
        kind in prop_oneof![4 => 0..20u32, 1 => 99..105u32],
        (from_peer, to_peer) in (0..5u64, prop_oneof![9 => Just(1u64), 1 => 0..4u64]),
        (term, log_term) in (term(), term()),
        (index, commit, commit_term, reject_hint) in (number(), number(), term(), number()),
        (reject, request_snapshot) in (any::<bool>(), prop_oneof![5 => Just(0), 1 => number()]),
        priority in prop_oneof![5 => Just(0i64), 1 => any::<i64>()],
        context in prop_oneof![
            3 => Just(Bytes::new()),
            1 => Just(Bytes::from_static(b"CampaignTransfer")),
            1 => vec(any::<u8>(), 0..30).prop_map(Bytes::from),
        ],
        (entries, snapshot) in (entries(), snapshot()),
        is_contiguous in any::<bool>(),
    ) -> Envelope {
        // If `is_contiguous` is set, make the entries contiguous with the message's index.
        let before = entries.first().map(|entry| entry.index.saturating_sub(1));
        let index = before.filter(|_| is_contiguous).unwrap_or(index);
        // Only `MsgAppend` (3), `MsgReadIndex` (15) and `MsgReadIndexResp` (16) carry entries.
        let entries = if matches!(kind, 3 | 15 | 16) { entries } else { Vec::new() };
        let entries = if kind == 15 || kind == 16 { entries.into_iter().take(1).collect() } else { entries };
        let term = if kind == 15 { 0 } else { term };
        Envelope {
            group: 1, from_peer, to_peer, kind, term, log_term, index, commit, commit_term, reject,
            reject_hint, request_snapshot, priority, context, entries, snapshot,
            region: None, safe_truncate: index, fresh_ms: index, fresh_commit: commit, merged_into: 0,
            support_epoch: 0,
            applied: commit,
        }
    }
}

/// Generates a snapshot message that is valid except possibly for its configuration.
fn plausible_snapshot() -> impl Strategy<Value = Envelope> {
    (6..9u64, 6..16u64, configuration()).prop_map(|(term, index, conf)| Envelope {
        group: 1,
        from_peer: 2,
        to_peer: 1,
        kind: 7,
        term,
        snapshot: Some(Box::new(SnapshotMeta {
            id: "d".into(),
            index,
            term: 6,
            conf: Some(conf),
            state: state(index, 6),
        })),
        ..Envelope::default()
    })
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        3 => plausible_snapshot().prop_map(|envelope| Step::Message(Box::new(envelope))),
        16 => envelope().prop_map(|envelope| Step::Message(Box::new(envelope))),
        6 => Just(Step::Tick),
        8 => Just(Step::Work),
        8 => Just(Step::Resume),
        2 => Just(Step::Propose),
        2 => any::<bool>().prop_map(Step::Change),
        2 => Just(Step::Read),
        1 => Just(Step::Transfer),
        1 => any::<bool>().prop_map(Step::SendSnapshots),
    ]
}

/// Returns a cluster that has only the node under test.
fn single_node() -> Cluster {
    let options =
        RaftOptions { sleep_after_ticks: 3, truncate_entries: 2, ..RaftOptions::default() };
    let mut cluster = Cluster::new(options);
    cluster.holds_snapshots = true;
    cluster.create(1, 1, [1, 2, 3].into(), false);
    let host = cluster.host(1);
    (host.writes_slowly, host.installs_slowly) = (true, true);
    cluster
}

fn run(cluster: &mut Cluster, step: Step) {
    let group = RegionId(1);
    match step {
        Step::Message(envelope) => {
            let from = NodeId(envelope.from_peer);
            cluster.step(1, RaftEvent::Message { from, envelope });
        }
        Step::Tick => cluster.tick(&[1]),
        Step::Work => _ = cluster.run_turn(1),
        Step::Resume => [Lane::Log, Lane::Machine, Lane::Install]
            .into_iter()
            .for_each(|it| cluster.resume(1, it)),
        Step::Propose => cluster.propose(1, 1, "x", false),
        // The state machine rejects the change because `conf_ver` is not 99, so only snapshots
        // change the members.
        Step::Change(joint) => {
            // Peer ids; the suffix `d` marks a demoting voter, and `l` a learner.
            let wanted = if joint { "1,2d,3d" } else { "1,2,3,4l" };
            cluster.change_members(1, 1, wanted, Some(99));
        }
        Step::Read => cluster.step(1, RaftEvent::Read { group, token: 0 }),
        Step::Transfer => cluster.step(1, RaftEvent::TransferLeader { group, to: NodeId(2) }),
        Step::SendSnapshots(delivered) => cluster.send_snapshots(delivered),
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 2_000, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn garbage_from_the_network_never_panics(
        initial_ticks in 0..10usize,
        steps in vec(step(), 1..80),
    ) {
        let mut subject = single_node();
        for _ in 0..initial_ticks {
            run(&mut subject, Step::Tick);
            run(&mut subject, Step::Work);
            run(&mut subject, Step::Resume);
        }
        for step in steps {
            run(&mut subject, step);
        }
    }
}
