//! The event that reports a promotion of learners to voters.
//!
//! Events are replicated and stored with their details only as text, so this module converts
//! between the text and its fields in both directions.

use quorate_proto::{NodeId, RegionId};
use quorate_wire::placement::Event;

use super::group::{name, qualified_names};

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
    /// The kind of the event.
    pub(super) const KIND: &str = "member-promoted";

    /// Returns the text of the event, such as `r7 s4+s5 promoted, voters 5`.
    pub(super) fn text(&self) -> String {
        let names = qualified_names(self.region, self.learners.iter().copied());
        let suffix = self.replaced.map(|old| format!(" in place of {}", name(self.region, old)));
        format!("{names} promoted{}, voters {}", suffix.unwrap_or_default(), self.voters)
    }

    /// Returns the promotion that an event reports, or `None` for any other event.
    pub fn from_event(event: &Event) -> Option<Self> {
        if event.kind != Self::KIND {
            return None;
        }
        // A name ends with the node's id.
        let node = |name: &str| name.rsplit(['s', '-']).next()?.parse().ok().map(NodeId);
        let (names, rest) = event.text.split_once(" promoted")?;
        let (suffix, voters) = rest.rsplit_once(", voters ")?;
        Some(Self {
            region: RegionId(event.region_id),
            learners: names.split('+').map(node).collect::<Option<_>>()?,
            replaced: node(suffix),
            voters: voters.parse().ok()?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_promotion_is_parsed_from_its_event() {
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
            assert_eq!(promotion.text(), text);
            let parse = |kind: &str| {
                let (kind, text) = (kind.to_owned(), text.to_owned());
                Promotion::from_event(&Event { kind, text, region_id, ..Event::default() })
            };
            assert_eq!(parse(Promotion::KIND), Some(promotion));
            assert_eq!(parse("member-ready"), None);
        }
    }
}
