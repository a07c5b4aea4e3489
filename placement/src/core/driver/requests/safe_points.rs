//! PD's requests for GC safe points and service safe points, for both older and newer clients.
//!
//! Older clients resolve all locks themselves and then set a single safe point; newer ones first
//! raise the transaction safe point. Placement also advances both safe points automatically, so
//! these requests only make that happen earlier, and a target that placement has already passed
//! succeeds without a change. A safe point ahead of the clock is refused, because new transactions
//! would start below it and be rejected.

use quorate_proto::Tso;
use quorate_proto::wire::pdpb;

use super::RequestResult;
use super::routes::error;
use crate::core::cluster::safe_points::{
    MAX_SERVICE_NAME, SafePointChange, SafePoints, ServiceSafePoint,
};
use crate::core::driver::{
    LeaderContext, LeaderRequest, PlacementRefusal, RefusalKind, RequestStep,
};
use crate::core::replicated::command::{Command, CommandOutcome};

/// The service name under which TiDB's GC worker reports its progress.
const GC_WORKER: &str = "gc_worker";
/// The largest keyspace id. A larger one (PD's *null keyspace*) means the whole cluster.
const MAX_KEYSPACE_ID: u32 = 0xff_ffff;

impl LeaderContext<'_> {
    /// Refuses to advance the safe point of one keyspace, because all keyspaces share one.
    fn refuse_scope(&self, scope: Option<pdpb::KeyspaceScope>) -> Option<pdpb::ResponseHeader> {
        let id = scope.map(|scope| scope.keyspace_id).filter(|id| *id <= MAX_KEYSPACE_ID)?;
        let message = format!(
            "keyspace {id} has no safe point of its own; advance the cluster's with the null keyspace"
        );
        Some(error(self.state, pdpb::ErrorType::Unknown, message))
    }

    /// Returns an error header if the safe point may not be set to `to`. Ignores the cluster id.
    fn refuse_change(&mut self, to: u64) -> Option<pdpb::ResponseHeader> {
        let is_in_future = Tso(to).physical_ms() > self.clock_ms();
        is_in_future.then(|| {
            let message = format!(
                "{to} is ahead of placement's clock: use a timestamp that placement has issued"
            );
            error(self.state, pdpb::ErrorType::Unknown, message)
        })
    }

    fn raise_command(&mut self, txn: Tso, gc: Tso) -> Command {
        let (now_ms, to) = (self.clock_ms(), SafePoints { txn, gc });
        Command::ChangeSafePoints(SafePointChange { now_ms, to, service: None })
    }
}

/// Returns the safe points before and after an applied change.
fn safe_points_before_and_after(
    response: &CommandOutcome,
) -> Result<(SafePoints, SafePoints), PlacementRefusal> {
    match response {
        CommandOutcome::SafePoints { before, now } => Ok((*before, *now)),
        other => Err(PlacementRefusal::new(
            RefusalKind::Undetermined,
            format!("unexpected result of a safe point change: {other:?}"),
        )),
    }
}

impl LeaderRequest for pdpb::UpdateGcSafePointRequest {
    type Response = pdpb::UpdateGcSafePointResponse;

    fn evaluate(&mut self, ctx: &mut LeaderContext<'_>) -> RequestResult<Self> {
        let new_safe_point = ctx.state.safe_points().gc.0;
        let mut error_header = ctx.check_header(self.header.as_ref());
        if error_header.is_none() && self.safe_point > new_safe_point {
            error_header = ctx.refuse_change(self.safe_point);
            if error_header.is_none() {
                let to = Tso(self.safe_point);
                return Ok(RequestStep::Propose(ctx.raise_command(to, to)));
            }
        }
        let new_safe_point = if error_header.is_some() { 0 } else { new_safe_point };
        let header = error_header.or_else(|| ctx.header());
        Ok(RequestStep::Response(Self::Response { header, new_safe_point }))
    }

