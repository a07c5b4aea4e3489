//! Builds the keys of an import from its flags, and finds the keys that repeat.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::hash::{BuildHasher as _, RandomState};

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
    /// The first line of each key, by a 96-bit hash, which takes about 30 bytes for a key of any
    /// length.
    lines: BTreeMap<[u32; 3], u32>,
    /// The number of keys after which no more are remembered.
    limit: usize,
    hasher: RandomState,
}

impl SeenKeys {
    pub(super) fn new(limit: usize) -> Self {
        Self { lines: BTreeMap::new(), limit, hasher: RandomState::new() }
    }

    /// Remembers the key of this `line`. Returns the first line that had it, if there was one.
    pub(super) fn insert(&mut self, key: &[u8], line: u64) -> Option<u32> {
        let has_room = self.lines.len() < self.limit;
        let [one, other] = [0_u8, 1].map(|salt| self.hasher.hash_one((salt, key)));
        match self.lines.entry([one as u32, (one >> 32) as u32, other as u32]) {
            Entry::Occupied(first) => return Some(*first.get()),
            Entry::Vacant(entry) if has_room => {
                _ = entry.insert(line.try_into().unwrap_or(u32::MAX))
            }
            Entry::Vacant(_) => {}
        }
        None
    }
}
