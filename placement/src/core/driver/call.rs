//! The state machine of one request to the leader, from its arrival to its response.
//!
//! A response requires proof of leadership: a lease that is valid before and after the request is
//! evaluated, or a ReadIndex. A request may first need a command replicated, or may wait for a
//! change. [`LeaderCall::step`] returns what is needed next; the caller does that and reports the
//! result to [`LeaderCall::raft_result`].

use std::time::Duration;

use bytes::Bytes;
use quorate_consensus::api;
use quorate_consensus::time::Instant;
use quorate_consensus::view::Lease;

use super::refusal::{PlacementRefusal, RefusalKind, refusal_of};
use super::{LeaderContext, PlacementDriver};
use crate::core::leader::ids::IdRange;
use crate::core::leader::oracle::ClockReading;
use crate::core::replicated::command::{Command, CommandOutcome};
use crate::core::replicated::state::ClusterState;

/// How long a request waits for a newly elected leader to become ready.
const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(3);
/// The polling interval while a request waits for a new leader to become ready.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A request to the placement leader. A new kind of request only needs to implement this trait.
pub trait LeaderRequest {
    /// The response type.
    type Response;

    /// Evaluates the request: returns its response, or what must happen first. It is called again
    /// afterwards, and whenever leadership must be proven again, so it must be idempotent.
    ///
    /// # Errors
    /// If the request is refused.
    fn evaluate(
        &mut self,
        ctx: &mut LeaderContext<'_>,
    ) -> Result<RequestStep<Self::Response>, PlacementRefusal>;

    /// Continues the request after the command that it proposed was applied successfully.
    ///
    /// # Errors
    /// As [`LeaderRequest::evaluate`].
    fn on_applied(
        &mut self,
        _outcome: &CommandOutcome,
        ctx: &mut LeaderContext<'_>,
    ) -> Result<RequestStep<Self::Response>, PlacementRefusal> {
        self.evaluate(ctx)
    }

    /// Handles the request on a member that is not, or is no longer, the leader.
    ///
    /// # Errors
    /// By default, the not-leader error.
    fn on_not_leader(
        &mut self,
        ctx: NotLeaderContext<'_>,
    ) -> Result<RequestStep<Self::Response>, PlacementRefusal> {
        Err(ctx.refusal)
    }

    /// Returns whether the request needs proof of leadership.
    fn needs_leader_check(&self) -> bool {
        true
    }
}

/// The context of a request on a member that is not the leader.
#[derive(Debug)]
pub struct NotLeaderContext<'a> {
    /// This member.
    pub driver: &'a mut PlacementDriver,
    /// The current time.
    pub now: Instant,
    /// This member's applied state.
    pub state: &'a ClusterState,
    /// How long the request has waited.
    pub waited: Duration,
    /// The error to return by default.
    pub refusal: PlacementRefusal,
}

/// The result of evaluating a request.
#[derive(Debug)]
pub enum RequestStep<A> {
    /// Respond with this value.
    Response(A),
    /// Replicate this command, then continue the request.
    Propose(Command),
    /// Replicate this command, then respond with this value.
    ProposeThenRespond(Command, A),
    /// Evaluate again after this time, or at the next [`super::DriverEffect::WakeCalls`].
    Wait(Duration),
}

impl<A> RequestStep<A> {
    /// Maps the response.
    pub fn map<B>(self, into: impl FnOnce(A) -> B) -> RequestStep<B> {
        match self {
            RequestStep::Response(response) => RequestStep::Response(into(response)),
            RequestStep::Propose(command) => RequestStep::Propose(command),
            RequestStep::ProposeThenRespond(command, response) => {
                RequestStep::ProposeThenRespond(command, into(response))
            }
            RequestStep::Wait(pause) => RequestStep::Wait(pause),
        }
    }
}

/// The result of a proposal or a ReadIndex request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RaftOutcome {
    /// The command was applied.
    Applied(CommandOutcome),
    /// The ReadIndex succeeded: a read may be served from the current state.
    ReadAt,
    /// The request failed, or its outcome is unknown.
    Refused(api::RaftRefusal),
}

impl From<api::Reply> for RaftOutcome {
    fn from(reply: api::Reply) -> Self {
        match reply {
            api::Reply::ReadAt(_) => Self::ReadAt,
            api::Reply::Refused(refusal) => Self::Refused(refusal),
        }
    }
}

