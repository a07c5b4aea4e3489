//! Formatting that the messages of several crates share.

use std::fmt::Display;

/// Formats a count with its noun: `1 region`, `2 regions`.
pub fn plural<N: Display + PartialEq + From<u8>>(count: N, noun: &str) -> String {
    if count == N::from(1) { format!("1 {noun}") } else { format!("{count} {noun}s") }
}
