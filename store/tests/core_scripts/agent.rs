//! Tests of `Agent`, the store's background state machine that reports to placement and executes
//! its commands. Each test feeds it events and checks the effects.

use std::sync::Arc;
use std::time::Duration;

use quorate_consensus::api::UnknownPeer;
use quorate_consensus::time::Instant;
use quorate_proto::limits::{MAX_FRAME_BYTES, MAX_KEY_BYTES};
use quorate_proto::wire::placement::{StoreOrders, StoreReport};
use quorate_proto::{Epoch, KeyRange, NodeId, Peer, PeerId, Region, RegionId, Role, Term};
use quorate_store::core::background::agent::{
    Agent, AgentEffect, AgentEvent, AgentOptions, SplitCounts,
};
use quorate_store::core::state::placement_time::PlacementTime;
use quorate_store::core::{ApplyResponse, SplitOptions};

use super::world::{World, child, peer, peer_progress, region};

/// A store and its agent, under a clock that the test controls.
pub(crate) struct Script {
    pub(crate) world: World,
    pub(crate) agent: Agent,
    pub(crate) now: Instant,
    /// The cost of the scans that measured regions.
    pub(crate) scanned_bytes: u64,
}

impl Script {
    /// Creates a store that leads these regions.
    pub(crate) fn new(regions: Vec<Region>) -> Self {
        let ids: Vec<u64> = regions.iter().map(|region| region.id.0).collect();
        let world = World::new(regions);
        ids.into_iter().for_each(|id| world.lead(id));
        let split = SplitOptions { max_bytes: 1 << 20, max_keys: 10 };
        let options = AgentOptions { split, ..AgentOptions::default() };
        let agent = Agent::new(world.directory(), Arc::new(PlacementTime::default()), options);
        Self { world, agent, now: Instant::from_millis(60_000), scanned_bytes: 0 }
    }

    /// Creates a store with two regions that has connected to placement and sent a full report.
    pub(crate) fn connected() -> Self {
        let mut script = Self::new(vec![region(1, "", "m"), region(2, "m", "")]);
        script.step(AgentEvent::Tick);
        script.step(AgentEvent::Connected);
        script.advance_ms(50);
        script
    }

    /// Feeds the agent an event and returns its effects. Scans of regions (`Measure`) are executed
    /// immediately.
    pub(crate) fn step(&mut self, event: AgentEvent) -> Vec<AgentEffect> {
        let mut effects = Vec::new();
        for effect in self.agent.step(event, self.now) {
            match effect {
                AgentEffect::Measure(measurement) => {
                    let measured = measurement.run(&self.world.engine);
                    if let AgentEvent::Measured(Ok(cost)) = &measured {
                        self.scanned_bytes += cost;
                    }
                    effects.extend(self.step(measured));
                }
                effect => effects.push(effect),
            }
        }
        assert!(self.agent.due() > self.now, "the agent would spin");
        effects
    }

    /// Advances the clock by `millis` and returns the effects.
    pub(crate) fn advance_ms(&mut self, millis: u64) -> Vec<AgentEffect> {
        let (until, mut effects) = (self.now + Duration::from_millis(millis), Vec::new());
        while self.agent.due() <= until {
            self.now = self.agent.due();
            effects.extend(self.step(AgentEvent::Tick));
        }
        self.now = until;
        effects
    }

    /// Feeds the agent an event, and advances the clock until the result has been reported.
    pub(crate) fn step_until_reported(&mut self, event: AgentEvent) -> Vec<AgentEffect> {
        let mut effects = self.step(event);
        effects.extend(self.advance_ms(20));
        effects
    }

    /// Applies the proposals among `effects` and notifies the agent.
    pub(crate) fn apply(&mut self, effects: Vec<AgentEffect>) -> Vec<AgentEffect> {
        let mut next = Vec::new();
        for effect in effects {
            let (AgentEffect::Propose { call, region, command, .. }
            | AgentEffect::ChangeMembers { call, region, command, .. }) = effect
            else {
                continue;
            };
            let (_, result) = self.world.apply(region.0, command);
            assert_eq!(result, ApplyResponse::Done);
            next.extend(self.step(AgentEvent::ProposalDone(call, Ok(()))));
        }
        next
    }

