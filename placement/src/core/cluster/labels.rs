//! Store locations, and the isolation of a region's replicas across failure domains.
//!
//! A cluster lists the **levels** of its failure domains from widest to narrowest, such as
//! `zone, rack, host`, and a store's labels give its location at each level. Two stores are
//! **separated** at the widest level at which both have a label and the labels differ, and at all
//! narrower levels. A store without a label could be anywhere, so it counts as co-located.
//!
//! A region's isolation is the number of separated replica pairs, widest level first. Three
//! replicas form three zone-separated pairs if they span three zones, two if they span two zones,
//! and none if they share a zone. One more pair at a wider level outweighs any number at narrower
//! levels, so replicas spread over zones before racks. Counting pairs also places five replicas in
//! three zones as 2 + 2 + 1, which survives the loss of any zone, rather than as 3 + 1 + 1.

use std::collections::BTreeMap;
use std::fmt;

use thiserror::Error;

/// Maximum number of levels. Each takes one byte of [`Isolation`].
pub const MAX_LEVELS: usize = 8;

/// The label of the failure domains whose loss the status assesses.
pub const ZONE_LABEL: &str = "zone";

/// The names of the failure domains, from the widest to the narrowest.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Levels(Vec<String>);

impl Default for Levels {
    fn default() -> Self {
        Self(["zone", "rack", "host"].map(str::to_owned).to_vec())
    }
}

/// An error in a list of failure domain levels.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[allow(missing_docs, reason = "the error messages document the variants")]
pub enum BadLevels {
    #[error("specify at most {MAX_LEVELS} failure domain levels, not {0}")]
    TooMany(usize),
    #[error(
        "{0:?} is not a valid label name: list failure domain labels from widest to narrowest, \
         such as zone,rack,host"
    )]
    Name(String),
    #[error("the failure domain level {0} is named twice")]
    Duplicate(String),
}

impl Levels {
    /// Parses a comma-separated list such as `zone,rack,host`. An empty string means no levels.
    ///
    /// # Errors
    /// If a name is invalid or repeated, or there are more than [`MAX_LEVELS`].
    pub fn parse(text: &str) -> Result<Self, BadLevels> {
        let mut levels: Vec<String> = Vec::new();
        for name in text.split(',').map(str::trim).filter(|_| !text.trim().is_empty()) {
            if !is_label_name(name) {
                return Err(BadLevels::Name(name.to_owned()));
            }
            if levels.iter().any(|known| known == name) {
                return Err(BadLevels::Duplicate(name.to_owned()));
            }
            levels.push(name.to_owned());
        }
        if levels.len() > MAX_LEVELS {
            return Err(BadLevels::TooMany(levels.len()));
        }
        Ok(Self(levels))
    }

    /// Returns the names, widest first.
    pub fn names(&self) -> &[String] {
        &self.0
    }
}

impl fmt::Display for Levels {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.join(","))
    }
}

/// Returns whether `name` is a valid label name or value: letters, digits, `-`, `_`, `.`, `/`.
pub fn is_label_name(name: &str) -> bool {
    let allowed = |c: char| c.is_alphanumeric() || matches!(c, '-' | '_' | '.' | '/');
    !name.is_empty() && name.chars().all(allowed)
}

/// A store's location: one number per level, equal for equal labels, and 0 for no label.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Location([u16; MAX_LEVELS]);

impl Location {
    /// Returns the widest level that separates two stores, if any.
    pub fn separated_at(&self, other: &Location) -> Option<usize> {
        let pairs = self.0.iter().zip(&other.0);
        pairs.enumerate().find(|(_, (a, b))| **a != 0 && **b != 0 && a != b).map(|(at, _)| at)
    }

