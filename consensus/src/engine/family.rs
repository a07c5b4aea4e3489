//! Column families: which there are, and what of them makes up a region.

use quorate_proto::{KeyRange, memcomparable};

/// Column family: a key space of its own under the common write-ahead log.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Cf {
    /// Log entries and hard states: written once, read rarely, soon deleted by range.
    Raft,
    /// Region states, applied indexes, the identity of the store. Small.
    Meta,
    /// What users wrote without transactions, under their own keys.
    Data,
    /// Of transactions: who holds a key now. Small, under memcomparable keys.
    Lock,
    /// Of transactions: what was committed, under a memcomparable key and eight bytes more that sort
    /// the newest first. Read from some version on.
    Write,
    /// Of transactions: values that are too long for the records above, under a memcomparable key and
    /// eight bytes more. Read where they are known to be.
    Value,
    /// Of transactions: what was rolled back, under keys like those of values. Hardly ever there when
    /// it is looked for.
    Rollback,
    /// What a region remembers for a while about raw writes, under the memcomparable form of one of its
    /// raw keys and some bytes more. No part of its size.
    Journal,
}

impl Cf {
    /// All of them, in the order of [`Cf::index`].
    pub const ALL: [Cf; 8] =
        [Cf::Raft, Cf::Meta, Cf::Data, Cf::Lock, Cf::Write, Cf::Value, Cf::Rollback, Cf::Journal];

    /// What regions hold: it moves with them and goes with them. The order
    /// is that of snapshots; places in it are in logs and files for good.
    pub const REGIONAL: [Cf; 6] =
        [Cf::Data, Cf::Lock, Cf::Write, Cf::Value, Cf::Rollback, Cf::Journal];

    /// Its name on disk and in metrics.
    pub const fn name(self) -> &'static str {
        match self {
            Cf::Raft => "raft",
            Cf::Meta => "meta",
            Cf::Data => "data",
            Cf::Lock => "lock",
            Cf::Write => "write",
            Cf::Value => "value",
            Cf::Rollback => "rollback",
            Cf::Journal => "journal",
        }
    }

    /// Its place in [`Cf::ALL`].
    pub const fn index(self) -> usize {
        self as usize
    }

    /// Its place in [`Cf::REGIONAL`], by which logs and files name it; `None` for what is no part of
    /// a region.
    pub fn number(self) -> Option<u8> {
        Cf::REGIONAL.iter().position(|cf| *cf == self).map(|place| place as u8)
    }

    /// The family of a [`Cf::number`]; `None` for one that this version does not know.
    pub fn of_number(number: u32) -> Option<Self> {
        Cf::REGIONAL.get(number as usize).copied()
    }

    /// All that a region of `[start, end)` holds: the ranges of its families, in the order of
    /// [`Cf::REGIONAL`]. Those of transactions are missing where the region can have no such keys.
    pub fn region(start: &[u8], end: &[u8]) -> Vec<(Self, KeyRange)> {
        let form =
            |key: &[u8]| if key.is_empty() { Vec::new() } else { memcomparable::encode(key) };
        let mut parts = Cf::contents(start, end);
        parts.push((Cf::Journal, KeyRange::new(form(start), form(end))));
        parts
    }

    /// [`Cf::region`] without the journal: what users have stored.
    pub fn contents(start: &[u8], end: &[u8]) -> Vec<(Self, KeyRange)> {
        let range = KeyRange::new(start.to_vec(), end.to_vec());
        let rounded = memcomparable::round(&range);
        let mut parts = Vec::with_capacity(Cf::REGIONAL.len());
        parts.push((Cf::Data, range));
        let transactional = [Cf::Lock, Cf::Write, Cf::Value, Cf::Rollback];
        parts.extend(rounded.iter().flat_map(|range| transactional.map(|cf| (cf, range.clone()))));
        parts
    }
}
