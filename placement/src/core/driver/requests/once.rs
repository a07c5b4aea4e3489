//! Executes an administrative change at most once, however often it is sent
//! (`docs/design/placement.md#receipts`).
//!
//! A change is decided by its *receipt*, which is replicated in the same log entry as its effect.
//! Every attempt, on this leader or a later one, responds from that receipt. A refusal gets a
//! receipt too, so that a delayed attempt cannot take effect after the caller was told "not done".
//!
//! A change without an id runs the same steps, but its receipt lives only as long as its call.

use std::time::Duration;

use prost::Message;
use quorate_proto::change_id::ChangeId;
use quorate_proto::wire::placement::{BeginChangeRequest, BeginChangeResponse};
use quorate_proto::wire::placement_state::ChangeReceipt;
use quorate_proto::wire::placement_state::change_receipt::Decision;
use quorate_proto::{RegionId, Term};

use super::{REPLICATION_POLL, RequestResult};
use crate::core::driver::call::NotLeaderContext;
use crate::core::driver::{
    LeaderContext, LeaderRequest, PlacementRefusal, RefusalKind, RequestStep,
};
use crate::core::replicated::command::Command;

/// How long a call waits for its change to be replicated.
const REPLICATION_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of receipts that wait for replication. Further changes wait for them.
const MAX_QUEUED_RECEIPTS: usize = 128;
/// Maximum length of a recorded refusal, in characters.
const MAX_REASON_CHARS: usize = 2_048;
/// The refusals that are recorded. A retry may overcome any other.
const REFUSALS: [(RefusalKind, Decision); 4] = [
    (RefusalKind::InvalidArgument, Decision::InvalidArgument),
    (RefusalKind::NotFound, Decision::NotFound),
    (RefusalKind::AlreadyExists, Decision::AlreadyExists),
    (RefusalKind::FailedPrecondition, Decision::FailedPrecondition),
];

/// The result of [`AdminChange::begin`].
pub type BeginResult<C> = Result<(ChangeEffect, <C as AdminChange>::Memo), PlacementRefusal>;
/// The result of [`AdminChange::complete`].
pub type ChangeResult<C> = Result<RequestStep<<C as AdminChange>::Response>, PlacementRefusal>;

/// A request that changes the cluster. [`Once`] executes it.
pub trait AdminChange {
    /// The response type.
    type Response;
    /// What `begin` passes to `complete`. It is stored in the receipt, so its type must not change.
    type Memo: Message + Default;
    /// Whether `complete` acts on the cluster, so that its success must be recorded too.
    const RECORDS_COMPLETION: bool = false;