    /// Returns the level at which this location has no label, if a voter on `to` instead of here
    /// would give one failure domain of that level a majority, or leave one with another domain.
    /// `others` are the group's other voters.
    ///
    /// Such a move may raise the [`Isolation`], but this location may really be a domain of its own,
    /// and is then needed to end that majority.
    pub fn cedes_majority(
        &self,
        to: &Location,
        others: impl Iterator<Item = Location> + Clone,
    ) -> Option<usize> {
        let level =
            (0..MAX_LEVELS).find(|&at| self.0[at] != to.0[at]).filter(|&at| self.0[at] == 0)?;
        let is_beside = |one: &Location, other: &Location| one.0[..=level] == other.0[..=level];
        let half = others.clone().count().div_ceil(2);
        let cedes = |domain: Location| {
            let voters = others.clone().filter(|other| is_beside(other, &domain)).count();
            domain.0[level] != 0
                && if is_beside(to, &domain) { voters == half } else { voters > half }
        };
        others.clone().any(cedes).then_some(level)
    }
}

/// Interns store labels as [`Location`]s. Locations from different instances are not comparable.
#[derive(Debug)]
pub struct LocationInterner<'a> {
    levels: &'a Levels,
    numbers: BTreeMap<(usize, &'a str), u16>,
}

impl<'a> LocationInterner<'a> {
    /// Creates an empty instance for the given levels.
    pub fn new(levels: &'a Levels) -> Self {
        Self { levels, numbers: BTreeMap::new() }
    }

    /// Returns the widest level at which two of the locations so far differ, or [`MAX_LEVELS`].
    pub fn widest_level(&self) -> usize {
        let levels = self.numbers.keys().map(|(level, _)| *level);
        let repeated = levels.clone().zip(levels.skip(1)).find(|(level, next)| level == next);
        repeated.map_or(MAX_LEVELS, |(level, _)| level)
    }

    /// Returns the location of a store with these labels.
    pub fn locate(&mut self, labels: &'a BTreeMap<String, String>) -> Location {
        let mut location = Location::default();
        for (at, name) in self.levels.names().iter().enumerate() {
            let Some(value) = labels.get(name).filter(|value| !value.is_empty()) else { continue };
            let next = u16::try_from(self.numbers.len() + 1).unwrap_or(u16::MAX);
            location.0[at] = *self.numbers.entry((at, value)).or_insert(next);
        }
        location
    }
}

/// The number of separated replica pairs at each level, widest first. Greater is better.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Isolation([u8; MAX_LEVELS]);

impl Isolation {
    /// Counts the separated pairs that a replica at `location` forms with those at `others`.
    pub fn of(location: &Location, others: impl Iterator<Item = Location>) -> Self {
        Self::of_pairs(others.filter_map(|other| location.separated_at(&other)))
    }

    /// Counts pairs, given the widest level that separates each.
    pub fn of_pairs(levels: impl Iterator<Item = usize>) -> Self {
        let mut isolation = Self::default();
        for level in levels {
            // Separation by zone implies separation by rack and host.
            isolation.0[level..].iter_mut().for_each(|pairs| *pairs = pairs.saturating_add(1));
        }
        isolation
    }

    /// Returns the isolation of a replica that is separated from `others` replicas at `level`.
    pub fn best(level: usize, others: usize) -> Self {
        let pairs = u8::try_from(others).unwrap_or(u8::MAX);
        Self(std::array::from_fn(|at| if at >= level { pairs } else { 0 }))
    }

    /// Counts the separated pairs within a whole group of replicas.
    pub fn among(locations: &[Location]) -> Self {
        let mut isolation = Self::default();
        for (index, location) in locations.iter().enumerate() {
            let more = Self::of(location, locations[index + 1..].iter().copied());
            for (sum, pairs) in isolation.0.iter_mut().zip(more.0) {
                *sum = sum.saturating_add(pairs);
            }
        }
        isolation
    }

    /// If `self` is worse than `other`, returns the widest level at which it has fewer pairs.
    pub fn worse_at(&self, other: &Isolation) -> Option<usize> {
        let differs = (0..MAX_LEVELS).find(|at| self.0[*at] != other.0[*at])?;
        (self.0[differs] < other.0[differs]).then_some(differs)
    }
}
