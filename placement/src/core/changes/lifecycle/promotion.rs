//! The event that reports a promotion of learners to voters.

use quorate_proto::wire::placement::{Event, PromotedLearners};
use quorate_proto::{NodeId, RegionId, phrase};

use super::group::{qualified_names, subject};
use crate::core::cluster::events::{PendingEvent, Severity};

/// A promotion of learners to voters, as reported once the configuration is applied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Promotion {
    /// The region, or 0 for placement's own group.
    pub region: RegionId,
    /// The learners that were promoted together.
    pub learners: Vec<NodeId>,
    /// The voter that the first learner has replaced.
    pub replaced: Option<NodeId>,
    /// Number of voters afterwards.
    pub voters: usize,
}

impl Promotion {
    /// Returns the event, such as `r7 s4+s5 promoted, voters 5`.
    pub(super) fn event(&self, at_ms: u64) -> PendingEvent {
        let names = qualified_names(self.region, self.learners.iter().copied());
        let suffix = self.replaced.map(|old| phrase![" in place of ", subject(self.region, old)]);
        let voters = format!(", voters {}", self.voters);
        let text = phrase![names, " promoted", suffix.unwrap_or_default(), voters];
        let promoted = PromotedLearners {
            node_ids: self.learners.iter().map(|node| node.0).collect(),
            replaced: self.replaced.map_or(0, |node| node.0),
            voters: self.voters as u32,
        };
        let event = PendingEvent::new(Severity::Info, "member-promoted", text, at_ms);
        PendingEvent { promoted: Some(promoted), ..event.with_region(self.region) }
    }

    /// Returns the promotion that an event reports, or `None` for any other event.
    pub fn from_event(event: &Event) -> Option<Self> {
        let promoted = event.promoted.as_ref()?;
        Some(Self {
            region: RegionId(event.region_id),
            learners: promoted.node_ids.iter().copied().map(NodeId).collect(),
            replaced: (promoted.replaced != 0).then_some(NodeId(promoted.replaced)),
            voters: promoted.voters as usize,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_promotion_is_read_from_its_event() {
        for (text, region_id, learners, replaced, voters) in [
            ("r7 s4+s5 promoted, voters 5", 7, &[4, 5][..], None, 5),
            ("r7 s14 promoted in place of s2, voters 3", 7, &[14], Some(2), 3),
            ("placement-4+placement-5 promoted, voters 5", 0, &[4, 5], None, 5),
            ("placement-4 promoted in place of placement-2, voters 3", 0, &[4], Some(2), 3),
        ] {
            let promotion = Promotion {
                region: RegionId(region_id),
                learners: learners.iter().copied().map(NodeId).collect(),
                replaced: replaced.map(NodeId),
                voters,
            };
            let event = promotion.event(0);
            assert_eq!(event.text, text);
            let read = |promoted| {
                Promotion::from_event(&Event { promoted, region_id, ..Event::default() })
            };
            assert_eq!(read(event.promoted), Some(promotion));
            assert_eq!(read(None), None);
        }
    }
}
