//! The placement rules that the simulator sets, and its own model of them. Checks use that model, so
//! that they do not rely on placement's matching.

use bytes::Bytes;
use quorate_placement::core::replicated::state::ClusterState;
use quorate_proto::KeyRange;

/// The keys that the rules cover.
const START: &str = "k001";
const END: &str = "k020";

pub(crate) fn ruled_range() -> KeyRange {
    KeyRange { start: Bytes::from(START), end: Bytes::from(END) }
}

/// The rules for the keys from [`START`] to [`END`].
#[derive(Debug, Clone, Copy)]
pub(crate) struct RangeRules {
    pub(crate) voters: usize,
    /// A zone in which there must be no voter.
    pub(crate) barred_zone: Option<u64>,
    pub(crate) learners: usize,
}

pub(crate) const CHOICES: [RangeRules; 5] = [
    RangeRules { voters: 3, barred_zone: None, learners: 1 },
    RangeRules { voters: 3, barred_zone: Some(0), learners: 0 },
    RangeRules { voters: 3, barred_zone: Some(1), learners: 1 },
    RangeRules { voters: 3, barred_zone: None, learners: 0 },
    RangeRules { voters: 5, barred_zone: None, learners: 0 },
];

impl RangeRules {
    /// Returns the rules that are set, if any.
    pub(crate) fn of(state: &ClusterState) -> Option<Self> {
        let text = state.settings().placement_rules();
        CHOICES.into_iter().find(|rules| !text.is_empty() && rules.text() == text)
    }

    pub(crate) fn text(self) -> String {
        let range = format!("from {START:?} to {END:?}");
        let mut text = format!("{} voters {range}", self.voters);
        text.extend(self.barred_zone.map(|zone| format!(" where zone!=z{zone}")));
        text.extend((self.learners > 0).then(|| format!("; {} learners {range}", self.learners)));
        text
    }
}
