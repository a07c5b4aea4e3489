//! Overload: heavy clients offer more than the disks can write, while a store may be dead and space
//! is short. Only they may suffer, and the cluster must be as before once they have stopped.
//!
//! The simulator does not run a store's disk probe, so this module probes in its place.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use quorate_budgets::ClientId;
use quorate_consensus::worker::BEHIND;
use quorate_etcd::core::{gateway::Gateway, layout};
use quorate_proto::NodeId;
use quorate_proto::wire::placement::DiskLatencyReport;
use quorate_store::core::mvcc::Key;

use super::World;
use crate::client::load::{DEADLINE, EndedPut, Load};
use crate::client::{CLIENTS, SimClient};
use crate::event_queue::MS;
use crate::messages::PdRequest;
use crate::overload::Overload;
use crate::transactor::{FIRST_TXN_CLIENT, TxnClientDriver};

const SECOND: u64 = 1_000 * MS;
const REGIONS: u64 = 12;
const PROBE_INTERVAL: u64 = 250 * MS;
/// The SDK's default timeout of one attempt.
const ATTEMPT_TIMEOUT: u64 = 2 * SECOND;
/// The time for which the normal latency is measured, before and after the burst.
const CALM_TIME: u64 = 2 * SECOND;
/// The time for which heavy clients start puts. The last ones end a [`DEADLINE`] later.
const BURST_TIME: u64 = 15 * SECOND;
/// The time from then until the latency must be normal.
const RECOVERY_TIME: u64 = SECOND;
/// The time that the stores' windows get to shrink to a slow disk.
const ADAPTATION_TIME: u64 = 8 * SECOND;
/// The delay that a write window aims at, which is mostly eight probes that wait behind the log.
const WINDOW_TARGET: u64 = 100 * MS;
/// The queue of a follower's disk at which it defers appends.
const FOLLOWER_QUEUE: u64 = BEHIND.as_nanos() as u64;
/// The longest queue of a disk, and the longest time for which a write queue exceeds its limits.
const MAX_BACKLOG: u64 = 3 * SECOND;
/// The share of a disk's bandwidth that must go to puts that succeed.
const MIN_GOODPUT_PERCENT: u64 = 80;
/// The share of those puts that each of two callers must get.
const MIN_CALLER_PERCENT: u64 = 40;
/// The latency of writes is a goal only for disks that write this many bytes a second.
const MIN_TUNED_BANDWIDTH: u64 = 2 << 20;

/// What the probes of one store have found.
#[derive(Default)]
struct Probes {
    unreported_us: Vec<u64>,
    /// For how long its write queue has now exceeded its limits.
    excess_time: u64,
}

/// What the probes of all stores have found.
#[derive(Default)]
struct Findings {
    stores: BTreeMap<NodeId, Probes>,
    /// The first problem of each kind.
    problems: BTreeMap<&'static str, String>,
}

impl World {
    pub(super) fn check_overload(&mut self, overload: Overload) {
        let settings = self.cx.settings.clone();
        for number in 1..REGIONS {
            let key = settings.key(number * settings.keys / REGIONS - 1);
            let stored = Key::new(&layout::data_key(&key));
            self.split_after(if overload.has_gateway { stored.encoded() } else { &key });
        }
        let gateway = overload.has_gateway.then(|| self.start_gateway());
        let gateway = gateway.as_ref();
        self.await_settled();
        self.processes.values_mut().for_each(|process| process.copied_bytes = 0);
        let regions = Vec::from_iter(self.cx.checks.regions().map(|region| region.id));

        let start = self.cx.now() + CALM_TIME;
        let (burst, recovered) =
            (start..start + BURST_TIME, start + BURST_TIME + DEADLINE + RECOVERY_TIME);
        let keys = |suffix: &[u8]| {
            Vec::from_iter(
                (0..settings.keys).map(|at| Bytes::from([&settings.key(at)[..], suffix].concat())),
            )
        };
        let light = Load {
            keys: keys(b" light"),
            value: "small".into(),
            interval: 100 * MS,
            attempt_timeout: ATTEMPT_TIMEOUT,
            until: recovered + CALM_TIME,
            ended: Arc::default(),
        };
        let capacity = overload.puts_per_disk() * settings.stores / u64::from(settings.replicas);
        let heavy = Load {
            keys: keys(b" heavy"),
            value: vec![b'x'; overload.value_bytes as usize].into(),
            interval: SECOND * overload.heavy_clients / (capacity * overload.factor),
            attempt_timeout: if overload.resends { ATTEMPT_TIMEOUT } else { DEADLINE },
            until: burst.end,
            ended: Arc::default(),
        };

        let mut findings = Findings::default();
        let rival = Load {
            interval: heavy.interval / overload.heavy_clients,
            ended: Arc::default(),
            ..heavy.clone()
        };
        self.add_load(&light, ("light", 0), gateway);
        self.probe_until(start, &mut findings);
        (0..overload.heavy_clients).for_each(|at| self.add_load(&heavy, ("heavy", at), gateway));
        if overload.has_roles {
            self.add_load(&rival, ("rival", 0), gateway);
        }
        let stores = self.store_nodes();
        if let Some((dies, returns)) = overload.outage {
            self.probe_until(start + dies, &mut findings);
            let victim = self.one_of(&stores);
            self.kill(victim, returns - dies);
        }
        self.probe_until(light.until + DEADLINE, &mut findings);

        let mut problems = Vec::from_iter(findings.problems.into_values());
        problems.extend(self.light_problem(&light.ended.lock(), &burst, recovered, overload));
        problems.extend(self.heavy_problem([&heavy, &rival], &burst, overload));
        for &region in regions.iter().filter(|_| overload.outage.is_none()) {
            if stores.iter().any(|node| self.cx.campaigns.last_two(region, *node).1 > start) {
                problems.push(format!("overload caused an election in {region}"));
            }
        }
        if !problems.is_empty() {
            let (problems, count) = (problems.join("; "), stores.len());
            return self
                .cx
                .checks
                .fail(|| format!("{problems}; with {count} stores and {overload:?}"));
        }
        self.clients.iter_mut().for_each(|client| client.stopped = true);
        self.txn_clients.iter().for_each(TxnClientDriver::stop);
        self.check_end_state(&regions);
        self.read_all_keys();
        self.converge();
    }

