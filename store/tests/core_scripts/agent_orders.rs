//! Tests that a store executes an order (an operator step from placement) only if the region still
//! matches what placement planned for.

use quorate_consensus::members::MembersRefusal;
use quorate_consensus::view::PeerProgress;
use quorate_proto::wire::placement::change_peers_step::Change;
use quorate_proto::wire::placement::order::Step;
use quorate_proto::wire::placement::{
    self as wire, AddLearner, ChangePeersStep, CommitMergeStep, DestroyPeerStep, EnterJoint,
    LeaveJoint, PrepareMergeStep, RaiseEpochStep, RaiseTermStep, RefuseMergeStep, RemoveLearner,
    RollbackMergeStep, SplitStep, StoreOrders, TransferLeaderStep,
};
use quorate_proto::{Epoch, LogIndex, PeerId, RegionId, Role, Term};
use quorate_store::core::background::agent::{AgentEffect, AgentEvent};

use super::agent::{Script, describe, ids, reports};
use super::world::peer_progress;

/// Returns an epoch with this `conf_ver`.
fn epoch_at(conf_ver: u64) -> Option<quorate_proto::wire::metapb::RegionEpoch> {
    Some(Epoch { conf_ver, version: 1 }.into())
}

fn transfer(region_id: u64, conf_ver: u64, to_store: u64) -> Step {
    Step::TransferLeader(TransferLeaderStep { region_id, epoch: epoch_at(conf_ver), to_store })
}