    /// Advances the clock by `seconds`, while placement responds every second.
    pub(crate) fn run_connected(&mut self, seconds: u64) -> Vec<AgentEffect> {
        let mut effects = Vec::new();
        for _ in 0..seconds {
            effects.extend(self.step(AgentEvent::Orders(StoreOrders::default())));
            effects.extend(self.advance_ms(1_000));
        }
        effects
    }
}

/// Returns the reports among `effects`.
pub(crate) fn reports(effects: &[AgentEffect]) -> Vec<&StoreReport> {
    let mut reports = Vec::new();
    for effect in effects {
        if let AgentEffect::Report(report) = effect {
            reports.push(report.as_ref());
        }
    }
    reports
}

/// Describes each effect briefly. Reports list their region ids, including those without a leader
/// (`unled`). `r1 to 2` is a leader transfer to store 2, and `1 left` counts the leaders that
/// remain after a drain.
pub(crate) fn describe(effects: &[AgentEffect]) -> Vec<String> {
    let describe_one = |effect: &AgentEffect| match effect {
        AgentEffect::Maintenance(..) => "maintenance".to_owned(),
        AgentEffect::ResolveLocks(..) => "resolve locks".to_owned(),
        AgentEffect::Connect => "connect".to_owned(),
        AgentEffect::Disconnect => "disconnect".to_owned(),
        AgentEffect::Report(report) => {
            let ids = report.regions.iter().chain(&report.unled);
            let ids: Vec<u64> = ids.map(|it| it.region.as_ref().unwrap().id).collect();
            format!("report {ids:?}")
        }
        AgentEffect::GetRegion(id) => format!("ask for {id}"),
        AgentEffect::AskSplit(region, count) => format!("ask to split {} {count}", region.id),
        AgentEffect::Measure(_) => "measure".to_owned(),
        AgentEffect::Propose { region, .. } => format!("propose to {region}"),
        AgentEffect::ChangeMembers { region, .. } => format!("change {region}"),
        AgentEffect::TransferLeader(region, to) => format!("{region} to {}", to.0),
        AgentEffect::RaiseTerm(region, term) => format!("{region} to term {}", term.0),
        AgentEffect::Create(group) => format!("create {} of {}", group.peer, group.group),
        AgentEffect::Destroy(region, peer) => format!("destroy {peer} of {region}"),
        AgentEffect::LeadersDrained(left) => format!("{left} left"),
    };
    effects.iter().map(describe_one).collect()
}

/// Works like [`describe`], but omits reports.
fn actions(effects: &[AgentEffect]) -> Vec<String> {
    describe(effects).into_iter().filter(|text| !text.starts_with("report")).collect()
}

#[test]
fn every_new_stream_starts_with_a_full_report() {
    let mut script = Script::new(vec![region(1, "", "m"), region(2, "m", "")]);
    assert_eq!(describe(&script.step(AgentEvent::Tick)), ["connect"]);
    assert_eq!(
        describe(&script.advance_ms(20_000)),
        [""; 0],
        "only one connection attempt runs at a time"
    );
    let first = script.step(AgentEvent::Connected);
    assert_eq!(describe(&first), ["report [1, 2]"]);
    let report = reports(&first)[0].clone();
    assert_eq!((report.full, report.region_count, report.leader_count), (true, 2, 2));

    // Changes are reported immediately, and the rest periodically. Responses keep the stream alive.
    for id in [1, 2] {
        script.world.local(id).view().set_leader(Term(7), Some(PeerId(id * 10 + 1)));
    }
    assert_eq!(describe(&script.step(AgentEvent::Changed(RegionId(1)))), ["report [1]"]);
    assert_eq!(
        describe(&script.step(AgentEvent::Changed(RegionId(2)))),
        [""; 0],
        "reports are batched"
    );
    assert_eq!(describe(&script.advance_ms(20)), ["report [2]"]);
    assert_eq!(describe(&script.run_connected(10)), ["report []"; 10]);
    assert_eq!(actions(&script.advance_ms(6_000)), ["disconnect", "connect"]);

    // The backoff grows with each failed attempt.
    for pause in [200, 400, 800, 1_600, 2_000, 2_000] {
        assert_eq!(
            describe(&script.step(AgentEvent::Disconnected("connection refused".to_owned()))),
            [""; 0]
        );
        assert_eq!(describe(&script.advance_ms(pause - 1)), [""; 0]);
        assert_eq!(describe(&script.advance_ms(1)), ["connect"], "after {pause} ms");
    }
    assert!(reports(&script.step(AgentEvent::Connected))[0].full);
}