    fn on_applied(
        &mut self,
        _: &CommandOutcome,
        ctx: &mut LeaderContext<'_>,
    ) -> RequestResult<Self> {
        // Service safe points may have kept the GC safe point below the requested value.
        let new_safe_point = ctx.state.safe_points().gc.0;
        Ok(RequestStep::Response(Self::Response { header: ctx.header(), new_safe_point }))
    }
}

impl LeaderRequest for pdpb::GetGcSafePointRequest {
    type Response = pdpb::GetGcSafePointResponse;

    fn evaluate(&mut self, ctx: &mut LeaderContext<'_>) -> RequestResult<Self> {
        Ok(RequestStep::Response(match ctx.check_header(self.header.as_ref()) {
            None => {
                Self::Response { header: ctx.header(), safe_point: ctx.state.safe_points().gc.0 }
            }
            header => Self::Response { header, safe_point: 0 },
        }))
    }
}

impl LeaderRequest for pdpb::GetGcStateRequest {
    type Response = pdpb::GetGcStateResponse;

    fn evaluate(&mut self, ctx: &mut LeaderContext<'_>) -> RequestResult<Self> {
        if let Some(header) = ctx.check_header(self.header.as_ref()) {
            let (header, gc_state) = (Some(header), None);
            return Ok(RequestStep::Response(Self::Response { header, gc_state }));
        }
        let SafePoints { txn, gc } = ctx.state.safe_points();
        let gc_state = Some(pdpb::GcState {
            keyspace_scope: self.keyspace_scope,
            is_keyspace_level_gc: false,
            txn_safe_point: txn.0,
            gc_safe_point: gc.0,
        });
        Ok(RequestStep::Response(Self::Response { header: ctx.header(), gc_state }))
    }
}

impl LeaderRequest for pdpb::AdvanceTxnSafePointRequest {
    type Response = pdpb::AdvanceTxnSafePointResponse;

    fn evaluate(&mut self, ctx: &mut LeaderContext<'_>) -> RequestResult<Self> {
        let txn = ctx.state.safe_points().txn;
        let error_header =
            ctx.check_header(self.header.as_ref()).or_else(|| ctx.refuse_change(self.target));
        let error_header = error_header.or_else(|| ctx.refuse_scope(self.keyspace_scope));
        if error_header.is_some() {
            return Ok(RequestStep::Response(Self::Response {
                header: error_header,
                ..Default::default()
            }));
        }
        if self.target <= txn.0 {
            let (header, old_txn_safe_point, new_txn_safe_point) = (ctx.header(), txn.0, txn.0);
            let unchanged = Self::Response { header, old_txn_safe_point, new_txn_safe_point };
            return Ok(RequestStep::Response(unchanged));
        }
        Ok(RequestStep::Propose(ctx.raise_command(Tso(self.target), Tso::ZERO)))
    }

    fn on_applied(
        &mut self,
        response: &CommandOutcome,
        ctx: &mut LeaderContext<'_>,
    ) -> RequestResult<Self> {
        let (before, now) = safe_points_before_and_after(response)?;
        let (old_txn_safe_point, new_txn_safe_point) = (before.txn.0, now.txn.0);
        let header = ctx.header();
        Ok(RequestStep::Response(Self::Response { header, old_txn_safe_point, new_txn_safe_point }))
    }
}

impl LeaderRequest for pdpb::AdvanceGcSafePointRequest {
    type Response = pdpb::AdvanceGcSafePointResponse;