    /// Validates the change and returns its effect.
    ///
    /// # Errors
    /// If the change is refused. Nothing may have changed in that case.
    fn begin(&mut self, ctx: &mut LeaderContext<'_>) -> BeginResult<Self>;

    /// Continues the change once its effect is replicated. It runs in every attempt, possibly on
    /// another leader than `begin` did, and must not return [`RequestStep::Propose`].
    ///
    /// # Errors
    /// If the change fails or times out.
    fn complete(&mut self, memo: Self::Memo, ctx: &mut LeaderContext<'_>) -> ChangeResult<Self>;

    /// Responds, without acting, to a retry of a change whose completion is recorded.
    ///
    /// # Errors
    /// As [`Self::complete`].
    fn replay(&mut self, memo: Self::Memo, ctx: &mut LeaderContext<'_>) -> ChangeResult<Self> {
        self.complete(memo, ctx)
    }

    /// As [`LeaderRequest::on_not_leader`].
    ///
    /// # Errors
    /// By default, the context's error.
    fn on_deposed(&mut self, ctx: NotLeaderContext<'_>) -> ChangeResult<Self> {
        Err(ctx.refusal)
    }
}

/// What must be replicated with the receipt of an accepted change.
#[derive(Debug)]
pub enum ChangeEffect {
    /// This command.
    Command(Box<Command>),
    /// The operator and the member records of this Raft group, which `begin` has changed.
    Scheduled(RegionId),
    /// Nothing else.
    None,
}

impl From<Command> for ChangeEffect {
    fn from(command: Command) -> Self {
        Self::Command(Box::new(command))
    }
}

/// One attempt at an administrative change.
#[derive(Debug)]
pub struct Once<C> {
    change: C,
    id: Option<ChangeId>,
    /// Whether this attempt has proposed a command. If Raft refuses it, the call ends.
    has_proposed: bool,
    local: Option<LocalReceipt>,
}

/// The receipt of a change without an id.
#[derive(Debug)]
struct LocalReceipt {
    receipt: ChangeReceipt,
    /// The group whose scheduling state must be replicated, and the term in which it was changed.
    unreplicated: Option<(RegionId, Term)>,
}

impl<C: AdminChange> From<C> for Once<C> {
    fn from(change: C) -> Self {
        Self::new(None, change)
    }
}

impl<C: AdminChange> Once<C> {
    /// Creates an attempt at the change with this id.
    pub fn new(id: Option<ChangeId>, change: C) -> Self {
        Self { change, id, has_proposed: false, local: None }
    }

    fn with_id(&mut self, id: ChangeId, ctx: &mut LeaderContext<'_>) -> ChangeResult<C> {
        let receipts = ctx.state.receipts();
        if let Some(receipt) = receipts.get(id.nonce) {
            return self.respond(receipt, ctx);
        }
        if !receipts.covers(id) {
            let message = "placement no longer knows whether this change was applied";
            return Err(PlacementRefusal::new(RefusalKind::DeadlineExceeded, message));
        }
        let queued = ctx.leader.queued_receipts();
        if queued.len() >= MAX_QUEUED_RECEIPTS || queued.iter().any(|it| it.nonce == id.nonce) {
            return await_replication(ctx);
        }
        let mut receipt = ChangeReceipt { nonce: id.nonce, ..ChangeReceipt::default() };
        match self.change.begin(ctx) {
            Ok((effect, memo)) => {
                receipt.memo = memo.encode_to_vec().into();
                match effect {
                    ChangeEffect::Command(command) => {
                        return Ok(self.propose(Command::ApplyOnce(receipt, Some(command))));
                    }
                    ChangeEffect::None => {
                        return Ok(self.propose(Command::ApplyOnce(receipt, None)));
                    }
                    ChangeEffect::Scheduled(_) => *ctx.side_effect_id = Some(0),
                }
            }
            Err(refusal) => {
                let Some((_, decision)) = REFUSALS.iter().find(|it| it.0 == refusal.kind) else {
                    return Err(refusal);
                };
                receipt.set_decision(*decision);
                receipt.reason = refusal.message.chars().take(MAX_REASON_CHARS).collect();
            }
        }
        ctx.leader.queue_receipt(receipt);
        await_replication(ctx)
    }

    fn without_id(&mut self, ctx: &mut LeaderContext<'_>) -> ChangeResult<C> {
        let Some(LocalReceipt { receipt, unreplicated }) = &self.local else {
            let (effect, memo) = self.change.begin(ctx)?;
            let receipt = ChangeReceipt { memo: memo.encode_to_vec().into(), ..Default::default() };
            let local = self.local.insert(LocalReceipt { receipt, unreplicated: None });
            match effect {
                ChangeEffect::Command(command) => return Ok(self.propose(*command)),
                ChangeEffect::Scheduled(group) => {
                    local.unreplicated = Some((group, ctx.leader.term()));
                    *ctx.side_effect_id = Some(0);
                }
                ChangeEffect::None => {}
            }
            return self.without_id(ctx);
        };
        let receipt = receipt.clone();
        match *unreplicated {
            Some((_, term)) if term != ctx.leader.term() => Err(not_replicated()),
            Some((group, _)) if !ctx.leader.is_replicated(group, ctx.state) => {
                await_replication(ctx)
            }
            Some(_) | None => self.respond(&receipt, ctx),
        }
    }

    fn propose(&mut self, command: Command) -> RequestStep<C::Response> {
        self.has_proposed = true;
        RequestStep::Propose(command)
    }

    fn respond(&mut self, receipt: &ChangeReceipt, ctx: &mut LeaderContext<'_>) -> ChangeResult<C> {
        if let Some(refusal) = recorded_refusal(receipt) {
            return Err(refusal);
        }
        let memo = C::Memo::decode(receipt.memo.clone()).map_err(|_| {
            PlacementRefusal::new(RefusalKind::InvalidArgument, "the id belongs to another change")
        })?;
        *ctx.side_effect_id = Some(0);
        // If the change has affected settings, a change log needs its time.
        let now_ms = ctx.clock_ms();
        ctx.leader.date_settings(ctx.state, now_ms);
        if receipt.decision() == Decision::Finished {
            return self.change.replay(memo, ctx);
        }
        Ok(match self.change.complete(memo, ctx)? {
            RequestStep::Response(response) if C::RECORDS_COMPLETION && self.id.is_some() => {
                let decision = Decision::Finished.into();
                let finished = ChangeReceipt { decision, number: 0, ..receipt.clone() };
                RequestStep::ProposeThenRespond(Command::ApplyOnce(finished, None), response)
            }
            step => step,
        })
    }
}

impl<C: AdminChange> LeaderRequest for Once<C> {
    type Response = C::Response;

    fn evaluate(&mut self, ctx: &mut LeaderContext<'_>) -> RequestResult<Self> {
        match self.id {
            Some(id) => self.with_id(id, ctx),
            None => self.without_id(ctx),
        }
    }

    fn on_not_leader(&mut self, mut ctx: NotLeaderContext<'_>) -> RequestResult<Self> {
        if self.has_proposed {
            ctx.refusal.kind = RefusalKind::Undetermined;
        }
        self.change.on_deposed(ctx)
    }
}

impl LeaderRequest for BeginChangeRequest {
    type Response = BeginChangeResponse;

    fn evaluate(&mut self, ctx: &mut LeaderContext<'_>) -> RequestResult<Self> {
        let last_receipt = Some(ctx.state.receipts().last_number());
        Ok(RequestStep::Response(BeginChangeResponse { last_receipt }))
    }
}

/// Returns the refusal that a receipt records, if any.
pub fn recorded_refusal(receipt: &ChangeReceipt) -> Option<PlacementRefusal> {
    let (kind, _) = REFUSALS.iter().find(|(_, decision)| *decision == receipt.decision())?;
    let reason = match receipt.reason.as_str() {
        "" => "the change conflicts with another one that was applied just before it",
        reason => reason,
    };
    Some(PlacementRefusal::new(*kind, reason))
}

fn await_replication<A>(ctx: &LeaderContext<'_>) -> Result<RequestStep<A>, PlacementRefusal> {
    match ctx.waited < REPLICATION_TIMEOUT {
        true => Ok(RequestStep::Wait(REPLICATION_POLL)),
        false => Err(not_replicated()),
    }
}

fn not_replicated() -> PlacementRefusal {
    let message = "outcome unknown: placement could not confirm that the change is replicated";
    PlacementRefusal::new(RefusalKind::Undetermined, message)
}