#[test]
fn the_progress_of_a_new_learner_is_reported_between_periodic_reports_for_a_while() {
    let mut with_learner = region(1, "", "");
    with_learner.peers.push(Peer { role: Role::Learner, ..peer(1, 4) });
    let mut script = Script::new(vec![with_learner]);
    script.step(AgentEvent::Tick);
    script.step(AgentEvent::Connected);
    script.step_until_reported(AgentEvent::Changed(RegionId(1)));
    let reported_after = |script: &mut Script, matched: u64| -> Vec<u64> {
        script.world.set_progress(1, (900, 900), vec![peer_progress(14, matched)]);
        let effects = script.advance_ms(100);
        let regions = reports(&effects).into_iter().flat_map(|report| &report.regions);
        regions.map(|region| region.progress[0].match_index).collect()
    };
    assert_eq!(reported_after(&mut script, 0), [0; 0], "the learner has no data yet");
    assert_eq!(reported_after(&mut script, 800), [800]);
    assert_eq!(reported_after(&mut script, 800), [0; 0]);
    assert_eq!(reported_after(&mut script, 850), [850]);
    script.run_connected(10);
    assert_eq!(reported_after(&mut script, 900), [0; 0]);
}

#[test]
fn reports_with_long_keys_are_split_to_fit_the_message_limit() {
    let key = |number: u32| {
        let mut key = vec![b'k'; MAX_KEY_BYTES];
        key[..4].copy_from_slice(&number.to_be_bytes());
        key
    };
    let wide = |number: u32| Region {
        range: KeyRange::new(key(number), key(number + 1)),
        ..region(u64::from(number), "", "")
    };
    let mut script = Script::new((1..=3_000).map(wide).collect());
    script.step(AgentEvent::Tick);
    let size = |report: &&StoreReport| prost::Message::encoded_len(*report);
    let check = |effects: &[AgentEffect], count_regions: fn(&StoreReport) -> usize| {
        let all = reports(effects);
        assert!(
            all.iter().map(size).sum::<usize>() > MAX_FRAME_BYTES,
            "a single report would be too large"
        );
        assert!(all.len() < 10 && all.iter().map(size).all(|bytes| bytes <= MAX_FRAME_BYTES));
        assert_eq!(all.iter().map(|report| count_regions(report)).sum::<usize>(), 3_000);
    };
    check(&script.step(AgentEvent::Connected), |report| report.regions.len());

    // Reports also stay within the size limit for regions that lost their leader before placement
    // learned of them.
    let mut reported = Vec::new();
    for id in 1..=3_000 {
        script.world.local(id).view().set_leader(Term(7), None);
        script.world.local(id).view().set_unresponsive_since(Some(script.now));
        reported.extend(script.step(AgentEvent::Changed(RegionId(id))));
    }
    reported.extend(script.advance_ms(20));
    check(&reported, |report| report.unled.len());
}

