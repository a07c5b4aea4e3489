//! Decides which nodes run a placement member, that is, have a *seat* in the placement group.
//!
//! [`SeatView::plan`] returns one decision at a time, derived from the current state alone, so a
//! new leader continues where the old one stopped. In order of priority, it:
//! 1. takes back a learner's seat, or an offer, that is of no use;
//! 2. replaces a departing voter with a learner;
//! 3. offers a missing seat to the node that failure domains separate best from the others;
//! 4. demotes two voters if a node is being removed and no other can take its seat;
//! 5. moves a seat to a better separated node, and takes back surplus seats.
//!
//! Members that are separate processes count as seats, but are removed only if they are lost, or on
//! request.
//! Promotions and all safety checks are left to the member lifecycle.

use std::cmp::Reverse;

use quorate_proto::{NodeId, StoreId};

use crate::core::cluster::labels::{Isolation, Location};
use crate::core::cluster::nodes::MIN_REDUNDANT_NODES;

/// The placement group, and the nodes that could join it.
#[derive(Clone, Debug)]
pub struct SeatView {
    /// The members, except those that are already being replaced, demoted or removed.
    pub holders: Vec<SeatHolder>,
    /// The nodes that have an offer or could get one.
    pub hosts: Vec<SeatHost>,
    /// The number of voters below which the group never shrinks.
    pub min_voters: usize,
}

/// A member of the placement group, or one that is joining.
#[derive(Clone, Debug)]
pub struct SeatHolder {
    /// The member's id.
    pub member: NodeId,
    /// Whether it belongs to a node.
    pub is_on_node: bool,
    /// Its node's location.
    pub location: Location,
    /// Its progress towards a vote.
    pub stage: SeatStage,
    /// Whether it responds to the leader.
    pub is_alive: bool,
    /// Why it must give up its seat, if it must.
    pub departure: Option<Departure>,
}

/// A member's progress towards a vote.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SeatStage {
    /// It is not in the group yet, or an administrator has paused its promotion.
    Waiting,
    /// It is a learner that makes no progress, so it does not count as a seat.
    Stalled,
    /// It is a learner that can be promoted.
    Spare,
    /// It is a learner that is replacing a voter.
    Replacing,
    /// It votes.
    Voter,
}

/// The reason why a member must give up its seat, most urgent first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Departure {
    /// Its data is gone, or it has been silent for `store.down_ms`.
    Lost,
    /// Its node is being removed, or it was asked to leave.
    Removal,
    /// It was demoted and will not be promoted again.
    Demoted,
}

impl Departure {
    const fn reason(self) -> &'static str {
        match self {
            Departure::Lost => "the member is lost",
            Departure::Removal => "it is being removed",
            Departure::Demoted => "the member was demoted",
        }
    }
}

/// A node without a usable member.
#[derive(Clone, Debug)]
pub struct SeatHost {
    /// The node's store.
    pub store: StoreId,
    /// Its location.
    pub location: Location,
    /// Whether it can start a member now.
    pub is_available: bool,
    /// Whether it has been offered a seat.
    pub is_offered: bool,
    /// How often it has failed to fill a seat in this term.
    pub failures: u32,
}

/// A change of the seats.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "each variant documents its fields")]
pub enum SeatChange {
    /// Asks a node to start a member.
    Offer(StoreId),
    /// Withdraws a node's offer.
    Withdraw(StoreId),
    /// Replaces the voter `from` with the learner `to`.
    Move { from: NodeId, to: NodeId },
    /// Removes a learner.
    Release(NodeId),
    /// Demotes two voters.
    Shrink([NodeId; 2]),
}

/// A change and its reason.
pub type SeatDecision = (SeatChange, String);

const SPREAD: &str = "that spreads placement over more failure domains";
const SURPLUS: &str = "placement has enough members";

impl SeatView {
    /// Returns the next change, if one is needed and possible.
    pub fn plan(&self) -> Option<SeatDecision> {
        let decision = self.take_back_unusable().or_else(|| self.replace_departing());
        decision.or_else(|| match self.filled().count() < self.wanted() {
            true => self.offer_missing().or_else(|| self.shrink()),
            false => self.improve(),
        })
    }

    fn at(&self, stage: SeatStage) -> impl Iterator<Item = &SeatHolder> + Clone {
        self.holders.iter().filter(move |holder| holder.stage == stage)
    }

    /// Returns the number of voters once the running replacements are complete.
    fn voters(&self) -> usize {
        self.at(SeatStage::Voter).chain(self.at(SeatStage::Replacing)).count()
    }

    fn wanted(&self) -> usize {
        self.voters().max(self.min_voters).max(MIN_REDUNDANT_NODES)
    }

    fn offered(&self) -> impl Iterator<Item = &SeatHost> {
        self.hosts.iter().filter(|host| host.is_offered)
    }

    fn candidates(&self) -> impl Iterator<Item = &SeatHost> {
        self.hosts.iter().filter(|host| host.is_available && !host.is_offered)
    }

    /// Returns the locations of the members that stay and of the open offers.
    fn filled(&self) -> impl Iterator<Item = Location> {
        let stays = |it: &&SeatHolder| it.departure.is_none() && it.stage != SeatStage::Stalled;
        let staying = self.holders.iter().filter(stays).map(|holder| holder.location);
        staying.chain(self.offered().map(|host| host.location))
    }

    /// Returns how well `location` is separated from the voters other than `without`.
    fn isolation(&self, location: &Location, without: NodeId) -> Isolation {
        Isolation::of(location, self.other_voters(without))
    }

