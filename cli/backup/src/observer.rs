//! Passes notes and progress to the caller, which decides how to show them.

use std::fmt::Debug;

/// Receives what an operation reports while it runs.
pub trait Observer: Debug + Send + Sync {
    /// Receives a warning, or the announcement of a step such as a retry.
    fn note(&self, text: &str);

    /// Starts a phase, such as `restore`, of `total` bytes if that is known. The phase ends when
    /// the result is dropped.
    fn progress(&self, phase: &'static str, total: Option<u64>) -> Box<dyn Progress>;
}

/// Receives the progress of one phase. Positions are in bytes of keys and values.
pub trait Progress {
    /// Sets the position at which a resumed phase starts.
    fn skip(&mut self, position: u64);

    /// Counts further `keys`, and moves to `position`.
    fn advance(&mut self, keys: u64, position: u64);
}

/// Ignores all notes and progress.
#[derive(Clone, Copy, Debug)]
pub struct Silent;

impl Observer for Silent {
    fn note(&self, _text: &str) {}

    fn progress(&self, _phase: &'static str, _total: Option<u64>) -> Box<dyn Progress> {
        Box::new(Self)
    }
}

impl Progress for Silent {
    fn skip(&mut self, _position: u64) {}

    fn advance(&mut self, _keys: u64, _position: u64) {}
}