    fn evaluate(&mut self, ctx: &mut LeaderContext<'_>) -> RequestResult<Self> {
        let SafePoints { txn, gc } = ctx.state.safe_points();
        let error_header =
            ctx.check_header(self.header.as_ref()).or_else(|| ctx.refuse_change(self.target));
        let error_header =
            error_header.or_else(|| ctx.refuse_scope(self.keyspace_scope)).or_else(|| {
                let message = format!(
                    "{} is beyond the transaction safe point {txn}: advance that one first",
                    self.target
                );
                let is_beyond = self.target > txn.0;
                is_beyond.then(|| error(ctx.state, pdpb::ErrorType::Unknown, message))
            });
        if error_header.is_some() {
            return Ok(RequestStep::Response(Self::Response {
                header: error_header,
                ..Default::default()
            }));
        }
        if self.target <= gc.0 {
            let (header, old_gc_safe_point, new_gc_safe_point) = (ctx.header(), gc.0, gc.0);
            let unchanged = Self::Response { header, old_gc_safe_point, new_gc_safe_point };
            return Ok(RequestStep::Response(unchanged));
        }
        Ok(RequestStep::Propose(ctx.raise_command(Tso::ZERO, Tso(self.target))))
    }

    fn on_applied(
        &mut self,
        response: &CommandOutcome,
        ctx: &mut LeaderContext<'_>,
    ) -> RequestResult<Self> {
        let (before, now) = safe_points_before_and_after(response)?;
        let (old_gc_safe_point, new_gc_safe_point) = (before.gc.0, now.gc.0);
        let header = ctx.header();
        Ok(RequestStep::Response(Self::Response { header, old_gc_safe_point, new_gc_safe_point }))
    }
}

impl LeaderRequest for pdpb::UpdateServiceGcSafePointRequest {
    type Response = pdpb::UpdateServiceGcSafePointResponse;

    fn evaluate(&mut self, ctx: &mut LeaderContext<'_>) -> RequestResult<Self> {
        let is_removal = self.ttl <= 0;
        let service_name = std::str::from_utf8(&self.service_id).ok();
        let service_name = service_name.filter(|name| (1..=MAX_SERVICE_NAME).contains(&name.len()));
        let error_header = ctx
            .check_header(self.header.as_ref())
            .or_else(|| ctx.refuse_change(if is_removal { 0 } else { self.safe_point }));
        let error_header = error_header.or_else(|| {
            let message = format!("service_id must be a string of 1 to {MAX_SERVICE_NAME} bytes");
            service_name.is_none().then(|| error(ctx.state, pdpb::ErrorType::Unknown, message))
        });
        let (None, Some(name)) = (&error_header, service_name) else {
            return Ok(RequestStep::Response(Self::Response {
                header: error_header,
                ..Default::default()
            }));
        };
        let safe_point = Tso(self.safe_point);
        if name == GC_WORKER {
            let to = if is_removal { Tso::ZERO } else { safe_point };
            return Ok(RequestStep::Propose(ctx.raise_command(to, Tso::ZERO)));
        }
        let now_ms = ctx.clock_ms();
        let ttl_ms = u64::try_from(self.ttl).unwrap_or(0).saturating_mul(1_000);
        // A TTL that overflows means that the safe point never expires.
        let until_ms = now_ms.saturating_add(ttl_ms);
        let service =
            Some((name.to_owned(), ServiceSafePoint { safe_point, until_ms, owner: None }));
        let change = SafePointChange { now_ms, to: SafePoints::default(), service };
        Ok(RequestStep::Propose(Command::ChangeSafePoints(change)))
    }

    /// Returns the transaction safe point as the oldest retained timestamp. If it is above the
    /// requested safe point, the versions in between are no longer protected from GC.
    fn on_applied(
        &mut self,
        response: &CommandOutcome,
        ctx: &mut LeaderContext<'_>,
    ) -> RequestResult<Self> {
        let (_, SafePoints { txn, .. }) = safe_points_before_and_after(response)?;
        let now_ms = ctx.clock_ms();
        let is_held = self.service_id == GC_WORKER && txn.0 < self.safe_point;
        let holder = ctx.state.service_safe_points().oldest(now_ms).filter(|_| is_held);
        let service_id = holder.map_or(GC_WORKER, |(name, _)| name).to_owned().into();
        let header = ctx.header();
        Ok(RequestStep::Response(Self::Response {
            header,
            service_id,
            ttl: i64::MAX,
            min_safe_point: txn.0,
        }))
    }
}
