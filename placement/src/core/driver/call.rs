//! One request to the leader, from its arrival to its answer.
//!
//! An answer is given only under proof that this member leads: a lease that holds before and after,
//! or a read index. A request may want something replicated first, or wait for something to happen.
//! [`LeaderCall::step`] says what is needed next; whoever runs it does that, and tells
//! [`LeaderCall::ended`].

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

/// How long a request waits for a leader that is just taking over.
const TAKE_OVER_PATIENCE: Duration = Duration::from_secs(3);
/// Between two looks whether it has.
const GLANCE: Duration = Duration::from_millis(100);

/// Something that is asked of the leader. A new one needs no more than this.
pub trait LeaderRequest {
    /// What it is answered with.
    type Answer;

    /// Answers, or says what has to come first. Called again after that, and where leadership has to
    /// be proven anew: it bears that.
    ///
    /// # Errors
    /// The rule that stands in the way.
    fn answer(
        &mut self,
        led: &mut Leading<'_>,
    ) -> Result<Evaluation<Self::Answer>, PlacementRefusal>;

    /// The command that it wanted replicated was applied, and refused nothing.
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

    /// This member does not lead, or no more.
    ///
    /// # Errors
    /// The refusal of those who need the leader.
    fn not_led(
        &mut self,
        not_led: NotLed<'_>,
    ) -> Result<Evaluation<Self::Answer>, PlacementRefusal> {
        Err(not_led.refusal)
    }

    /// Whether leadership has to be proven for it.
    fn needs_proof(&self) -> bool {
        true
    }
}

/// What a member knows that does not lead.
#[derive(Debug)]
pub struct NotLed<'a> {
    /// The member.
    pub member: &'a PlacementDriver,
    /// What it has applied.
    pub state: &'a ClusterState,
    /// For how long the request has waited.
    pub waited: Duration,
    /// What it would say.
    pub refusal: PlacementRefusal,
}

/// What comes next for a request.
#[derive(Debug)]
pub enum Evaluation<A> {
    /// Its answer.
    Answer(A),
    /// That has to be replicated; then it is asked again.
    Propose(Command),
    /// That has to be replicated; then this is the answer.
    Then(Command, A),
    /// It is asked again after that time, or with the next news ([`super::DriverEffect::News`]).
    Wait(Duration),
}

impl<A> Evaluation<A> {
    /// With another answer.
    pub fn map<B>(self, into: impl FnOnce(A) -> B) -> Evaluation<B> {
        match self {
            Evaluation::Answer(answer) => Evaluation::Answer(into(answer)),
            Evaluation::Propose(command) => Evaluation::Propose(command),
            Evaluation::Then(command, answer) => Evaluation::Then(command, into(answer)),
            Evaluation::Wait(pause) => Evaluation::Wait(pause),
        }
    }
}

/// How something that was asked of the Raft group ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RaftOutcome {
    /// The command was applied.
    Applied(CommandOutcome),
    /// A read may be served from the state as it is now.
    ReadAt,
    /// It was not done, or nobody can say.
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

/// What a call needs to go on.
#[derive(Debug)]
pub enum CallStep<A> {
    /// Nothing but a fresh look at the clock.
    Again,
    /// A read index: [`LeaderCall::ended`].
    ReadIndex,
    /// That command replicated: [`LeaderCall::ended`].
    Propose(Bytes),
    /// That time, or the next news.
    Wait(Duration),
    /// Nothing: it is over.
    End(Result<A, PlacementRefusal>),
}

impl<A> CallStep<A> {
    /// With another answer.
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

/// See the module.
#[derive(Debug)]
pub struct LeaderCall<R: LeaderRequest> {
    request: R,
    began: Instant,
    /// What it has begun, which is not begun twice.
    begun: Option<u64>,
    phase: CallPhase<R::Answer>,
}

#[derive(Debug)]
enum CallPhase<A> {
    /// Leadership is to be proven, if not by a lease then by a read index.
    Unproven { by_lease: bool },
    /// It is proven, for as long as the lease holds.
    Proven(Option<Lease>),
    /// The group was asked; with the answer to give once a command is applied.
    Asked(Option<A>),
    /// The group has answered.
    Ended(RaftOutcome, Option<A>),
    /// The answer, if the lease still holds.
    Answered(Result<A, PlacementRefusal>, Lease),
}

impl<R: LeaderRequest> LeaderCall<R> {
    /// It arrives at `now`.
    pub fn new(request: R, now: Instant) -> Self {
        let phase = CallPhase::Unproven { by_lease: true };
        Self { request, began: now, begun: None, phase }
    }

    /// What it had asked of the group has ended.
    pub fn ended(&mut self, ended: RaftOutcome) {
        let CallPhase::Asked(then) = &mut self.phase else {
            panic!("a call that has asked for nothing is answered");
        };
        self.phase = CallPhase::Ended(ended, then.take());
    }

    /// Goes one step on.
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
            CallPhase::Asked(_) => panic!("a call goes on before the group has answered it"),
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
        // Whoever applies its own command led when it was committed, after the request came.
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
