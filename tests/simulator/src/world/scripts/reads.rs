//! Scripts in which something overtakes a read.

use bytes::Bytes;
use quorate_consensus::worker::Lane;
use quorate_proto::wire::kvrpcpb::{GetRequest, Mutation, PrewriteRequest, TxnContext};
use quorate_proto::wire::tikvpb::batch_commands_request::request::Cmd as RequestCmd;
use quorate_proto::{NodeId, Tso};
use quorate_tests::etcd::{Failure, Request, Step};

use super::{Outcome, S1, S2, S4};
use crate::messages::{Body, ClientOp, PdReply, PdRequest, SimEvent};
use crate::random::LinkLane;
use crate::store::StoreRole;
use crate::transactor::TxnClientDriver;
use crate::world::World;
use crate::world::nemesis::NEMESIS_NODE;

/// A follower has applied a write, and could return it, before the leader has. The leader must not
/// serve the older value under its lease.
pub(super) fn lease_read_behind_a_follower(world: &mut World) -> Outcome {
    let (region, key) = (world.region_of(0)?, world.key(0));
    let applied = |it: &World, node| it.replica(region, node).map(|it| it.view().applied());
    // The reader learns the route, and the leader gets its lease.
    world.begin(2, ClientOp::Get { key: key.clone() });
    world.until("the first read has ended", World::is_idle)?;
    world.until("the leader has applied its log", |it| {
        it.replica(region, S1).is_some_and(|it| it.view().applied() == it.view().committed())
    })?;

    let applies = world
        .hold(|_, event| matches!(event, SimEvent::DiskJob { node: S1, lane: Lane::Machine, .. }));
    world.begin(1, ClientOp::Put { key: key.clone(), value: "new".into() });
    world.until("a follower is ahead of the leader", |it| applied(it, S2) > applied(it, S1))?;
    world.begin(2, ClientOp::Get { key });
    world.until("the read waits", |it| it.store(S1).is_some_and(StoreRole::has_waiting_read))?;
    world.release(applies);
    world.until("both operations have ended", World::is_idle)
}

/// A read is admitted under the lease, and its replica is destroyed before it reads the engine.
/// Only the check after the engine read can notice.
pub(super) fn read_during_replica_removal(world: &mut World) -> Outcome {
    let region = world.region_of(0)?;
    let engine_reads = world.hold(|it, event| {
        matches!(event, SimEvent::Job { node: S1, job, .. }
            if it.store(S1).is_some_and(|store| store.is_engine_read(*job)))
    });
    world.begin(1, ClientOp::Get { key: world.key(0) });
    world.until_held("the read is admitted", engine_reads)?;

    world.remove_replica(region, S1, Some(S4))?;
    world.until("the replica is destroyed", |it| it.replica(region, S1).is_none())?;
    world.release(engine_reads);
    Ok(())
}

/// A read waits for a one-phase commit, which then gets no timestamp from placement. Its failure
/// must wake the read, since the region may see no further write.
pub(super) fn read_waits_for_failed_commit(world: &mut World) -> Outcome {
    let region = world.region_of(0)?;
    let (start, key) = (world.timestamps(2)?, world.key(0));
    // The first timestamp starts GC, whose work in the region would wake the read too.
    world.until("GC has passed over the region", |it| {
        it.placement_sees(|leader| !leader.tree().min_collected_ts().is_zero())
    })?;
    let descriptor = world.cx.checks.newest_region(region).expect("the region exists");
    let context = Some(TxnContext {
        region_id: region.0,
        region_epoch: Some(descriptor.epoch.into()),
        peer: descriptor.peer_on(S1.into()).map(|peer| (*peer).into()),
        ..TxnContext::default()
    });

    // The requests are sent without a client, because a retry of the commit would wake the read.
    let responses = world.hold_packets(|it| it.from == S1 && it.to.0 == NEMESIS_NODE);
    let timestamps = world.hold_packets(|it| {
        matches!(&it.body, Body::PdRequest { request, .. }
            if matches!(**request, PdRequest::Timestamps(_)))
    });
    world.send_to_store(RequestCmd::Prewrite(Box::new(PrewriteRequest {
        context: context.clone(),
        mutations: vec![Mutation { key: key.clone(), value: "new".into(), ..Mutation::default() }],
        primary_lock: key.clone(),
        start_version: start,
        lock_ttl: 3_000,
        txn_size: 1,
        try_one_pc: true,
        ..PrewriteRequest::default()
    })));
    world.until_held("the commit asks for its timestamp", timestamps)?;
    let get = GetRequest { context, key, version: start + 1, ..GetRequest::default() };
    world.send_to_store(RequestCmd::Get(get.into()));
    let is_blocked = |it: &World| it.store(S1).is_some_and(StoreRole::has_blocked_reads);
    world.until("the read waits for the commit", is_blocked)?;

    world.until_held("the commit has failed", responses)?;
    world.discard(timestamps);
    world.expect(|it| {
        (it.held(responses).len() < 2).then(|| "the read still waits for a transaction".to_owned())
    })?;
    world.discard(responses);
    Ok(())
}

