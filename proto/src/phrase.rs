//! Text that records which processes it names, and where (`docs/design/health.md#names`).
//!
//! Placement writes ids, which never change. A reader shows a [`Mention`] under the name that its
//! process has now, and leaves all other text alone, even if that looks like an id.

use std::fmt;

use crate::{NodeId, RegionId, StoreId};

use crate::wire::placement::Mention;

/// Concatenates texts, ids and phrases into a [`Phrase`](crate::phrase::Phrase).
#[macro_export]
macro_rules! phrase {
    ($($part:expr),+ $(,)?) => {
        $crate::phrase::Phrase::default()$(.and($part))+
    };
}

/// What an event, a condition, advice or an argument is about. A node is identified by its store.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Subject {
    /// A store: `s2`.
    Store(StoreId),
    /// A placement member: `placement-2`.
    Member(NodeId),
}

impl Subject {
    /// Creates a subject from its wire representation.
    pub fn new(placement: bool, id: u64) -> Self {
        if placement { Self::Member(NodeId(id)) } else { Self::Store(StoreId(id)) }
    }

    /// Returns the wire representation: whether this is a placement member, and its id.
    pub fn to_wire(self) -> (bool, u64) {
        match self {
            Self::Store(store) => (false, store.0),
            Self::Member(member) => (true, member.0),
        }
    }
}

impl From<StoreId> for Subject {
    fn from(store: StoreId) -> Self {
        Self::Store(store)
    }
}

impl From<&Mention> for Subject {
    fn from(mention: &Mention) -> Self {
        Self::new(mention.placement, mention.node_id)
    }
}

impl fmt::Display for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Store(store) => write!(f, "{store}"),
            Self::Member(member) => write!(f, "placement-{}", member.0),
        }
    }
}

/// A text with its subjects.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Phrase {
    /// The text, with ids.
    pub text: String,
    /// The parts of the text that name processes, in order.
    pub mentions: Vec<Mention>,
}

impl Phrase {
    /// Creates a phrase whose whole text names `subject`.
    pub fn naming(subject: Subject, text: String) -> Self {
        let (placement, node_id) = subject.to_wire();
        let mention = Mention { start: 0, end: text.len() as u32, node_id, placement };
        Self { text, mentions: vec![mention] }
    }

    /// Appends a part.
    #[must_use]
    pub fn and(mut self, part: impl Into<Self>) -> Self {
        let (part, offset): (Self, _) = (part.into(), self.text.len() as u32);
        let shift = |it: Mention| Mention { start: it.start + offset, end: it.end + offset, ..it };
        self.mentions.extend(part.mentions.into_iter().map(shift));
        self.text += &part.text;
        self
    }

    /// Concatenates parts with a separator between them.
    pub fn join<T: Into<Self>>(parts: impl IntoIterator<Item = T>, separator: &str) -> Self {
        let parts = parts.into_iter().map(Into::<Self>::into);
        parts.reduce(|all, part| all.and(separator).and(part)).unwrap_or_default()
    }
}

impl From<String> for Phrase {
    fn from(text: String) -> Self {
        Self { text, mentions: Vec::new() }
    }
}

impl From<&str> for Phrase {
    fn from(text: &str) -> Self {
        text.to_owned().into()
    }
}

impl From<RegionId> for Phrase {
    fn from(region: RegionId) -> Self {
        region.to_string().into()
    }
}

impl From<Subject> for Phrase {
    fn from(subject: Subject) -> Self {
        Self::naming(subject, subject.to_string())
    }
}

impl From<StoreId> for Phrase {
    fn from(store: StoreId) -> Self {
        Subject::Store(store).into()
    }
}

/// Formats a size in human-readable units: `1.4 GiB`.
pub fn size(count: u64) -> String {
    const UNITS: [&str; 5] = ["KiB", "MiB", "GiB", "TiB", "PiB"];
    if count < 1024 {
        return format!("{count} B");
    }
    let mut size = count as f64 / 1024.0;
    let mut unit = 0;
    while size >= 1024.0 && unit + 1 < UNITS.len() {
        size /= 1024.0;
        unit += 1;
    }
    format!("{size:.1} {}", UNITS[unit])
}
