//! Builds the keys of an import from its flags, and finds the keys that repeat.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::hash::{BuildHasher as _, BuildHasherDefault, Hash, Hasher, RandomState};

use bytes::Bytes;
use quorate_proto::key;

use super::header::Header;
use crate::kv::lines::{BadLine, excerpt};

/// Joins the parts of a key.
const SEPARATOR: char = '/';

/// The flags that build the keys.
#[derive(Clone, Debug, Default, clap::Args)]
pub(super) struct KeyArgs {
    /// Take the key from these columns or JSON fields, joined by /, and store each record as JSON
    #[arg(long = "key", value_name = "COLUMN,…", conflicts_with = "no_header",
          value_parser = clap::builder::NonEmptyStringValueParser::new())]
    pub(super) columns: Vec<String>,
    /// Put this before every key, such as user/
    #[arg(long, allow_negative_numbers = true,
          value_parser = |text: &str| key::parse(text).map(Bytes::from))]
    pub(super) prefix: Option<Bytes>,
}

impl KeyArgs {
    /// Returns whether the file is a table, and not keys and values.
    pub(super) fn is_table(&self) -> bool {
        !self.columns.is_empty()
    }

    /// Returns the names of the key's columns. A comma separates two, unless a column `exists` whose
    /// name has the comma.
    pub(super) fn names(&self, exists: impl Fn(&str) -> bool) -> Vec<&str> {
        let mut names = Vec::new();
        for text in &self.columns {
            if exists(text) {
                names.push(text.as_str());
            } else {
                names.extend(text.split(',').map(str::trim));
            }
        }
        names
    }

    /// Returns the positions of the key's columns, or the name of one that is missing.
    pub(super) fn positions(&self, header: &Header) -> Result<Vec<usize>, &str> {
        let unnamed = |name: &str| (0..header.names.len()).find(|at| header.name(*at) == name);
        let find = |name: &str| header.position(name).or_else(|| unnamed(name));
        let names = self.names(|name| find(name).is_some());
        names.into_iter().map(|name| find(name).ok_or(name)).collect()
    }
}

/// The text of one of the key's columns or fields.
pub(super) struct KeyPart<'a, T> {
    pub(super) name: &'a str,
    pub(super) text: T,
}

/// Joins the parts of a key. Only the last may contain the separator: the customer `ada/x` would lie
/// under the prefix `ada/`, and so within the scans and roles of another customer.
pub(super) fn join(parts: &[KeyPart<'_, impl AsRef<str>>]) -> Result<Bytes, BadLine> {
    let mut key = String::new();
    for (at, KeyPart { name, text }) in parts.iter().enumerate() {
        let text: &str = text.as_ref();
        if text.trim().is_empty() {
            return Err(BadLine::EmptyKeyPart(excerpt(name.as_bytes())));
        }
        key.push_str(text);
        if at + 1 < parts.len() {
            if text.contains(SEPARATOR) {
                return Err(BadLine::SlashInKeyPart(excerpt(name.as_bytes())));
            }
            key.push(SEPARATOR);
        }
    }
    Ok(key.into())
}

/// The keys of one file.
pub(super) struct SeenKeys {
    /// The first line of each key. An entry takes about 30 bytes for a key of any length.
    lines: HashMap<Fingerprint, u32, BuildHasherDefault<Unhashed>>,
    /// The number of keys after which no more are remembered.
    limit: usize,
    hasher: RandomState,
}

impl SeenKeys {
    pub(super) fn new(limit: usize) -> Self {
        Self { lines: HashMap::default(), limit, hasher: RandomState::new() }
    }

    /// Remembers the key of this `line`. Returns the first line that had it, if there was one.
    pub(super) fn insert(&mut self, key: &[u8], line: u64) -> Option<u32> {
        let has_room = self.lines.len() < self.limit;
        let mut hasher = self.hasher.build_hasher();
        hasher.write(key);
        let first = hasher.finish();
        hasher.write_u8(0);
        let fingerprint = Fingerprint([first as u32, (first >> 32) as u32, hasher.finish() as u32]);
        match self.lines.entry(fingerprint) {
            Entry::Occupied(first) => return Some(*first.get()),
            Entry::Vacant(entry) if has_room => {
                _ = entry.insert(line.try_into().unwrap_or(u32::MAX))
            }
            Entry::Vacant(_) => {}
        }
        None
    }
}

/// A 96-bit hash of a key.
#[derive(PartialEq, Eq)]
struct Fingerprint([u32; 3]);

impl Hash for Fingerprint {
    fn hash<H: Hasher>(&self, state: &mut H) {
        state.write_u64(u64::from(self.0[0]) << 32 | u64::from(self.0[1]));
    }
}

/// Passes on the bits of a fingerprint, which are already random.
#[derive(Default)]
struct Unhashed(u64);

impl Hasher for Unhashed {
    fn write(&mut self, _: &[u8]) {
        unreachable!("a fingerprint is hashed as one u64");
    }

    fn write_u64(&mut self, bits: u64) {
        self.0 = bits;
    }

    fn finish(&self) -> u64 {
        self.0
    }
}