/// GC passes the timestamps of a delayed deletion and a delayed read through etcd's API. Neither
/// names a revision, so neither may fail as compacted, which clients take as final.
pub(super) fn etcd_requests_overtaken_by_gc(world: &mut World) -> Outcome {
    let region = world.region_of(0)?;
    let seed = world.draw((0, u64::from(u32::MAX)));
    world.txn_clients.push(TxnClientDriver::new(1, seed, &world.cx.settings, None));
    let gateway = world.txn_clients[0].start_gateway(&mut world.cx);
    world.until("the gateway serves", |_| gateway.context.revisions().is_ok())?;
    let call = |it: &mut World, step: Step| {
        it.txn_clients[0].call_gateway(&gateway, Request::Kv(step.into()), &mut it.cx)
    };
    let keys = Bytes::from("a")..Bytes::from("z");
    let put = call(
        world,
        Step::Put { key: "key".into(), value: "value".into(), lease: 0, prev_kv: true },
    );
    world.until("a key is written", |_| matches!(put.get(), Some(Ok(_))))?;

    let scans = world.hold_packets(|it| {
        matches!(&it.body, Body::KvRequest { request, .. }
            if matches!(**request, RequestCmd::Scan(_)))
    });
    let deletion = call(world, Step::Delete { keys: keys.clone() });
    let read = call(world, Step::Get { keys, limit: 0, revision: 0 });
    world.until("both requests scan", |it| it.held(scans).len() >= 2)?;
    let later = Tso(world.timestamps(1)?);
    world.until("GC has passed them", |it| {
        let replica = it.replica(region, S1);
        let resolved = replica.and_then(|it| Some(it.resolved_ts(it.region()?.epoch.version)));
        resolved >= Some(later)
    })?;
    world.release(scans);

    world.until("both have ended", |_| deletion.get().is_some() && read.get().is_some())?;
    // Regions become quiescent only without GC and the gateway.
    world.cx.settings.retention_ms = 0;
    world.txn_clients[0].stop();
    match (deletion.get(), read.get()) {
        (Some(Err(Failure::Compacted)), _) | (_, Some(Err(Failure::Compacted))) => {
            world.violate("a retained revision was reported as compacted".to_owned())
        }
        (Some(Ok(_)), Some(Ok(_) | Err(Failure::Refused(_)))) => Ok(()),
        results => world.violate(format!("the deletion and the read ended with {results:?}")),
    }
}

impl World {
    /// Fetches consecutive timestamps, and returns the first.
    fn timestamps(&mut self, count: u32) -> Outcome<u64> {
        let replies = self.hold_packets(|it| it.to.0 == NEMESIS_NODE);
        let granted = |it: &World| {
            it.held(replies).iter().find_map(|event| {
                let SimEvent::Packet(packet) = event else { return None };
                let Body::PdResponse { reply: PdReply::Timestamp(first, _), .. } = packet.body
                else {
                    return None;
                };
                Some(first)
            })
        };
        self.request(&PdRequest::Timestamps(count), |it| granted(it).is_some())?;
        let first = granted(self).expect("the request has taken effect");
        self.discard(replies);
        Ok(first)
    }

    /// Sends one request to s1.
    fn send_to_store(&mut self, request: RequestCmd) {
        self.calls += 1;
        let body = Body::KvRequest { call: self.calls, request: Box::new(request) };
        self.cx.send(NodeId(NEMESIS_NODE), S1, LinkLane::Services, body);
    }
}