#[test]
fn leaderless_replica_is_reported_if_placement_has_a_newer_config_without_it() {
    let mut script = Script::connected();
    let local = script.world.local(1);
    local.view().set_leader(Term(6), Some(PeerId(12)));
    local.view().set_unresponsive_since(Some(script.now));
    assert_eq!(
        actions(&script.run_connected(9)),
        [""; 0],
        "the leader has not been silent for long enough"
    );
    assert_eq!(actions(&script.run_connected(3)), ["ask for r1"]);
    let mut known = Region::clone(&script.world.region(1));
    for (conf_ver, why) in [(1, "the epoch is not newer"), (0, "placement is behind")] {
        known.epoch = Epoch { conf_ver, version: 1 };
        known.peers.retain(|peer| peer.id != PeerId(11));
        let found = script.step(AgentEvent::Region(RegionId(1), Ok(Some(known.clone()))));
        assert_eq!(describe(&found), [""; 0], "{why}");
    }
    assert_eq!(actions(&script.run_connected(7)), [""; 0], "placement was asked recently");
    assert_eq!(actions(&script.run_connected(5)), ["ask for r1"]);

    // If placement does not know the region, the follower reports it.
    let unknown = script.step_until_reported(AgentEvent::Region(RegionId(1), Ok(None)));
    assert_eq!(describe(&unknown), ["report [1]"]);
    assert_eq!(reports(&unknown)[0].unled.len(), 1);

    known.epoch.conf_ver = 2;
    let found = script.step_until_reported(AgentEvent::Region(RegionId(1), Ok(Some(known))));
    assert_eq!(describe(&found), ["report [1]"], "placement decides when it is destroyed");
    assert_eq!(reports(&found)[0].hosted[0].peer_id, 11);
}

#[test]
fn a_rejected_report_is_repeated_and_a_leader_that_steps_down_says_so() {
    let mut script = Script::connected();
    script
        .step(AgentEvent::Orders(StoreOrders { stale_region_ids: vec![2], ..Default::default() }));
    assert_eq!(describe(&script.run_connected(2)), ["report [2]", "report []"]);
    for id in [1, 2] {
        script.world.local(id).view().set_leader(Term(6), None);
        script.step(AgentEvent::Changed(RegionId(id)));
    }
    let effects = script.run_connected(1);
    let hosted = reports(&effects)[0].hosted.iter().map(|replica| replica.peer_id);
    assert_eq!(hosted.take(2).collect::<Vec<_>>(), [11, 21]);
}

#[test]
fn unknown_peer_is_created_if_placement_assigns_it_to_this_store() {
    let mut script = Script::connected();
    let unknown_peer = |group, peer, probe| {
        let (group, peer) = (RegionId(group), PeerId(peer));
        AgentEvent::UnknownPeer(UnknownPeer {
            group,
            peer,
            from: NodeId(2),
            from_peer: PeerId(2),
            is_probe: probe,
        })
    };
    assert_eq!(
        describe(&script.step(unknown_peer(7, 71, true))),
        [""; 0],
        "a probe message does not create a replica"
    );
    assert_eq!(describe(&script.step(unknown_peer(7, 71, false))), ["ask for r7"]);
    assert_eq!(
        describe(&script.step(unknown_peer(7, 71, false))),
        [""; 0],
        "the lookup is already in flight"
    );
    let mut found =
        |region: Region| describe(&script.step(AgentEvent::Region(region.id, Ok(Some(region)))));
    assert_eq!(found(region(7, "a", "c")), [""; 0], "another region covers its range");
    script.step(unknown_peer(7, 71, false));

    // Destroying region 1 frees its range.
    script.world.applier.destroy(RegionId(1)).unwrap();
    let mut found =
        |region: Region| describe(&script.step(AgentEvent::Region(region.id, Ok(Some(region)))));
    assert_eq!(found(region(7, "a", "c")), ["create p71 of r7"]);

    // A replica that was replaced while the store was down is destroyed first.
    let mut replaced = region(2, "m", "");
    replaced.epoch.conf_ver = 3;
    replaced.peers[0] = Peer { id: PeerId(29), ..peer(2, 1) };
    assert_eq!(describe(&script.step(unknown_peer(2, 29, false))), ["ask for r2"]);
    let found = script.step(AgentEvent::Region(RegionId(2), Ok(Some(replaced))));
    assert_eq!(describe(&found), ["destroy p21 of r2"]);
}

