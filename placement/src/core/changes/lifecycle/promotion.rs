//! The event that reports a promotion of learners to voters.
//!
//! An event carries its details only as text, so the code that writes the text and the code that
//! parses it are kept together.

use quorate_proto::RegionId;
use quorate_wire::placement::Event;

/// A promotion of learners to voters, as reported once the configuration is applied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Promotion {
    /// The region, or 0 for placement's own group.
    pub region: RegionId,
    /// Number of learners promoted together.
    pub learners: usize,
    /// Number of voters afterwards.
    pub voters: usize,
}

impl Promotion {
    /// The kind of the event.
    pub(super) const KIND: &str = "member-promoted";

    /// Returns the text of the event, such as `r7 s4+s5 promoted, voters 5`.
    pub(super) fn text(names: &str, replaced: Option<&str>, voters: usize) -> String {
        let suffix = replaced.map(|old| format!(" in place of {old}")).unwrap_or_default();
        format!("{names} promoted{suffix}, voters {voters}")
    }

    /// Returns the promotion that an event reports, or `None` for any other event.
    pub fn from_event(event: &Event) -> Option<Self> {
        if event.kind != Self::KIND {
            return None;
        }
        let (names, rest) = event.text.split_once(" promoted")?;
        let together = names.split('+').count();
        let voters = rest.rsplit_once("voters ")?.1.parse().ok()?;
        Some(Self { region: RegionId(event.region_id), learners: together, voters })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_promotion_is_parsed_from_its_event() {
        let parse = |kind: &str, text: String| {
            let event = Event { kind: kind.to_owned(), text, region_id: 7, ..Event::default() };
            Promotion::from_event(&event)
        };
        let promotion =
            |together, voters| Some(Promotion { region: RegionId(7), learners: together, voters });
        let pair = Promotion::text("r7 s4+s5", None, 5);
        assert_eq!(parse(Promotion::KIND, pair.clone()), promotion(2, 5));
        assert_eq!(parse("member-ready", pair), None);
        let replacement = Promotion::text("r7 s4", Some("s2"), 3);
        assert_eq!(parse(Promotion::KIND, replacement), promotion(1, 3));
    }
}