    fn start_gateway(&mut self) -> Arc<Gateway> {
        let seed = self.draw((0, u64::MAX));
        self.txn_clients.push(TxnClientDriver::new(1, seed, &self.cx.settings, None));
        let gateway = self.txn_clients[0].start_gateway(&mut self.cx);
        self.wait(DEADLINE, |_| gateway.context.revisions().is_ok());
        gateway
    }

    /// Offers a load on one connection of a caller.
    fn add_load(
        &mut self,
        load: &Load,
        (caller, connection): (&'static str, u64),
        gateway: Option<&Arc<Gateway>>,
    ) {
        let has_roles = self.cx.settings.overload.is_some_and(|it| it.has_roles);
        if let Some(gateway) = gateway {
            self.cx
                .certificates
                .extend(has_roles.then_some((NodeId(FIRST_TXN_CLIENT + 1), "node")));
            let connection = format!("{caller} at {connection}").into();
            let client = ClientId { caller: caller.into(), connection };
            return self.txn_clients[0].offer(gateway, client, load.clone(), &mut self.cx);
        }
        let (seed, number) = (self.draw((0, u64::MAX)), self.clients.len() as u64 + 1);
        self.cx.certificates.extend(has_roles.then_some((NodeId(CLIENTS + number), caller)));
        let mut client = SimClient::new(number, seed, None);
        client.offer(load.clone(), &mut self.cx);
        self.clients.push(client);
    }

    fn probe_until(&mut self, end: u64, findings: &mut Findings) {
        while self.cx.now() + PROBE_INTERVAL / 2 < end && self.cx.checks.violation.is_none() {
            self.run_for(PROBE_INTERVAL);
            self.store_nodes().into_iter().for_each(|node| self.probe(node, findings));
        }
    }

    /// Returns true if leaders may write faster than a store can follow, because it has been away or
    /// has more replicas than they do.
    fn may_lag(&self, node: NodeId) -> bool {
        let settings = &self.cx.settings;
        self.processes[&node].run_number > 1 || settings.stores > u64::from(settings.replicas)
    }

    /// Returns the longest acceptable queue of a store's disk. A store that lags logs a
    /// [`FOLLOWER_QUEUE`] and one more append, and applies as much.
    fn max_disk_queue(&self, node: NodeId) -> u64 {
        let settings = &self.cx.settings;
        let lag = settings.overload.filter(|_| self.may_lag(node)).map_or(0, |overload| {
            FOLLOWER_QUEUE + settings.raft.max_append_bytes * SECOND / overload.bandwidth
        });
        MAX_BACKLOG.max(2 * lag)
    }

    /// Returns the limit on the light client's median latency once the windows have shrunk.
    ///
    /// A put waits for the running fsync and then for its own. Each has the windows, which every
    /// leader exceeds by a heavy put. On a store that lags, the first is a [`FOLLOWER_QUEUE`].
    fn max_light_latency(&self, overload: Overload) -> u64 {
        let fsync = self.cx.settings.stores * SECOND / overload.puts_per_disk();
        match self.store_nodes().into_iter().any(|node| self.may_lag(node)) {
            true => FOLLOWER_QUEUE + fsync,
            false => 2 * (WINDOW_TARGET + fsync),
        }
    }

    /// Measures and reports a store's disk latency, and checks its queues and its standing.
    fn probe(&mut self, node: NodeId, findings: &mut Findings) {
        let (now, fsync) = (self.cx.now(), self.draw(self.cx.settings.sync));
        let Some((up, store)) = self.processes[&node].up.as_ref().zip(self.store(node)) else {
            return;
        };
        let (latency, probes) =
            (fsync + up.device.backlog(now), findings.stores.entry(node).or_default());
        probes.excess_time =
            if store.exceeds_queue_limits() { probes.excess_time + PROBE_INTERVAL } else { 0 };
        let is_marked =
            self.placement_state().is_some_and(|it| it.slow_stores().contains_key(&store.id));
        for (holds, problem) in [
            (latency > self.max_disk_queue(node), "has a long disk queue"),
            (probes.excess_time > MAX_BACKLOG, "exceeds the limits of its write queue"),
            (up.monitor.is_full(), "has filled its disk"),
            (up.monitor.is_stalled(), "counts its disk as stalled"),
            (is_marked, "is marked as slow or failing"),
        ] {
            if holds {
                findings
                    .problems
                    .entry(problem)
                    .or_insert(format!("{node} {problem} at {} ms", now / MS));
            }
        }
        let space = up.monitor.space;
        self.cx.note(format_args!("{node} probes its disk: {} ms, {space:?}", latency / MS));
        if let Some(process) = self.processes.get_mut(&node) {
            process.with_store(&mut self.cx, |store, host| store.record_probe(latency, host));
        }
        probes.unreported_us.push(latency / 1_000);
        if probes.unreported_us.len() as u64 == SECOND / PROBE_INTERVAL {
            let (store_id, fsync_us) = (node.0, std::mem::take(&mut probes.unreported_us));
            let report = DiskLatencyReport { store_id, fsync_us, ..DiskLatencyReport::default() };
            self.ask_placement(&PdRequest::DiskLatency(report));
        }
    }

    fn light_problem(
        &mut self,
        puts: &[EndedPut],
        burst: &Range<u64>,
        recovered: u64,
        overload: Overload,
    ) -> Option<String> {
        if let Some((at, error)) = puts.iter().find_map(|it| Some((it.end, it.error.as_ref()?))) {
            return Some(format!("the light client failed at {} ms: {error}", at / MS));
        }
        let medians =
            [0..burst.start, burst.start + ADAPTATION_TIME..burst.end, recovered..u64::MAX].map(
                |period| {
                    let started = puts.iter().filter(|put| period.contains(&put.start));
                    let mut latencies = Vec::from_iter(started.map(|put| put.end - put.start));
                    latencies.sort_unstable();
                    latencies.get(latencies.len() / 2).copied().unwrap_or(DEADLINE)
                },
            );
        let ([before, during, after], millis) = (medians, medians.map(|it| it / MS));
        let summary =
            format!("the light client waited {millis:?} ms before, in and after the burst");
        self.cx.note(format_args!("{summary}"));
        // A gateway's puts add data, so regions split, and replicas may still move after the burst.
        let settings = &self.cx.settings;
        let may_move = overload.has_gateway && settings.stores > u64::from(settings.replicas);
        let limit = self.max_light_latency(overload);
        let is_copying_slow = may_move && overload.bandwidth < MIN_TUNED_BANDWIDTH;
        let final_limit = if is_copying_slow { limit } else { 2 * before };
        (during > limit || after > final_limit).then_some(summary)
    }

    fn heavy_problem(
        &mut self,
        loads: [&Load; 2],
        burst: &Range<u64>,
        overload: Overload,
    ) -> Option<String> {
        let [heavy, rival] = loads.map(|load| {
            let puts = load.ended.lock();
            puts.iter().filter(|put| put.error.is_none() && burst.contains(&put.end)).count() as u64
        });
        let percent = 100 * (heavy + rival) * SECOND / BURST_TIME / overload.puts_per_disk();
        let summary = format!("the heavy clients completed {percent} % of what a disk takes");
        self.cx.note(format_args!("{summary}"));
        if overload.has_roles && 100 * rival.min(heavy) < MIN_CALLER_PERCENT * (heavy + rival) {
            return Some(format!("the rival completed {rival} puts, and the other caller {heavy}"));
        }
        (percent < MIN_GOODPUT_PERCENT).then_some(summary)
    }
}
