//! Consistency checks. They run back to back during the fault phase and must find no difference.
//! After all faults are healed, one replica is made to diverge, and exactly that one must be found
//! and rebuilt.
//!
//! The no-op command that marks a check's log index goes through the simulated Raft log. Checksums
//! are collected directly, without a network.

use std::collections::BTreeMap;
use std::num::NonZeroU64;
use std::sync::Arc;

use quorate_consensus::consistency::{
    CheckId, ConsistencyVerdict, PendingCheck, checked_replica, judge, repair_source,
};
use quorate_consensus::members::GroupMember;
use quorate_engine::{Cf, Engine as _, Reader as _, WriteBatch};
use quorate_proto::wire::consistency::{CheckReport, RepairRequest, StateChecksum};
use quorate_proto::wire::placement::CheckFinding;
use quorate_proto::{NodeId, Peer, Region, RegionId, Role};
use quorate_store::core::format::keys::PLAIN;
use quorate_store::core::replica::quarantine::rebuilding_regions;

use super::World;
use crate::event_queue::MS;
use crate::messages::PdRequest;

/// How long a check waits for checksums.
const TIMEOUT: u64 = 500 * MS;
/// Timeout of a rebuild in a healed cluster.
const REBUILD_TIMEOUT: u64 = 60_000 * MS;
/// Minimum time between the starts of two checks.
const PAUSE: u64 = 50 * MS;
/// Maximum number of incomplete checks in a healed cluster.
const ATTEMPTS: usize = 20;

/// The running check and the results so far.
#[derive(Debug, Default)]
pub(crate) struct SimConsistency {
    pub(crate) running: Option<PendingCheck>,
    pub(crate) checksums: BTreeMap<NodeId, StateChecksum>,
    /// The replicas that differ on purpose.
    pub(crate) injected: Vec<(NodeId, RegionId)>,
    /// Checks in which two or more checksums were compared.
    pub(crate) compared: u64,
    /// Injected divergences that were found.
    pub(crate) divergences_found: u64,
    peers: Vec<Peer>,
    started: u64,
    count: u64,
    outcome: Option<ConsistencyVerdict>,
    last_report: CheckReport,
}

impl World {
    /// Ends the running check when it is due, and starts the next one during the fault phase.
    pub(super) fn run_consistency_checks(&mut self) {
        if !self.cx.settings.consistency {
            return;
        }
        let state = &self.cx.consistency;
        let age = self.cx.now() - state.started;
        let has_all = state.peers.iter().all(|it| state.checksums.contains_key(&it.store.into()));
        match state.running {
            Some(check) if has_all || age >= TIMEOUT => self.finish(check),
            None if self.cx.net.faulty && age >= PAUSE => {
                let led = self.led_regions();
                if !led.is_empty() {
                    let (node, region) = &led[self.draw((0, led.len() as u64 - 1)) as usize];
                    self.begin_check(*node, region);
                }
            }
            Some(_) | None => {}
        }
    }

    /// Writes a stray key to one replica, expects a check to find that replica, and rebuilds it.
    pub(super) fn check_divergence_is_repaired(&mut self) {
        let mut led = self.led_regions();
        led.retain(|(_, region)| {
            let voters = region.peers.iter().filter(|peer| peer.role == Role::Voter);
            voters.count() >= 3 && !region.is_sentinel()
        });
        if led.is_empty() {
            return;
        }
        let region = Arc::clone(&led[self.draw((0, led.len() as u64 - 1)) as usize].1);
        let victim = self.one_of(&region.peers);
        // Only a consistency check reads a stray entry in these column families.
        let family = self.one_of(&[Cf::Data, Cf::Value, Cf::Journal]);
        let stray = Cf::region(&region.range.start, &region.range.end).into_iter().find_map(
            |(cf, range)| {
                let key = [&range.start[..], b"\0divergent"].concat();
                (cf == family && range.contains(&key)).then_some(key)
            },
        );
        let Some(key) = stray else { return };
        let (node, mut put) = (victim.store.into(), WriteBatch::new());
        put.put(family, key, vec![b'x', PLAIN]);

        self.wait_or_fail(2 * TIMEOUT, "the end of a check", |it| {
            it.cx.consistency.running.is_none()
        });
        self.cx.note(format_args!("{} of {} diverges in {family:?}", victim.id, region.id));
        self.cx.consistency.injected = vec![(node, region.id)];
        self.processes[&node].disk.write_synced(put).expect("a healed disk accepts writes");
        match self.check_until_complete(region.id) {
            Some(ConsistencyVerdict::Divergent { minority, .. }) if minority == [victim.id] => {
                self.cx.consistency.divergences_found += 1;
            }
            other => self.cx.checks.fail(|| {
                format!("the check did not report only {} as divergent: {other:?}", victim.id)
            }),
        }
        let process = self.processes.get_mut(&node).expect("the divergent replica's store exists");
        process.with_store(&mut self.cx, |store, host| store.rebuild(region.id, host));
        self.wait_or_fail(REBUILD_TIMEOUT, "the rebuild of a divergent replica", |world| {
            world.stores().all(|store| rebuilding_regions(&store.directory).is_empty())
        });
        self.cx.consistency.injected.clear();
        let outcome = self.check_until_complete(region.id);
        if outcome != Some(ConsistencyVerdict::Consistent) {
            self.cx.checks.fail(|| {
                format!("{} failed its consistency check after the rebuild: {outcome:?}", region.id)
            });
        }
    }