    fn other_voters(&self, without: NodeId) -> impl Iterator<Item = Location> + Clone {
        self.at(SeatStage::Voter).filter(move |it| it.member != without).map(|it| it.location)
    }

    fn take_back_unusable(&self) -> Option<SeatDecision> {
        let stages = [SeatStage::Stalled, SeatStage::Spare, SeatStage::Replacing];
        let is_managed =
            |it: &&SeatHolder| it.is_on_node || it.departure == Some(Departure::Removal);
        for learner in
            self.holders.iter().filter(is_managed).filter(|it| stages.contains(&it.stage))
        {
            if let Some(departure) = learner.departure {
                return Some((SeatChange::Release(learner.member), departure.reason().to_owned()));
            }
        }
        self.offered().find_map(|host| {
            let why = if !host.is_available {
                "the node is unavailable"
            } else if self.candidates().any(|other| other.failures < host.failures) {
                "the node has not started its member"
            } else {
                return None;
            };
            Some((SeatChange::Withdraw(host.store), why.to_owned()))
        })
    }

    /// Returns the node that could best take the seat of a voter that is asked to leave.
    pub fn successor_of(&self, member: NodeId) -> Option<StoreId> {
        let rank = |it: &&SeatHost| (it.failures, Reverse(self.isolation(&it.location, member)));
        self.candidates().min_by_key(rank).map(|host| host.store)
    }

    /// Returns the learner that could best take the vote of `member`.
    pub fn spare_for(&self, member: NodeId) -> Option<NodeId> {
        let spares = self.at(SeatStage::Spare).filter(|spare| spare.is_alive);
        spares
            .min_by_key(|spare| Reverse(self.isolation(&spare.location, member)))
            .map(|it| it.member)
    }

    fn replace_departing(&self) -> Option<SeatDecision> {
        let departing = self.at(SeatStage::Voter).filter_map(|it| Some((it.departure?, it.member)));
        let (departure, from) = departing.min()?;
        let to = self.spare_for(from)?;
        Some((SeatChange::Move { from, to }, departure.reason().to_owned()))
    }

    fn offer_missing(&self) -> Option<SeatDecision> {
        let rank =
            |it: &&SeatHost| (it.failures, Reverse(Isolation::of(&it.location, self.filled())));
        let host = self.candidates().min_by_key(rank)?;
        let why = format!("{} of {} seats are filled", self.filled().count(), self.wanted());
        Some((SeatChange::Offer(host.store), why))
    }

    fn shrink(&self) -> Option<SeatDecision> {
        let may_be_replaced =
            !self.hosts.is_empty() || self.at(SeatStage::Waiting).next().is_some();
        if may_be_replaced || self.voters() < self.min_voters + 2 {
            return None;
        }
        let is_leaving = |voter: &&SeatHolder| voter.departure == Some(Departure::Removal);
        let leaving = self.at(SeatStage::Voter).find(is_leaving)?.member;
        let others = self.at(SeatStage::Voter).filter(|voter| voter.member != leaving);
        let partner = others.min_by_key(|it| {
            let isolation = self.isolation(&it.location, leaving);
            (it.is_alive, it.departure.is_none(), !it.is_on_node, isolation)
        })?;
        let why = "no other node can take over from a leaving one, and voters leave in pairs";
        Some((SeatChange::Shrink([leaving, partner.member]), why.to_owned()))
    }

    /// Returns a voter whose seat would be better separated from the others at `location`.
    fn improved_by(&self, location: &Location) -> Option<NodeId> {
        let current = |voter: &&SeatHolder| self.isolation(&voter.location, voter.member);
        let on_nodes = self.at(SeatStage::Voter).filter(|voter| voter.is_on_node);
        let worse = on_nodes.filter(|it| {
            self.isolation(location, it.member) > current(it)
                && it.location.cedes_majority(location, self.other_voters(it.member)).is_none()
        });
        worse.min_by_key(|it| (current(it), Reverse(it.member))).map(|voter| voter.member)
    }

    /// Spreads the seats and takes back surplus ones, once all voters are in place and healthy.
    fn improve(&self) -> Option<SeatDecision> {
        let healthy = self.at(SeatStage::Voter).filter(|it| it.is_alive && it.departure.is_none());
        if healthy.count() < self.wanted() {
            return None;
        }
        let mut learners = self.at(SeatStage::Stalled).chain(self.at(SeatStage::Spare));
        if let Some(learner) = learners.find(|learner| learner.is_on_node) {
            let to = learner.member;
            return Some(match self.improved_by(&learner.location) {
                Some(from) if learner.stage == SeatStage::Spare => {
                    (SeatChange::Move { from, to }, SPREAD.to_owned())
                }
                Some(_) | None => (SeatChange::Release(to), SURPLUS.to_owned()),
            });
        }
        let improves =
            |it: &&SeatHost| it.failures == 0 && self.improved_by(&it.location).is_some();
        if let Some(host) = self.offered().find(|host| !improves(host)) {
            return Some((SeatChange::Withdraw(host.store), SURPLUS.to_owned()));
        }
        // Two spare learners would be promoted together.
        if self.filled().count() > self.wanted() {
            return None;
        }
        let rank = |it: &&SeatHost| Reverse(Isolation::of(&it.location, self.filled()));
        let host = self.candidates().filter(improves).min_by_key(rank)?;
        Some((SeatChange::Offer(host.store), SPREAD.to_owned()))
    }
}
