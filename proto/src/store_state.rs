//! The names of a store's states, as placement sends them in `StoreStatus::state`.

/// The store has an id but has not reported yet.
pub const JOINING: &str = "Joining";
/// The store is reporting.
pub const UP: &str = "Up";
/// The store has not reported recently.
pub const SUSPECT: &str = "Suspect";
/// The store has not reported for a long time, or has lost its data.
pub const DOWN: &str = "Down";
/// The store is being removed.
pub const LEAVING: &str = "Leaving";
/// The store has been removed permanently.
pub const LEFT: &str = "Left";
