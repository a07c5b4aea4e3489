//! Tests that the agent leaves quiescent regions alone, and still does their work on time.

use quorate_consensus::liveness::quiescence::QuiescentPeriod;
use quorate_proto::wire::kvrpcpb::RawPutRequest;
use quorate_proto::wire::placement::{SafePoints, StoreOrders};
use quorate_proto::wire::tikvpb::batch_commands_request::request::Cmd as RequestCmd;
use quorate_proto::{PeerId, RegionId, Term};
use quorate_store::core::background::agent::{AgentEffect, AgentEvent};
use quorate_store::core::request::ClientRequest;

use super::agent::{Script, describe, reports};
use super::world::{context, peer_progress, region};

/// The sweep needs two minutes to reach this region.
const LAST: u64 = 240;
const START_MS: u64 = 1_800_000_000_000;

/// Returns a store whose regions are quiescent, measured and reported.
fn idle_store() -> Script {
    let bound = |id: u64| if id.is_multiple_of(LAST) { String::new() } else { format!("k{id:03}") };
    let mut script =
        Script::new((1..=LAST).map(|id| region(id, &bound(id - 1), &bound(id))).collect());
    (1..=LAST).for_each(|id| set_quiescent(&script, id, true));
    script.step(AgentEvent::Tick);
    script.step(AgentEvent::Connected);
    script.step(AgentEvent::Orders(StoreOrders { time_ms: START_MS, ..StoreOrders::default() }));
    script.run_connected(10);
    script
}

fn set_quiescent(script: &Script, id: u64, is_quiescent: bool) {
    let until = if is_quiescent { u64::MAX } else { 1 };
    script.world.local(id).view().set_quiesced(QuiescentPeriod { until, ..Default::default() });
}

/// Runs the store, and describes what it does besides sending empty reports.
fn run(script: &mut Script, seconds: u64) -> Vec<String> {
    describe(&script.run_connected(seconds)).into_iter().filter(|it| it != "report []").collect()
}

#[test]
fn only_the_sweep_finds_a_change_without_a_mark() {
    let mut script = idle_store();
    let local = script.world.local(LAST);
    local.view().set_leader(Term(7), Some(local.peer()));
    assert_eq!(run(&mut script, 100), [""; 0]);
    assert_eq!(run(&mut script, 20), ["report [240]"]);
}

#[test]
fn a_read_and_an_election_are_in_the_next_report() {
    let mut script = idle_store();
    script.world.local(LAST).record_read(3, 0);
    set_quiescent(&script, LAST - 1, false);
    script.world.local(LAST - 1).view().set_leader(Term(7), Some(PeerId(2)));
    let effects = script.run_connected(1);
    let report = reports(&effects)[0];
    assert_eq!(Vec::from_iter(report.traffic.iter().map(|it| it.region_id)), [LAST]);
    assert!(report.hosted.iter().any(|it| it.region_id == LAST - 1));
    assert_eq!((report.region_count, report.leader_count), (240, 239));
}

#[test]
fn an_absent_member_and_a_rejection_are_reported_without_a_further_change() {
    let mut script = idle_store();
    let mut absent = peer_progress(2, 5);
    absent.unresponsive_since = Some(script.now);
    script.world.set_progress(LAST, (5, 5), vec![absent]);
    assert_eq!(run(&mut script, 20), ["report [240]"; 20]);
    script.step(AgentEvent::Orders(StoreOrders { stale_region_ids: vec![200], ..<_>::default() }));
    assert_eq!(run(&mut script, 2), ["report [200, 240]", "report [240]"]);
}

#[test]
fn a_key_is_removed_when_it_expires() {
    let mut script = idle_store();
    let (context, key) = (Some(context(&script.world.region(LAST))), "z".into());
    let put = RawPutRequest { context, key, value: "v".into(), ttl: 40, ..Default::default() };
    let ClientRequest::Write(put) =
        ClientRequest::parse(RequestCmd::RawPut(put)).unwrap().1.unwrap()
    else {
        panic!("expected a write")
    };
    let command = put.prepare(&script.world.directory(), START_MS + 10_000).unwrap().0;
    script.world.apply(LAST, command);
    assert!(!run(&mut script, 38).iter().any(|it| it.starts_with("propose")));
    let effects = script.run_connected(4);
    script.apply(effects);
    assert_eq!(script.world.keys(), [""; 0]);
}

#[test]
fn a_new_safe_point_reaches_every_region_and_a_failed_task_is_repeated() {
    let mut script = idle_store();
    let safe_points = Some(SafePoints { txn: 9, gc: 0 });
    for _ in 0..2 {
        let mut effects =
            script.step(AgentEvent::Orders(StoreOrders { safe_points, ..<_>::default() }));
        effects.extend(script.advance_ms(1_000));
        let mut regions = Vec::new();
        while let Some(effect) = effects.pop() {
            if let AgentEffect::Maintenance(call, task) = effect {
                regions.push(task.region());
                let failure = quorate_store::core::RegionError::StaleCommand.into();
                effects.extend(script.step(AgentEvent::Maintenance(call, Err(failure))));
            }
        }
        regions.sort();
        assert_eq!(regions, Vec::from_iter((1..=LAST).map(RegionId)));
    }
}
