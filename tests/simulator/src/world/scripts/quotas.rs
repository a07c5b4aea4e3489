//! Scripts in which a quota must refuse writes for exactly as long as its keys fill it.

use bytes::Bytes;
use quorate_proto::wire::placement::{QuotaChange, QuotaKeys};
use quorate_tests::etcd::{Request, Step};

use super::{Outcome, S1, S2, S3, SECOND};
use crate::messages::{ClientOp, PdRequest};
use crate::transactor::TxnClientDriver;
use crate::world::World;

const LIMIT_BYTES: u64 = 3_000;

/// The keys exceed their quota. All stores restart while placement is down, a new placement leader
/// meets unmeasured regions, those split and merge, and a deletion makes room.
pub(super) fn refusal_outlasts_restarts(world: &mut World) -> Outcome {
    let keys = Some(QuotaKeys { prefix: "k".into(), ..QuotaKeys::default() });
    let change = QuotaChange { keys, limit_bytes: LIMIT_BYTES, ..QuotaChange::default() };
    world.request(&PdRequest::Quota(change), |it| {
        it.placement_state().is_some_and(|state| !state.quotas().quotas.is_empty())
    })?;
    world.pause_scheduling(&[])?;
    let value = |fill| vec![fill; LIMIT_BYTES as usize * 2 / 3].into();
    for (number, fill) in [(0, b'a'), (0, b'b'), (0, b'c'), (3, b'd')] {
        let put = ClientOp::Put { key: world.key(number), value: value(fill) };
        world.run_scripted_ops([put].into_iter());
        world.endure(3 * SECOND)?;
    }
    world.until("the quota is exceeded", |it| it.is_over_quota() == Some(true))?;
    world.endure(SECOND)?;
    world.expect_refusal()?;

    let placement = world.cx.members[0];
    world.stop(placement);
    [S1, S2, S3].into_iter().try_for_each(|node| world.restart(node))?;
    world.expect_refusal()?;
    world.fail_over_placement()?;
    world.request(&PdRequest::Split(world.key(2)), World::has_split)?;
    world.expect_refusal()?;
    world.merge(world.region_of(0)?)?;
    world.expect_refusal()?;

    world.run_scripted_ops([ClientOp::Delete { key: world.key(3) }].into_iter());
    world.until("the quota has room", |it| it.is_over_quota() == Some(false))?;
    world.endure(SECOND)?;
    world.put(1, 1)
}

/// etcd's clients rewrite one key until its versions are several times the limit. A second key then
/// fills the quota, and its deletion makes room without GC, although all stores have restarted.
pub(super) fn only_live_data_fills_a_quota(world: &mut World) -> Outcome {
    let keys = Some(QuotaKeys { is_etcd: true, ..QuotaKeys::default() });
    let change = QuotaChange { keys, limit_bytes: LIMIT_BYTES, ..QuotaChange::default() };
    world.request(&PdRequest::Quota(change), |it| it.is_over_quota().is_some())?;
    world.pause_scheduling(&[])?;
    let seed = world.draw((0, u64::from(u32::MAX)));
    world.txn_clients.push(TxnClientDriver::new(1, seed, &world.cx.settings, None));
    let gateway = world.txn_clients[0].start_gateway(&mut world.cx);
    world.until("the gateway serves", |_| gateway.context.revisions().is_ok())?;
    let succeeds = |it: &mut World, step: Step| {
        let call = it.txn_clients[0].call_gateway(&gateway, Request::Kv(step.into()), &mut it.cx);
        it.until("the request has ended", |_| call.get().is_some())?;
        Ok(matches!(call.get(), Some(Ok(_))))
    };
    let put = |key: &'static str| {
        let value = vec![b'v'; LIMIT_BYTES as usize * 2 / 3].into();
        Step::Put { key: key.into(), value, lease: 0, prev_kv: false }
    };
    for key in ["a"; 10].into_iter().chain(["b"]) {
        world.endure(SECOND)?;
        if !succeeds(world, put(key))? {
            return world.violate("a put failed below its quota".to_owned());
        }
    }
    world.until("the quota is exceeded", |it| it.is_over_quota() == Some(true))?;
    [S1, S2, S3].into_iter().try_for_each(|node| world.restart(node))?;
    for _ in 0..10 {
        world.endure(SECOND / 2)?;
        if succeeds(world, put("c"))? {
            return world.violate("a put succeeded above its quota".to_owned());
        }
    }

    succeeds(world, Step::Delete { keys: Bytes::from("b")..Bytes::from("c") })?;
    world.endure(10 * SECOND)?;
    if !succeeds(world, put("a"))? {
        return world.violate("a put failed below its quota, after a deletion".to_owned());
    }
    // Regions become quiescent only without the gateway.
    world.txn_clients[0].stop();
    Ok(())
}

impl World {
    fn is_over_quota(&self) -> Option<bool> {
        Some(self.placement_state()?.quotas().quotas.first()?.is_exceeded)
    }

    /// Tries puts for some seconds, none of which may succeed.
    fn expect_refusal(&mut self) -> Outcome {
        let before = self.clients[0].completed;
        for _ in 0..10 {
            let put = ClientOp::Put { key: self.key(1), value: self.cx.now().to_string().into() };
            self.queue_scripted_ops([put].into_iter());
            self.until("the put has ended", World::is_idle)?;
            self.endure(SECOND / 2)?;
        }
        if self.clients[0].completed == before {
            return Ok(());
        }
        self.violate("a put succeeded above its quota".to_owned())
    }
}
