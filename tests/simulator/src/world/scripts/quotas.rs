//! A script in which a quota's refusal must outlast restarts, a failover and a split.

use quorate_wire::placement::{QuotaChange, QuotaKeys};

use super::{Outcome, S1, S2, S3, SECOND};
use crate::messages::{ClientOp, PdRequest};
use crate::world::World;

const LIMIT_BYTES: u64 = 3_000;

/// The keys exceed their quota. All stores restart while placement is down, a new placement leader
/// meets unmeasured regions, and a deletion makes room.
pub(super) fn refusal_outlasts_restarts(world: &mut World) -> Outcome {
    let keys = Some(QuotaKeys { prefix: "k".into(), ..QuotaKeys::default() });
    let change = QuotaChange { keys, limit_bytes: LIMIT_BYTES, remove: false };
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

    world.run_scripted_ops([ClientOp::Delete { key: world.key(3) }].into_iter());
    world.until("the quota has room", |it| it.is_over_quota() == Some(false))?;
    world.endure(SECOND)?;
    world.put(1, 1)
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