/// What the caller of [`LeaderCall::step`] must do next.
#[derive(Debug)]
pub enum CallStep<A> {
    /// Read the clock and step again.
    Again,
    /// Request a ReadIndex and pass the result to [`LeaderCall::raft_result`].
    ReadIndex,
    /// Propose this command and pass the result to [`LeaderCall::raft_result`].
    Propose(Bytes),
    /// Wait for this long or until the next state change, then step again.
    Wait(Duration),
    /// The call has finished with this result.
    Done(Result<A, PlacementRefusal>),
}

impl<A> CallStep<A> {
    /// Maps the response.
    pub fn map<B>(self, into: impl FnOnce(A) -> B) -> CallStep<B> {
        match self {
            CallStep::Again => CallStep::Again,
            CallStep::ReadIndex => CallStep::ReadIndex,
            CallStep::Propose(command) => CallStep::Propose(command),
            CallStep::Wait(pause) => CallStep::Wait(pause),
            CallStep::Done(result) => CallStep::Done(result.map(into)),
        }
    }
}

/// A request in progress on the leader.
#[derive(Debug)]
pub struct LeaderCall<R: LeaderRequest> {
    request: R,
    started: Instant,
    /// Set once the request has had a side effect, so that it is not repeated. Holds the id of the
    /// resulting operator or event, if any.
    side_effect_id: Option<u64>,
    phase: CallPhase<R::Response>,
}

#[derive(Debug)]
enum CallPhase<A> {
    /// Leadership must be proven: by a valid lease if `by_lease` is set, otherwise by a ReadIndex.
    Unconfirmed { by_lease: bool },
    /// Leadership is proven. If a lease is the proof, it must still be valid when responding.
    Confirmed(Option<Lease>),
    /// A Raft request is in flight. Holds the response to return once the command is applied.
    AwaitingRaft(Option<A>),
    /// The Raft request has completed.
    RaftCompleted(RaftOutcome, Option<A>),
    /// The response is ready, and is returned if the lease is still valid.
    ResponseReady(Result<A, PlacementRefusal>, Lease),
}

impl<R: LeaderRequest> LeaderCall<R> {
    /// Creates the call for a request that arrives at `now`.
    pub fn new(request: R, now: Instant) -> Self {
        let phase = CallPhase::Unconfirmed { by_lease: true };
        Self { request, started: now, side_effect_id: None, phase }
    }

    /// Delivers the result of the call's proposal or ReadIndex request.
    pub fn raft_result(&mut self, raft_result: RaftOutcome) {
        let CallPhase::AwaitingRaft(response_on_success) = &mut self.phase else {
            panic!("Raft result for a call with no Raft request in flight");
        };
        self.phase = CallPhase::RaftCompleted(raft_result, response_on_success.take());
    }

    /// Advances the call by one step.
    pub fn step(
        &mut self,
        driver: &mut PlacementDriver,
        state: &ClusterState,
        at: ClockReading,
    ) -> CallStep<R::Response> {
        let mut step = self.advance(driver, state, at);
        // These errors would tell the caller that the request had no effect.
        if let CallStep::Done(Err(refusal)) = &mut step
            && self.side_effect_id.is_some()
            && matches!(refusal.kind, RefusalKind::Unavailable | RefusalKind::ResourceExhausted)
        {
            refusal.kind = RefusalKind::Undetermined;
        }
        step
    }

    fn advance(
        &mut self,
        driver: &mut PlacementDriver,
        state: &ClusterState,
        at: ClockReading,
    ) -> CallStep<R::Response> {
        match std::mem::replace(&mut self.phase, CallPhase::Unconfirmed { by_lease: true }) {
            CallPhase::Unconfirmed { by_lease } => {
                self.confirm_leadership(by_lease, driver, state, at)
            }
            CallPhase::Confirmed(lease) => {
                let waited = at.now.since(self.started);
                match driver.leader_context(state, at, waited, &mut self.side_effect_id) {
                    Some(mut ctx) => {
                        let next = self.request.evaluate(&mut ctx);
                        self.proceed(next, lease)
                    }
                    None => self.on_not_leader(driver, state, at.now),
                }
            }
            CallPhase::RaftCompleted(RaftOutcome::ReadAt, _) => {
                self.phase = CallPhase::Confirmed(None);
                CallStep::Again
            }
            CallPhase::RaftCompleted(RaftOutcome::Refused(refusal), _) => {
                CallStep::Done(Err(driver.refusal(refusal, state)))
            }
            CallPhase::RaftCompleted(RaftOutcome::Applied(outcome), response_on_success) => {
                self.on_applied(&outcome, response_on_success, driver, state, at)
            }
            CallPhase::ResponseReady(response, lease)
                if driver.view().still_holds(lease, at.now) =>
            {
                CallStep::Done(response)
            }
            CallPhase::ResponseReady(..) => {
                self.phase = CallPhase::Unconfirmed { by_lease: false };
                CallStep::Again
            }
            CallPhase::AwaitingRaft(_) => {
                panic!("call stepped while its Raft request is in flight")
            }
        }
    }

