//! The state machine of one request to the leader, from its arrival to its response.
//!
//! A response requires proof of leadership: a lease that is valid before and after the request is
//! evaluated, or a ReadIndex. A request may first need a command replicated, or may wait for a
//! change. [`LeaderCall::step`] returns what is needed next; the caller does that and reports the
//! result to [`LeaderCall::ended`].

use std::time::Duration;

use bytes::Bytes;
use quorate_consensus::multi_raft;
use quorate_consensus::time::Instant;
use quorate_consensus::view::Lease;

use super::refusal::{PlacementRefusal, RefusalKind, refused_by};
use super::{Leading, Moment, PlacementDriver};
use crate::core::command::{Command, CommandOutcome};
use crate::core::ids::IdRange;
use crate::core::state::ClusterState;

/// How long a request waits for a newly elected leader to become ready.
const TAKE_OVER_PATIENCE: Duration = Duration::from_secs(3);
/// The polling interval during that wait.
const GLANCE: Duration = Duration::from_millis(100);

/// A request to the placement leader. A new kind of request only needs to implement this trait.
pub trait LeaderRequest {
    /// The response type.
    type Answer;

    /// Evaluates the request: returns its response, or what must happen first. It is called again
    /// afterwards, and whenever leadership must be proven again, so it must be idempotent.
    ///
    /// # Errors
    /// If the request is refused.
    fn answer(
        &mut self,
        led: &mut Leading<'_>,
    ) -> Result<Evaluation<Self::Answer>, PlacementRefusal>;

    /// Continues the request after the command that it proposed was applied successfully.
    ///
    /// # Errors
    /// As [`LeaderRequest::answer`].
    fn applied(
        &mut self,
        _answer: &CommandOutcome,
        led: &mut Leading<'_>,
    ) -> Result<Evaluation<Self::Answer>, PlacementRefusal> {
        self.answer(led)
    }

    /// Handles the request on a member that is not, or is no longer, the leader.
    ///
    /// # Errors
    /// By default, the not-leader error.
    fn not_led(
        &mut self,
        not_led: NotLed<'_>,
    ) -> Result<Evaluation<Self::Answer>, PlacementRefusal> {
        Err(not_led.refusal)
    }

    /// Returns whether the request needs proof of leadership.
    fn needs_proof(&self) -> bool {
        true
    }
}

/// The context of a request on a member that is not the leader.
#[derive(Debug)]
pub struct NotLed<'a> {
    /// This member.
    pub member: &'a PlacementDriver,
    /// Its applied state.
    pub state: &'a ClusterState,
    /// How long the request has waited.
    pub waited: Duration,
    /// The error to return by default.
    pub refusal: PlacementRefusal,
}

/// The result of evaluating a request.
#[derive(Debug)]
pub enum Evaluation<A> {
    /// Respond with this value.
    Answer(A),
    /// Replicate this command, then continue the request.
    Propose(Command),
    /// Replicate this command, then respond with this value.
    Then(Command, A),
    /// Evaluate again after this time, or at the next [`super::DriverEffect::News`].
    Wait(Duration),
}

