//! The id by which placement recognizes the retries of an administrative change
//! (`docs/design/placement.md#receipts`).

use std::fmt;

/// The request metadata that carries a [`ChangeId`].
pub const CHANGE_ID: &str = "quorate-change-id";
/// The error metadata that marks a refusal as recorded: no attempt with that id takes effect.
pub const CHANGE_REFUSED: &str = "quorate-change-refused";

/// Identifies one change. Its text form is `AFTER-NONCE`, in decimal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ChangeId {
    /// The number of placement's newest receipt before the first attempt.
    pub after: u64,
    /// A random number that the client chose.
    pub nonce: u64,
}

impl ChangeId {
    /// Parses the text form.
    pub fn parse(text: &str) -> Option<Self> {
        let (after, nonce) = text.split_once('-')?;
        Some(Self { after: after.parse().ok()?, nonce: nonce.parse().ok()? })
    }
}

impl fmt::Display for ChangeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.after, self.nonce)
    }
}