#[test]
fn leaders_are_spread_over_the_others_when_a_store_stops() {
    let mut script = Script::connected();
    let deadline = script.now + Duration::from_secs(10);
    let first = script.step(AgentEvent::Stop(deadline));
    assert_eq!(describe(&first), ["r1 to 2", "r2 to 3", "report []"]);
    assert!(reports(&first)[0].stopping, "no leader should be moved here");
    assert_eq!(actions(&script.advance_ms(999)), [""; 0], "a transfer gets one second");
    script.world.local(2).view().set_leader(Term(7), Some(PeerId(23)));
    assert_eq!(actions(&script.advance_ms(1)), ["r1 to 3"], "each round tries another target");
    assert_eq!(actions(&script.advance_ms(2_000)), ["r1 to 2", "1 left"], "the drain must give up");

    script.world.local(1).view().set_leader(Term(7), Some(PeerId(13)));
    assert_eq!(actions(&script.step(AgentEvent::Stop(deadline))), ["0 left"]);
}

#[test]
fn oversized_region_is_split() {
    let mut script = Script::connected();
    for number in 0..30 {
        script.world.put(1, &format!("a{number:02}"), "value");
    }
    assert_eq!(actions(&script.run_connected(4)), ["ask to split r1 4"], "ids are requested once");
    script.step(AgentEvent::SplitIds(RegionId(1), Err("placement is unavailable".to_owned())));
    assert_eq!(actions(&script.run_connected(2)), [""; 0], "the retry backs off");
    assert_eq!(actions(&script.run_connected(3)), ["ask to split r1 4"]);

    let proposed = script.step(AgentEvent::SplitIds(RegionId(1), Ok(ids(4))));
    assert_eq!(describe(&proposed), ["propose to r1"]);
    let [AgentEffect::Propose { call, command, .. }] = &proposed[..] else {
        panic!("{proposed:?}")
    };
    assert_eq!(script.world.apply(1, command.clone()).1, ApplyResponse::Done);
    assert_eq!(script.world.directory().len(), 6);
    // A new region may elect a leader before the agent learns that the split was applied.
    script.world.lead(100);
    assert_eq!(describe(&script.step(AgentEvent::Changed(RegionId(100)))), ["report [1, 100]"]);
    assert_eq!(
        describe(&script.step_until_reported(AgentEvent::ProposalDone(*call, Ok(())))),
        [""; 0],
        "already reported"
    );
    assert_eq!(script.agent.split_counts(), SplitCounts { proposed: 1, failed: 1 });
}

/// Returns the ids for `count` new regions.
pub(crate) fn ids(count: u64) -> Vec<quorate_proto::wire::placement::SplitIds> {
    let ids = |region_id| quorate_proto::wire::placement::SplitIds {
        region_id,
        peer_ids: (1..=3).map(|store| region_id * 10 + store).collect(),
    };
    (100..100 + count).map(ids).collect()
}

#[test]
fn a_replica_is_irreplaceable_from_a_restart_until_placement_says_otherwise() {
    let mut script = Script::connected();
    script.world.restart();
    script.agent = Agent::new(script.world.directory(), Arc::default(), AgentOptions::default());
    // Orders without a time are pushed between reports, and lack the list.
    for (time_ms, disputed_region_ids, expected) in
        [(0, vec![], [true, true]), (5, vec![2, 9], [false, true]), (6, vec![1], [true, false])]
    {
        let orders = StoreOrders { time_ms, disputed_region_ids, ..Default::default() };
        script.step(AgentEvent::Orders(orders));
        assert_eq!([1, 2].map(|id| script.world.local(id).view().is_irreplaceable()), expected);
    }
}

#[test]
fn the_parts_of_a_disputed_region_are_irreplaceable_before_placement_knows_them() {
    let mut script = Script::connected();
    let orders = |time_ms, disputed_region_ids| {
        AgentEvent::Orders(StoreOrders { time_ms, disputed_region_ids, ..Default::default() })
    };
    let marks =
        |script: &Script| [1, 3, 4].map(|id| script.world.local(id).view().is_irreplaceable());
    script.step(orders(5, vec![1]));
    script.world.split(1, vec![child(3, "g")]);
    script.world.split(2, vec![child(4, "t")]);
    script.step(orders(6, vec![1]));
    assert_eq!(marks(&script), [true, true, false]);
    script.step(orders(7, vec![]));
    assert_eq!(marks(&script), [false; 3]);
}