impl<A> Evaluation<A> {
    /// Maps the response.
    pub fn map<B>(self, into: impl FnOnce(A) -> B) -> Evaluation<B> {
        match self {
            Evaluation::Answer(answer) => Evaluation::Answer(into(answer)),
            Evaluation::Propose(command) => Evaluation::Propose(command),
            Evaluation::Then(command, answer) => Evaluation::Then(command, into(answer)),
            Evaluation::Wait(pause) => Evaluation::Wait(pause),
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
    Refused(multi_raft::RaftRefusal),
}

impl From<multi_raft::Reply> for RaftOutcome {
    fn from(reply: multi_raft::Reply) -> Self {
        match reply {
            multi_raft::Reply::ReadAt(_) => Self::ReadAt,
            multi_raft::Reply::Refused(refusal) => Self::Refused(refusal),
        }
    }
}

/// What the caller of [`LeaderCall::step`] must do next.
#[derive(Debug)]
pub enum CallStep<A> {
    /// Read the clock and step again.
    Again,
    /// Request a ReadIndex and pass the result to [`LeaderCall::ended`].
    ReadIndex,
    /// Propose this command and pass the result to [`LeaderCall::ended`].
    Propose(Bytes),
    /// Wait for this long or until the next state change, then step again.
    Wait(Duration),
    /// The call has finished with this result.
    End(Result<A, PlacementRefusal>),
}

impl<A> CallStep<A> {
    /// Maps the response.
    pub fn map<B>(self, into: impl FnOnce(A) -> B) -> CallStep<B> {
        match self {
            CallStep::Again => CallStep::Again,
            CallStep::ReadIndex => CallStep::ReadIndex,
            CallStep::Propose(command) => CallStep::Propose(command),
            CallStep::Wait(pause) => CallStep::Wait(pause),
            CallStep::End(result) => CallStep::End(result.map(into)),
        }
    }
}

/// A request in progress on the leader.
#[derive(Debug)]
pub struct LeaderCall<R: LeaderRequest> {
    request: R,
    began: Instant,
    /// The id of the operator or event that the request started, so that it is not started twice.
    begun: Option<u64>,
    phase: CallPhase<R::Answer>,
}

#[derive(Debug)]
enum CallPhase<A> {
    /// Leadership must be proven: by the lease if `by_lease` allows, else by a ReadIndex.
    Unproven { by_lease: bool },
    /// Leadership is proven; if by a lease, only for as long as that is valid.
    Proven(Option<Lease>),
    /// A Raft request is in flight. Holds the response to return once the command is applied.
    Asked(Option<A>),
    /// The Raft request has completed.
    Ended(RaftOutcome, Option<A>),
    /// The response is ready, and is returned if the lease is still valid.
    Answered(Result<A, PlacementRefusal>, Lease),
}

impl<R: LeaderRequest> LeaderCall<R> {
    /// Creates the call for a request that arrives at `now`.
    pub fn new(request: R, now: Instant) -> Self {
        let phase = CallPhase::Unproven { by_lease: true };
        Self { request, began: now, begun: None, phase }
    }

    /// Delivers the result of the call's proposal or ReadIndex request.
    pub fn ended(&mut self, ended: RaftOutcome) {
        let CallPhase::Asked(then) = &mut self.phase else {
            panic!("Raft result for a call with no Raft request in flight");
        };
        self.phase = CallPhase::Ended(ended, then.take());
    }

    /// Advances the call by one step.
    pub fn step(
        &mut self,
        driver: &mut PlacementDriver,
        state: &ClusterState,
        at: Moment,
    ) -> CallStep<R::Answer> {
        match std::mem::replace(&mut self.phase, CallPhase::Unproven { by_lease: true }) {
            CallPhase::Unproven { by_lease } => self.prove(by_lease, driver, state, at),
            CallPhase::Proven(lease) => {
                let waited = at.now.since(self.began);
                match driver.leading(state, at, waited, &mut self.begun) {
                    Some(mut led) => {
                        let next = self.request.answer(&mut led);
                        self.go_on(next, lease)
                    }
                    None => self.not_led(driver, state, at.now),
                }
            }
            CallPhase::Ended(RaftOutcome::ReadAt, _) => {
                self.phase = CallPhase::Proven(None);
                CallStep::Again
            }
            CallPhase::Ended(RaftOutcome::Refused(refusal), _) => {
                CallStep::End(Err(driver.refusal(refusal, state)))
            }
            CallPhase::Ended(RaftOutcome::Applied(answer), then) => {
                self.applied(&answer, then, driver, state, at)
            }
            CallPhase::Answered(answer, lease) if driver.view().still_holds(lease, at.now) => {
                CallStep::End(answer)
            }
            CallPhase::Answered(..) => {
                self.phase = CallPhase::Unproven { by_lease: false };
                CallStep::Again
            }
            CallPhase::Asked(_) => panic!("call stepped while its Raft request is in flight"),
        }
    }

    fn prove(
        &mut self,
        by_lease: bool,
        driver: &mut PlacementDriver,
        state: &ClusterState,
        at: Moment,
    ) -> CallStep<R::Answer> {
        if !driver.leads() {
            if !driver.takes_over() {
                return self.not_led(driver, state, at.now);
            }
            if at.now.since(self.began) < TAKE_OVER_PATIENCE {
                return CallStep::Wait(GLANCE);
            }
            let words = "the placement leader is still taking over; try again";
            return CallStep::End(Err(PlacementRefusal::new(RefusalKind::Unavailable, words)));
        }
        if !self.request.needs_proof() {
            self.phase = CallPhase::Proven(None);
            return CallStep::Again;
        }
        match driver.lease(at.now).filter(|_| by_lease) {
            Some(lease) => {
                self.phase = CallPhase::Proven(Some(lease));
                CallStep::Again
            }
            None => {
                self.phase = CallPhase::Asked(None);
                CallStep::ReadIndex
            }
        }
    }

    fn applied(
        &mut self,
        answer: &CommandOutcome,
        then: Option<R::Answer>,
        driver: &mut PlacementDriver,
        state: &ClusterState,
        at: Moment,
    ) -> CallStep<R::Answer> {
        if let Some(refusal) = refused_by(answer) {
            return CallStep::End(Err(refusal));
        }
        if let Some(then) = then {
            return CallStep::End(Ok(then));
        }
        let waited = at.now.since(self.began);
        let Some(mut led) = driver.leading(state, at, waited, &mut self.begun) else {
            return self.not_led(driver, state, at.now);
        };
        if let CommandOutcome::Ids { first, count } = answer {
            led.ids.refill(IdRange::new(*first, *count));
        }
        // Committing its own proposal proves that this member led after the request arrived.
        let next = self.request.applied(answer, &mut led);
        self.go_on(next, None)
    }

    fn go_on(
        &mut self,
        next: Result<Evaluation<R::Answer>, PlacementRefusal>,
        lease: Option<Lease>,
    ) -> CallStep<R::Answer> {
        let answer = match next {
            Ok(Evaluation::Propose(command)) => {
                self.phase = CallPhase::Asked(None);
                return CallStep::Propose(command.encode());
            }
            Ok(Evaluation::Then(command, answer)) => {
                self.phase = CallPhase::Asked(Some(answer));
                return CallStep::Propose(command.encode());
            }
            Ok(Evaluation::Wait(pause)) => return CallStep::Wait(pause),
            Ok(Evaluation::Answer(answer)) => Ok(answer),
            Err(refusal) => Err(refusal),
        };
        match lease {
            Some(lease) => {
                self.phase = CallPhase::Answered(answer, lease);
                CallStep::Again
            }
            None => CallStep::End(answer),
        }
    }

    fn not_led(
        &mut self,
        member: &PlacementDriver,
        state: &ClusterState,
        now: Instant,
    ) -> CallStep<R::Answer> {
        let refusal = match self.begun {
            Some(_) => member.refusal(multi_raft::RaftRefusal::Undetermined, state),
            None => member.not_leader(state),
        };
        let waited = now.since(self.began);
        let next = self.request.not_led(NotLed { member, state, waited, refusal });
        self.go_on(next, None)
    }
}