fn split(region_id: u64, keys: &[&'static str]) -> Step {
    let keys = keys.iter().map(|key| key.as_bytes().into()).collect();
    Step::Split(SplitStep { region_id, epoch: epoch_at(1), keys, load_parts: 0 })
}

fn change(conf_ver: u64, change: Change) -> Step {
    let change = Some(change);
    Step::ChangePeers(ChangePeersStep { region_id: 1, epoch: epoch_at(conf_ver), change })
}

fn add(store_id: u64, peer_id: u64) -> Change {
    Change::AddLearner(AddLearner { store_id, peer_id })
}

fn joint(promote: &[u64], demote: &[u64]) -> Change {
    Change::EnterJoint(EnterJoint { promote: promote.to_vec(), demote: demote.to_vec() })
}

fn destroy(region_id: u64, peer_id: u64, conf_ver: u64) -> Step {
    Step::DestroyPeer(DestroyPeerStep { region_id, epoch: epoch_at(conf_ver), peer_id })
}

impl Script {
    fn order(&mut self, step: impl Into<Option<Step>>) -> Vec<AgentEffect> {
        let order = wire::Order { operator_id: 9, reason: String::new(), step: step.into() };
        self.step_until_reported(AgentEvent::Orders(StoreOrders {
            orders: vec![order],
            ..StoreOrders::default()
        }))
    }

    /// Describes the effects of an order or, if it is refused, the reason reported to placement.
    fn order_result(&mut self, step: impl Into<Option<Step>>) -> String {
        let effects = self.order(step);
        let refusals = reports(&effects).into_iter().flat_map(|report| &report.refusals);
        let refusal_texts: Vec<String> = refusals
            .map(|refusal| {
                assert_eq!(refusal.operator_id, 9);
                format!("refused: {}", refusal.reason)
            })
            .collect();
        if refusal_texts.is_empty() {
            describe(&effects).join(", ")
        } else {
            refusal_texts.join(", ")
        }
    }
}

#[test]
fn order_is_checked_against_local_state() {
    let mut script = Script::connected();
    script.world.local(2).view().set_leader(Term(7), Some(PeerId(22)));
    assert_eq!(script.order_result(transfer(1, 1, 3)), "r1 to 3");
    assert_eq!(script.order_result(transfer(1, 1, 9)), "refused: r1 has no replica on s9");
    // Orders with a wrong epoch, for a region led elsewhere, or for an unknown region are dropped
    // silently, because placement learns the actual state from reports.
    for stale in [transfer(1, 2, 3), transfer(2, 1, 3), transfer(7, 1, 3)] {
        assert_eq!(script.order_result(stale), "");
    }
    assert!(script.order_result(None).contains("not supported"));

    assert_eq!(script.order_result(split(1, &["c", "b"])), "ask to split r1 2");
    assert_eq!(script.order_result(split(1, &["b"])), "", "a region runs one split at a time");
    assert!(script.order_result(split(1, &["b", "z"])).starts_with("refused: split key z "));
}

#[test]
fn any_order_without_an_epoch_is_refused() {
    let mut script = Script::connected();
    let (region_id, epoch) = (1, None);
    let target = Some(script.world.region(2).as_ref().into());
    for step in [
        Step::TransferLeader(TransferLeaderStep { region_id, epoch, to_store: 3 }),
        Step::Split(SplitStep { region_id, epoch, keys: vec!["b".into()], load_parts: 0 }),
        Step::ChangePeers(ChangePeersStep { region_id, epoch, change: Some(add(4, 14)) }),
        Step::DestroyPeer(DestroyPeerStep { region_id, epoch, peer_id: 11 }),
        Step::PrepareMerge(PrepareMergeStep {
            region_id,
            epoch,
            target_id: 2,
            target_epoch: epoch_at(1),
        }),
        Step::CommitMerge(CommitMergeStep {
            region_id,
            epoch,
            source: target.clone(),
            frozen_index: 9,
        }),
        Step::RollbackMerge(RollbackMergeStep { region_id, epoch, frozen_index: 9, target }),
        Step::RefuseMerge(RefuseMergeStep { region_id, epoch }),
    ] {
        assert_eq!(script.order_result(step), "refused: the operator step lacks the epoch of r1");
    }
}

/// Returns a store on which r1 is frozen for a merge into r2.
fn with_frozen_source() -> Script {
    let mut script = Script::connected();
    (1..=2).for_each(|id| script.world.local(id).view().set_lowest_match(LogIndex(5)));
    let prepare = PrepareMergeStep {
        region_id: 1,
        epoch: epoch_at(1),
        target_id: 2,
        target_epoch: epoch_at(1),
    };
    let prepare_effects = script.order(Step::PrepareMerge(prepare));
    assert_eq!(describe(&prepare_effects), ["propose to r1"]);
    script.apply(prepare_effects);
    script
}

#[test]
fn a_frozen_source_is_reported_often_only_while_a_replica_is_unresponsive() {
    let mut script = with_frozen_source();
    script.advance_ms(50);
    assert!(reports(&script.advance_ms(300)).is_empty());
    let silent = PeerProgress { unresponsive_since: Some(script.now), ..peer_progress(13, 5) };
    script.world.set_progress(1, (6, 6), vec![peer_progress(12, 6), silent]);
    let effects = script.advance_ms(300);
    let silence: Vec<u64> =
        reports(&effects).iter().map(|it| it.regions[0].progress[1].silent_ms).collect();
    assert!(silence.len() == 3 && silence[2] >= 200, "{silence:?}");
}

fn raise(region_id: u64, to: u64) -> Step {
    let to = Some(Epoch { conf_ver: to, version: to }.into());
    Step::RaiseEpoch(RaiseEpochStep { region_id, epoch: epoch_at(1), to })
}

#[test]
fn an_epoch_or_a_term_is_raised_only_within_bounds() {
    let mut script = Script::connected();
    for to in [0, 1, u64::MAX] {
        assert_eq!(script.order_result(raise(1, to)), "refused: the new epoch of r1 is invalid");
    }
    let term = |term| Step::RaiseTerm(RaiseTermStep { region_id: 1, epoch: epoch_at(1), term });
    assert_eq!(script.order_result(term(u64::MAX)), "refused: the new term of r1 is too high");
    assert_eq!(script.order_result(term(9)), "r1 to term 9");
    let effects = script.order(raise(1, 9));
    script.apply(effects);
    assert_eq!(script.world.region(1).epoch, Epoch { conf_ver: 9, version: 9 });
}

#[test]
fn a_target_commits_its_pending_merge_before_it_raises_its_epoch() {
    let mut script = with_frozen_source();
    let effects = script.order(raise(2, 1 << 40));
    script.apply(effects);
    assert!(script.world.region(2).range.contains(b"a"));
}

#[test]
fn a_region_that_waits_for_its_merge_is_not_split() {
    let mut script = with_frozen_source();
    let epoch = Some(script.world.local(1).merging().unwrap().0.epoch.into());
    let split =
        Step::Split(SplitStep { region_id: 1, epoch, keys: vec!["b".into()], load_parts: 0 });
    assert!(
        script.order_result(split).starts_with("refused: r1 is"),
        "a frozen merge source must refuse to split"
    );
}

#[test]
fn split_in_half_is_refused_if_the_region_has_too_few_keys() {
    let mut script = Script::connected();
    assert!(script.order_result(split(1, &[])).contains("too few keys"));
    script.world.put(1, "a", "1");
    script.world.put(1, "b", "2");
    assert_eq!(script.order_result(split(1, &[])), "ask to split r1 1");

    // A planned split is dropped if the store has lost leadership since.
    script.world.local(1).view().set_leader(Term(7), Some(PeerId(12)));
    assert_eq!(
        describe(&script.step_until_reported(AgentEvent::SplitIds(RegionId(1), Ok(ids(1))))),
        [""; 0]
    );
    assert_eq!(script.agent.split_counts().failed, 2);
}

#[test]
fn leadership_goes_only_to_reachable_caught_up_voters() {
    let mut script = Script::connected();
    let applied =
        |id, at| PeerProgress { applied: Some(LogIndex(at)), ..peer_progress(id, 10_000) };
    let silent = PeerProgress { unresponsive_since: Some(script.now), ..peer_progress(13, 10_000) };
    for (peers, why) in [
        ([peer_progress(12, 8_976), peer_progress(13, 8_975)], "it is 1025 entries behind"),
        ([peer_progress(12, 10_000), silent], "it is unreachable"),
        (
            [
                peer_progress(12, 10_000),
                PeerProgress { poorly_connected: true, ..peer_progress(13, 10_000) },
            ],
            "it has a broken link or a full disk",
        ),
        (
            [applied(12, 8_975), applied(13, 8_974)],
            "it has the log but is 1025 entries behind in applying",
        ),
    ] {
        script.world.set_progress(1, (10_000, 9_999), peers.to_vec());
        assert_eq!(script.order_result(transfer(1, 1, 2)), "r1 to 2");
        let refused = format!("refused: p13 of r1 cannot become leader: {why}");
        assert_eq!(script.order_result(transfer(1, 1, 3)), refused);
    }
}

#[test]
fn a_replica_is_moved_step_by_step() {
    let mut script = Script::connected();
    // A learner joins on store 4 and swaps roles with the voter on store 3, which is then removed.
    for (conf_ver, step) in [
        (1, add(4, 14)),
        (2, joint(&[14], &[13])),
        (3, Change::LeaveJoint(LeaveJoint {})),
        (4, Change::RemoveLearner(RemoveLearner { peer_id: 13 })),
    ] {
        let effects = script.order(change(conf_ver, step.clone()));
        assert_eq!(describe(&effects), ["change r1"]);
        assert_eq!(describe(&script.apply(effects)), ["report [1]"], "must report at once");
        assert_eq!(script.order_result(change(conf_ver, step)), "", "a repeated order is ignored");
    }
    let region = script.world.region(1);
    let peers: Vec<_> = region.peers.iter().map(|peer| (peer.id.0, peer.role)).collect();
    assert_eq!(peers, [(11, Role::Voter), (12, Role::Voter), (14, Role::Voter)]);
    assert_eq!(region.epoch, Epoch { conf_ver: 5, version: 1 });
}

#[test]
fn membership_rule_violations_are_reported_to_placement() {
    let mut script = Script::connected();
    for (step, rule) in [
        (add(3, 14), "at most one replica"),
        (add(0, 14), "names no store"),
        (joint(&[14], &[13]), "p14 is not a replica of r1"),
        (Change::RemoveLearner(RemoveLearner { peer_id: 13 }), "p13 of r1 is a voter"),
        (Change::LeaveJoint(LeaveJoint {}), "not in a joint"),
    ] {
        let order_result = script.order_result(change(1, step));
        assert!(
            order_result.starts_with("refused: ") && order_result.contains(rule),
            "{order_result}"
        );
    }
    assert_eq!(
        script.order_result(change(1, joint(&[], &[11, 12]))),
        "r1 to 3",
        "leadership must be transferred before the leader is demoted"
    );

    // Rejections by Raft and unknown outcomes are reported too.
    let effects = script.order(change(1, add(4, 14)));
    let [AgentEffect::ChangeMembers { call, .. }] = &effects[..] else { panic!("{effects:?}") };
    let pending = MembersRefusal::Pending.to_string();
    let effects = script.step_until_reported(AgentEvent::ProposalDone(*call, Err(pending.clone())));
    assert_eq!(reports(&effects)[0].refusals[0].reason, pending);
    script.order(change(1, add(4, 14)));
    let unknown = script.run_connected(11);
    let unknown = reports(&unknown).into_iter().flat_map(|report| &report.refusals);
    assert!(unknown.map(|it| &it.reason).any(|reason| reason.contains("outcome unknown")));
}

#[test]
fn destroy_order_requires_a_newer_epoch() {
    let mut script = Script::connected();
    assert_eq!(script.order_result(destroy(1, 11, 2)), "destroy p11 of r1");
    assert!(script.order_result(destroy(1, 11, 1)).contains("at least as new"));
    assert_eq!(script.order_result(destroy(1, 12, 2)), "", "the peer is not on this store");
    assert_eq!(script.order_result(destroy(9, 91, 2)), "");
}