    /// Makes all replicas of a region differ, and then lets the wrong ones form a majority, as a
    /// snapshot would. Only a repair may rebuild anything, and it must keep the chosen data.
    pub(super) fn check_repair_without_majority(&mut self) {
        let mut led = self.led_regions().into_iter();
        let Some((right, region)) = led.find(|(_, region)| region.range.start.is_empty()) else {
            return;
        };
        let (source, wrong): (Vec<Peer>, Vec<Peer>) =
            region.peers.iter().partition(|peer| NodeId::from(peer.store) == right);
        self.cx.consistency.injected =
            wrong.iter().map(|it| (it.store.into(), region.id)).collect();
        let (key, mut report) = (&b"\0disputed"[..], CheckReport::default());
        for values in [*b"xy", *b"xx"] {
            for (peer, value) in wrong.iter().zip(values) {
                let mut put = WriteBatch::new();
                put.put(Cf::Data, key, vec![value, PLAIN]);
                let disk = &self.processes[&NodeId::from(peer.store)].disk;
                disk.write_synced(put).expect("a healed disk accepts writes");
            }
            report = self.check_and_record(&region);
            if judge(&report) != ConsistencyVerdict::Unresolved {
                return self.cx.checks.fail(|| format!("the wrong replicas won: {report:?}"));
            }
            self.kill_placement_leader();
        }
        let saved_peer_ids = wrong.iter().map(|peer| peer.id.0).collect();
        let repair = RepairRequest {
            region_id: region.id.0,
            source_peer_id: source[0].id.0,
            saved_peer_ids,
        };
        report.source_peer_id = repair_source(&report, &repair).map_or(0, |peer| peer.0);
        let ConsistencyVerdict::Divergent { minority, .. } = judge(&report) else {
            return self.cx.checks.fail(|| format!("the repair was refused: {report:?}"));
        };
        for peer in region.peers.iter().filter(|peer| minority.contains(&peer.id)) {
            let process =
                self.processes.get_mut(&NodeId::from(peer.store)).expect("its store exists");
            process.with_store(&mut self.cx, |store, host| store.rebuild(region.id, host));
        }
        let (delay, victim) = (self.draw((0, 300 * MS)), self.one_of(&region.peers));
        self.run_for(delay);
        self.kill(victim.store.into(), 10 * delay);
        self.wait_or_fail(REBUILD_TIMEOUT, "the end of the wrong data", |world| {
            let mut all = world.processes.values();
            all.all(|it| it.up.is_some() && matches!(it.disk.get(Cf::Data, key), Ok(None)))
        });
        self.cx.consistency.injected.clear();
        let report = self.check_and_record(&region);
        if report.is_disputed {
            self.cx.checks.fail(|| format!("the keys are disputed after the repair: {report:?}"));
        }
    }

    /// Checks a region, and has placement record the verdict.
    fn check_and_record(&mut self, region: &Region) -> CheckReport {
        let is_disputed = self.check_until_complete(region.id).and_then(|it| it.disputes_keys());
        let (start_key, end_key) = (region.range.start.clone(), region.range.end.clone());
        let finding = CheckFinding { cluster_id: 0, start_key, end_key, is_disputed };
        let is_disputed = self.call_placement(|cell| PdRequest::RecordCheck(finding, cell));
        CheckReport {
            is_disputed: is_disputed == Some(true),
            ..self.cx.consistency.last_report.clone()
        }
    }

    fn check_until_complete(&mut self, id: RegionId) -> Option<ConsistencyVerdict> {
        for _ in 0..ATTEMPTS {
            match self.led_regions().into_iter().find(|(_, region)| region.id == id) {
                Some((node, region)) => self.begin_check(node, &region),
                None => self.run_for(TIMEOUT),
            }
            self.wait(2 * TIMEOUT, |world| world.cx.consistency.running.is_none());
            match self.cx.consistency.outcome.take() {
                Some(ConsistencyVerdict::Incomplete) | None => {}
                outcome => return outcome,
            }
        }
        None
    }

    fn led_regions(&self) -> Vec<(NodeId, Arc<Region>)> {
        let mut led = Vec::new();
        for store in self.stores() {
            let locals = store.directory.all().into_iter().filter(|it| it.view().is_leader());
            led.extend(locals.filter_map(|local| Some((store.id.into(), local.region()?))));
        }
        led
    }

    fn begin_check(&mut self, leader: NodeId, region: &Region) {
        let now = self.cx.now();
        let state = &mut self.cx.consistency;
        let id = CheckId(NonZeroU64::MIN.saturating_add(state.count));
        let check = PendingCheck { group: region.id, id };
        (state.running, state.outcome) = (Some(check), None);
        (state.peers, state.started, state.count) = (region.peers.clone(), now, state.count + 1);
        state.checksums.clear();
        let process = self.processes.get_mut(&leader).expect("the leader's process exists");
        process.with_store(&mut self.cx, |store, host| store.propose_marker(region, check, host));
    }

    fn finish(&mut self, check: PendingCheck) {
        let state = &mut self.cx.consistency;
        let replica = |peer: &Peer| {
            let member = GroupMember { peer: peer.id, node: peer.store.into(), role: peer.role };
            checked_replica(
                &member,
                state.checksums.get(&member.node).copied().ok_or_else(String::new),
            )
        };
        let replicas = state.peers.iter().map(replica).collect();
        let report = CheckReport { region_id: check.group.0, replicas, ..CheckReport::default() };
        let outcome = judge(&report);
        let is_divergence = match outcome {
            ConsistencyVerdict::Consistent | ConsistencyVerdict::Incomplete => false,
            ConsistencyVerdict::Divergent { .. } | ConsistencyVerdict::Unresolved => true,
        };
        state.compared += u64::from(state.checksums.len() > 1);
        (state.running, state.outcome) = (None, Some(outcome));
        if is_divergence && state.injected.is_empty() {
            self.cx.checks.fail(|| format!("a consistency check raised a false alarm: {report:?}"));
        }
        self.cx.consistency.last_report = report;
    }
}
