//! The sync chain: marker keys that detect synced writes missing from the middle of the history.
//!
//! RocksDB replays the WAL files that it finds on top of the flushes that its MANIFEST lists. If a
//! flush or a WAL file is lost and later writes survive, the last sync number is still correct. So
//! each sync also writes a *link* key and deletes the previous sync's link. A complete history
//! leaves exactly one link. A gap leaves two, because the deletion of the link before the gap is
//! lost too. A gap at the very beginning loses the *origin* key, which is written with the first
//! link.
//!
//! All keys are in the default column family. Earlier releases advance the sync number and leave
//! the other keys alone, so a directory stays valid across a downgrade and an upgrade.

use prost::encoding::decode_varint;
use rocksdb::{DB, WriteBatch};

use crate::EngineError;

/// The key that stores the number of the last sync, little endian.
const SYNC_KEY: &[u8] = b"sync";
const ORIGIN_KEY: &[u8] = b"chain";
/// A link key is this prefix followed by a sync number, big endian.
const LINK_PREFIX: &[u8; 5] = b"link/";

/// The latest state of the sync chain.
#[derive(Clone, Copy, Debug)]
pub(super) struct SyncChain {
    /// Number of the last sync.
    pub(super) number: u64,
    /// Number of the last sync that wrote a link.
    link: Option<u64>,
}

impl SyncChain {
    /// Reads the chain of a recovered database.
    ///
    /// # Errors
    /// [`EngineError::Corrupt`] if the chain has a gap or cannot be read.
    pub(super) fn recover(database: &DB) -> Result<Self, EngineError> {
        let failed = |error| super::open::open_failed(database.path(), &error);
        let corrupt = |reason: String| EngineError::Corrupt {
            what: database.path().display().to_string(),
            reason,
        };
        let parse = |bytes: &[u8]| {
            <[u8; 8]>::try_from(bytes).map_err(|_| corrupt("invalid sync number".to_owned()))
        };
        let number = match database.get(SYNC_KEY).map_err(failed)? {
            Some(stored) => u64::from_le_bytes(parse(&stored)?),
            None => 0,
        };
        let mut links = Vec::new();
        let mut keys = database.raw_iterator();
        keys.seek(LINK_PREFIX);
        while let Some(link) = keys.key().and_then(|key| key.strip_prefix(LINK_PREFIX)) {
            links.push(u64::from_be_bytes(parse(link)?));
            keys.next();
        }
        keys.status().map_err(failed)?;
        let has_origin = database.get(ORIGIN_KEY).map_err(failed)?.is_some();
        let last_intact = match (has_origin, links.as_slice()) {
            (false, []) | (true, [_]) => return Ok(Self { number, link: links.pop() }),
            (true, [first, ..]) => *first,
            (false, _) | (true, []) => 0,
        };
        Err(corrupt(format!(
            "synced writes between sync {last_intact} and sync {number} are missing, because a WAL \
             file or the end of the MANIFEST is lost"
        )))
    }

    /// Adds the keys of the next sync to `batch`.
    pub(super) fn append_to(&self, batch: &mut WriteBatch) {
        let number = self.number + 1;
        match self.link {
            Some(link) => batch.delete(link_key(link)),
            None => batch.put(ORIGIN_KEY, b""),
        }
        batch.put(link_key(number), b"");
        batch.put(SYNC_KEY, number.to_le_bytes());
    }

    /// Records that the batch from [`SyncChain::append_to`] is durable. Returns its sync number.
    pub(super) fn advance(&mut self) -> u64 {
        self.number += 1;
        self.link = Some(self.number);
        self.number
    }
}

/// Returns the number of the sync that a WAL record begins, if any. A record is a header and the
/// operations of batches; see `db/write_batch.cc` in RocksDB.
pub(super) fn sync_number_in(record: &[u8]) -> Option<u64> {
    const HEADER_BYTES: usize = 12;
    /// Operations on the default family.
    const DELETE: u8 = 0;
    const PUT: u8 = 1;
    /// Operations on other families, which start with the family's id.
    const FAMILY_DELETE: u8 = 4;
    const FAMILY_PUT: u8 = 5;
    const FAMILY_DELETE_RANGE: u8 = 14;
    fn field<'a>(bytes: &mut &'a [u8]) -> Option<&'a [u8]> {
        let length = usize::try_from(decode_varint(bytes).ok()?).ok()?;
        bytes.split_off(..length)
    }
    let mut rest = record.get(HEADER_BYTES..)?;
    loop {
        let tag = *rest.split_off_first()?;
        match tag {
            DELETE | PUT => {}
            FAMILY_DELETE | FAMILY_PUT | FAMILY_DELETE_RANGE => {
                _ = decode_varint(&mut rest).ok()?
            }
            _ => return None,
        }
        let key = field(&mut rest)?;
        let value = if matches!(tag, DELETE | FAMILY_DELETE) { &[] } else { field(&mut rest)? };
        if tag == PUT && key == SYNC_KEY {
            return value.try_into().ok().map(u64::from_le_bytes);
        }
    }
}

fn link_key(number: u64) -> [u8; 13] {
    let mut key = [0; 13];
    key[..5].copy_from_slice(LINK_PREFIX);
    key[5..].copy_from_slice(&number.to_be_bytes());
    key
}