    fn confirm_leadership(
        &mut self,
        by_lease: bool,
        driver: &mut PlacementDriver,
        state: &ClusterState,
        at: ClockReading,
    ) -> CallStep<R::Response> {
        if !driver.is_leader() {
            if !driver.is_raft_leader() {
                return self.on_not_leader(driver, state, at.now);
            }
            if at.now.since(self.started) < TAKEOVER_TIMEOUT {
                return CallStep::Wait(POLL_INTERVAL);
            }
            let message = "the new placement leader is not ready yet; try again";
            return CallStep::Done(Err(PlacementRefusal::new(RefusalKind::Unavailable, message)));
        }
        if !self.request.needs_leader_check() {
            self.phase = CallPhase::Confirmed(None);
            return CallStep::Again;
        }
        match driver.lease(at.now).filter(|_| by_lease) {
            Some(lease) => {
                self.phase = CallPhase::Confirmed(Some(lease));
                CallStep::Again
            }
            None => {
                self.phase = CallPhase::AwaitingRaft(None);
                CallStep::ReadIndex
            }
        }
    }

    fn on_applied(
        &mut self,
        outcome: &CommandOutcome,
        response_on_success: Option<R::Response>,
        driver: &mut PlacementDriver,
        state: &ClusterState,
        at: ClockReading,
    ) -> CallStep<R::Response> {
        // The command may have begun an era, whose tag all timestamps after the response must have.
        driver.publish_to_issuer(state, at.now);
        if let Some(refusal) = refusal_of(outcome) {
            return CallStep::Done(Err(refusal));
        }
        if let Some(response_on_success) = response_on_success {
            return CallStep::Done(Ok(response_on_success));
        }
        let waited = at.now.since(self.started);
        let Some(mut ctx) = driver.leader_context(state, at, waited, &mut self.side_effect_id)
        else {
            return self.on_not_leader(driver, state, at.now);
        };
        if let CommandOutcome::Ids { first, count } = outcome {
            ctx.ids.refill(IdRange::new(*first, *count));
        }
        // The commit of the proposal proves that this member was leader after the request arrived.
        let next = self.request.on_applied(outcome, &mut ctx);
        self.proceed(next, None)
    }

    fn proceed(
        &mut self,
        next: Result<RequestStep<R::Response>, PlacementRefusal>,
        lease: Option<Lease>,
    ) -> CallStep<R::Response> {
        let response = match next {
            Ok(RequestStep::Propose(command)) => {
                self.phase = CallPhase::AwaitingRaft(None);
                return CallStep::Propose(command.encode());
            }
            Ok(RequestStep::ProposeThenRespond(command, response)) => {
                self.phase = CallPhase::AwaitingRaft(Some(response));
                return CallStep::Propose(command.encode());
            }
            Ok(RequestStep::Wait(pause)) => return CallStep::Wait(pause),
            Ok(RequestStep::Response(response)) => Ok(response),
            Err(refusal) => Err(refusal),
        };
        match lease {
            Some(lease) => {
                self.phase = CallPhase::ResponseReady(response, lease);
                CallStep::Again
            }
            None => CallStep::Done(response),
        }
    }

    fn on_not_leader(
        &mut self,
        member: &mut PlacementDriver,
        state: &ClusterState,
        now: Instant,
    ) -> CallStep<R::Response> {
        let refusal = match self.side_effect_id {
            Some(_) => member.refusal(api::RaftRefusal::Undetermined, state),
            None => member.not_leader(state),
        };
        let waited = now.since(self.started);
        let next = self.request.on_not_leader(NotLeaderContext {
            driver: member,
            now,
            state,
            waited,
            refusal,
        });
        self.proceed(next, None)
    }
}
