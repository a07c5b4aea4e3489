//! The event trace, and the simulator's hash functions.

use std::fmt;

/// What is done with the text of events. It does not affect the run.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum TraceMode {
    /// Only the times of events are hashed, which saves formatting them.
    Off,
    #[default]
    Hashed,
    /// Hashed and printed.
    Printed,
}

/// An FNV-1a hash over the text of every event.
#[derive(Debug)]
pub(crate) struct Trace {
    hash: u64,
    lines: u64,
    mode: TraceMode,
}

impl Trace {
    pub(crate) fn new(mode: TraceMode) -> Self {
        Self { hash: 0xcbf2_9ce4_8422_2325, lines: 0, mode }
    }

    pub(crate) fn hash(&self) -> u64 {
        self.hash
    }

    pub(crate) fn lines(&self) -> u64 {
        self.lines
    }

    /// Adds one event.
    pub(crate) fn note(&mut self, now: u64, message: fmt::Arguments<'_>) {
        self.lines += 1;
        self.add(&now.to_le_bytes());
        if self.mode == TraceMode::Off {
            return;
        }
        // Formatting directly into the hash avoids an allocation.
        let _ = fmt::write(self, message);
        if self.mode == TraceMode::Printed {
            println!("{:>10.3} ms  {message}", now as f64 / 1e6);
        }
    }

    fn add(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.hash = (self.hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3);
        }
    }
}

impl fmt::Write for Trace {
    fn write_str(&mut self, message: &str) -> fmt::Result {
        self.add(message.as_bytes());
        Ok(())
    }
}

/// Extends `hash` with `bytes` and their length. It takes eight bytes per step, because a replica's
/// whole state is hashed after every apply.
pub(crate) fn checksum(hash: u64, bytes: &[u8]) -> u64 {
    let mix =
        |hash: u64, word: u64| (hash ^ word).wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(29);
    let (words, rest) = bytes.as_chunks::<8>();
    let start = mix(hash, !(bytes.len() as u64));
    let hash = words.iter().fold(start, |hash, word| mix(hash, u64::from_le_bytes(*word)));
    mix(hash, rest.iter().fold(0, |word, byte| word << 8 | u64::from(*byte)))
}

/// Returns the FNV-1a hash of `parts`, each prefixed with its length.
pub(crate) fn fnv(parts: &[&[u8]]) -> u64 {
    let mut trace = Trace::new(TraceMode::Hashed);
    for part in parts {
        trace.add(&(part.len() as u64).to_le_bytes());
        trace.add(part);
    }
    trace.hash
}
