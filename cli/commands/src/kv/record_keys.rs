//! The flags that build the keys of an import, and the check that no key repeats.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::hash::{BuildHasher as _, RandomState};

use bytes::Bytes;
use quorate_client::KvPair;
use quorate_proto::key;
use quorate_proto::limits::{check_key, check_value};

use super::lines::{BadLine, excerpt};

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
    /// Returns the names of the key's columns. A comma separates two, unless `exists` knows the name
    /// with the comma.
    pub(super) fn names(&self, exists: impl Fn(&str) -> bool) -> Vec<&str> {
        let mut names = Vec::new();
        for text in &self.columns {
            match exists(text) {
                true => names.push(text.as_str()),
                false => names.extend(text.split(',').map(str::trim)),
            }
        }
        names
    }
}

/// Completes and checks the keys of one file.
pub(super) struct KeyBuilder {
    prefix: Option<Bytes>,
    /// The line of each key, by a 96-bit hash, which takes about 30 bytes for a key of any length.
    /// `None` for a file of keys and values, in which a later line replaces an earlier one.
    seen: Option<BTreeMap<[u32; 3], u32>>,
    hasher: RandomState,
}

impl KeyBuilder {
    pub(super) fn new(args: &KeyArgs) -> Self {
        let seen = (!args.columns.is_empty()).then(BTreeMap::new);
        Self { prefix: args.prefix.clone(), seen, hasher: RandomState::new() }
    }

    /// Returns the pair to write for the record in this line.
    pub(super) fn finish(&mut self, (key, value): KvPair, line: u64) -> Result<KvPair, BadLine> {
        let key = match &self.prefix {
            Some(prefix) => [&prefix[..], &key].concat().into(),
            None => key,
        };
        check_key(&key)?;
        check_value(&value)?;
        if let Some(seen) = &mut self.seen {
            let [one, other] = [0_u8, 1].map(|salt| self.hasher.hash_one((salt, &key)));
            match seen.entry([one as u32, (one >> 32) as u32, other as u32]) {
                Entry::Vacant(entry) => _ = entry.insert(line.try_into().unwrap_or(u32::MAX)),
                Entry::Occupied(first) => {
                    return Err(BadLine::RepeatedKey { key: excerpt(&key), first: *first.get() });
                }
            }
        }
        Ok((key, value))
    }
}
