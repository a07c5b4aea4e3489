//! Tracks the writes to one key and checks reads against them. Does no IO.
//!
//! Each key has one writer, which writes 1, 2, 3… and waits for each response. So a read must
//! return at least the highest number that was acknowledged or read before it started, and at most
//! the highest number written. A write with an unknown outcome could be applied late and overwrite
//! a higher number, so its key is not written again. Both bounds then still hold for that key.

use std::collections::BTreeSet;
use std::fmt;

use bytes::Bytes;

/// The write history of one key.
#[derive(Clone, Debug)]
pub(super) struct KeyHistory {
    key: Bytes,
    attempted: u64,
    acknowledged: u64,
    seen: u64,
    /// Writes that were definitely not applied.
    refused: BTreeSet<u64>,
    writes: u64,
}

/// The lowest value that a read may return, fixed when the read starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ReadFloor(u64);

/// A way in which a read contradicts the write history.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum ReadViolation {
    /// The value is older than one acknowledged or seen before.
    Stale { key: String, found: u64, floor: u64 },
    /// The value was never written.
    NeverWritten { key: String, found: String },
    /// The value is from a write that was rejected as definitely not applied.
    Refused { key: String, found: u64 },
}

impl fmt::Display for ReadViolation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Stale { key, found, floor } => {
                write!(f, "{key} held {found} after {floor} was acknowledged")
            }
            Self::NeverWritten { key, found } => write!(f, "{key} held {found}, never written"),
            Self::Refused { key, found } => {
                write!(f, "{key} held {found}, a write that was refused")
            }
        }
    }
}

impl KeyHistory {
    /// Creates the history of a key that has not been written yet.
    pub(super) fn new(key: Bytes) -> Self {
        Self { key, attempted: 0, acknowledged: 0, seen: 0, refused: BTreeSet::new(), writes: 0 }
    }
    pub(super) fn key(&self) -> &Bytes {
        &self.key
    }
    /// Returns the number of acknowledged writes.
    pub(super) fn writes(&self) -> u64 {
        self.writes
    }
    /// Starts the next write. Returns its number and the value that encodes it.
    pub(super) fn begin_write(&mut self) -> (u64, Bytes) {
        self.attempted += 1;
        (self.attempted, value(self.attempted))
    }
    /// Records that a write was acknowledged.
    pub(super) fn acknowledge(&mut self, number: u64) {
        self.acknowledged = self.acknowledged.max(number);
        self.writes += 1;
    }
    /// Records that a write was not applied and never will be.
    pub(super) fn refuse(&mut self, number: u64) {
        self.refused.insert(number);
    }
    /// Returns the lowest value that a read starting now may return.
    pub(super) fn floor(&self) -> ReadFloor {
        ReadFloor(self.acknowledged.max(self.seen))
    }
    /// Checks the result of a read. `floor` is what [`Self::floor`] returned when the read started.
    pub(super) fn check_read(
        &mut self,
        floor: ReadFloor,
        found: Option<&[u8]>,
    ) -> Result<(), ReadViolation> {
        let key = || quorate_proto::key::display(&self.key);
        let number = match found {
            None => 0,
            Some(bytes) => parse_value(bytes)
                .filter(|number| *number <= self.attempted)
                .ok_or_else(|| ReadViolation::NeverWritten {
                    key: key(),
                    found: quorate_proto::key::display(&bytes[..bytes.len().min(40)]),
                })?,
        };
        if self.refused.contains(&number) {
            return Err(ReadViolation::Refused { key: key(), found: number });
        }
        if number < floor.0 {
            return Err(ReadViolation::Stale { key: key(), found: number, floor: floor.0 });
        }
        self.seen = self.seen.max(number);
        Ok(())
    }
    /// Returns the number of acknowledged writes lost, given the key's final value.
    pub(super) fn lost(&self, found: Option<&[u8]>) -> u64 {
        let number = found.and_then(parse_value).unwrap_or(0);
        if number >= self.acknowledged {
            return 0;
        }
        let refused_count = self.refused.range(number + 1..=self.acknowledged).count() as u64;
        self.acknowledged - number - refused_count
    }
}

/// Value size, comparable to a small record.
const VALUE_BYTES: usize = 128;
/// Digits of the write number in a value.
const DIGITS: usize = 20;

fn value(number: u64) -> Bytes {
    let mut text = format!("{number:0DIGITS$} ");
    while text.len() < VALUE_BYTES {
        text.push('.');
    }
    text.into()
}

fn parse_value(bytes: &[u8]) -> Option<u64> {
    let number = std::str::from_utf8(bytes.get(..DIGITS)?).ok()?.parse().ok()?;
    (value(number) == bytes).then_some(number)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn written(numbers: u64) -> KeyHistory {
        let mut history = KeyHistory::new(Bytes::from("k"));
        for _ in 0..numbers {
            let (number, _) = history.begin_write();
            history.acknowledge(number);
        }
        history
    }

    #[test]
    fn a_read_is_never_older_than_a_write_acknowledged_before_it() {
        let mut history = written(3);
        let floor = history.floor();
        assert_eq!(history.check_read(floor, Some(&value(3))), Ok(()));
        let message = history.check_read(floor, Some(&value(2))).unwrap_err().to_string();
        assert_eq!(message, "k held 2 after 3 was acknowledged");
        assert!(history.check_read(floor, None).is_err());
        // A write in flight may or may not be visible, but once seen it must stay.
        let (_, fourth) = history.begin_write();
        assert_eq!(history.check_read(floor, Some(&value(3))), Ok(()));
        assert_eq!(history.check_read(floor, Some(&fourth)), Ok(()));
        let later = history.floor();
        assert!(history.check_read(later, Some(&value(3))).is_err());
    }

    #[test]
    fn a_value_that_was_never_written_is_a_violation() {
        let mut history = written(1);
        let floor = history.floor();
        assert!(history.check_read(floor, Some(&value(2))).is_err());
        assert!(history.check_read(floor, Some(b"1")).is_err());
        let (number, bytes) = history.begin_write();
        history.refuse(number);
        assert_eq!(
            history.check_read(floor, Some(&bytes)),
            Err(ReadViolation::Refused { key: "k".to_owned(), found: 2 })
        );
    }

    #[test]
    fn lost_writes_are_counted() {
        let mut history = written(5);
        assert_eq!((history.lost(Some(&value(5))), history.lost(Some(&value(3)))), (0, 2));
        assert_eq!(history.lost(None), 5);
        let (refused, _) = history.begin_write();
        history.refuse(refused);
        let (number, _) = history.begin_write();
        history.acknowledge(number);
        assert_eq!(history.lost(Some(&value(5))), 1, "the sixth value was never written");
        assert_eq!((history.writes(), history.lost(Some(&value(7)))), (6, 0));
    }
}
